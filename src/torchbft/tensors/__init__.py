"""Pure functions on tensors: aggregation, compression, verification and the agreed model state."""
