"""Runs CometBFT as a peer's external consensus engine.

``adapter`` is the entry point. A validator runs CometBFT as a child process (``engine``), serves it
the round application (``abci``), signs for it (``privval``) and copies its blocks to a verifiable
log (``sync``). A member without a vote runs only a light client.
"""
