"""Measure the user's loss at other weights, and leave the training as it was."""
