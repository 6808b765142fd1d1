"""Callbacks for training frameworks. Each module needs the optional extra of the same name."""
