"""The bytes of tensors and of the agreed state: their files and their hashes."""
