"""How features take part in a trainer, and the tools that they share. Start with ``base``."""
