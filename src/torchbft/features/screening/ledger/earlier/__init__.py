"""The rules of screening that only runs of older format versions use."""
