"""Transfer of payloads between peers: push, fetch and serve."""
