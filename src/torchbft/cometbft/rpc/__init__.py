"""Client of CometBFT's JSON-RPC interface."""
