"""The settlement contract, and the client that deploys and calls it."""
