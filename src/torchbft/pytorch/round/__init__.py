"""One member's round of local training, and the state that it keeps between rounds."""
