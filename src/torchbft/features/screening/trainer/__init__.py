"""The trainer's part in screening: find the updates that raise the loss."""
