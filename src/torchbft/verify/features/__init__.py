"""What the verifier collects about each optional feature."""
