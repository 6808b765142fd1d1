"""The guest's and the founder's side of an invitation."""
