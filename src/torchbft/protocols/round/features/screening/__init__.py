"""Screening: members judge the effect of each update before the rule runs."""
