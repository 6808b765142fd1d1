"""What ``join`` checks in a model, and the state that it offers the node."""
