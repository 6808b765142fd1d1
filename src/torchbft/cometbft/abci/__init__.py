"""The ABCI server through which CometBFT drives the application."""
