"""Generated protobuf messages for ABCI and privval, with the field numbers of CometBFT."""
