"""Remedies for sites whose classes are unequally common: a local prior, and balanced draws."""
