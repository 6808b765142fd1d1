"""Invitations: tokens, and the exchange by which their holders join a run."""
