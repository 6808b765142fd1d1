"""What ``torchbft export`` needs to know of a model, besides its tensors."""
