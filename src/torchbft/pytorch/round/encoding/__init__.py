"""Turn a round's changes into a payload, and keep what the payload leaves out."""
