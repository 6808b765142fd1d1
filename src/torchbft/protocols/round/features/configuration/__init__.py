"""Agree on what decides a model's function besides its tensors."""
