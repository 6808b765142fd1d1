"""Sanitize untrusted text for display."""


def printable(text: str) -> str:
    """Replace control characters, so that text from a peer cannot manipulate a terminal."""
    return "".join(char if char.isprintable() else "\ufffd" for char in text)
