"""Transfer of the agreed model state to a peer that lags behind."""
