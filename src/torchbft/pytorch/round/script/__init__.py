"""A script's own state besides its model and optimizers: finding it, and keeping it."""
