"""The stages of ``tensors.advance``: aggregate the updates, and take the outer step."""
