"""Remove the passwords and API keys of URLs from messages. Redact before truncating."""

import re
from urllib.parse import unquote

MASK = "***"

_USERINFO = re.compile(r"(?<=://)[^\s/]+(?=@)")
_CREDENTIALS = re.compile(r"(?:^|://)((?:(?!://).)+)@")
"""Unlike a URL parser, this finds a password that contains an unescaped delimiter."""
_API_KEY = re.compile(r"(?<!/)[/=]([^/?&=#,|]{8,})")
"""A path segment or query value that is long enough to be a key."""


def redact_userinfo(text: str) -> str:
    """Mask the user and password of every URL in ``text``. The user is often a token.

    Example:
        >>> redact_userinfo("cannot reach https://ann:secret@proxy.test/@v/list")
        'cannot reach https://***@proxy.test/@v/list'
    """
    return _USERINFO.sub(MASK, text)


def redact_secrets(text: str, urls: str) -> str:
    """Mask the credentials and API keys of known URLs, even where ``text`` quotes them alone.

    Args:
        text: A message from a library, a server or another program.
        urls: One URL, or several separated as in ``GOPROXY``. They may be malformed.

    Example:
        >>> redact_secrets("unknown key 0123abcd", "https://node.test/v3/0123abcd")
        'unknown key ***'
    """
    secrets = set(_API_KEY.findall(urls))
    for credentials in _CREDENTIALS.findall(urls):
        secrets.update(re.findall(r"[^:/?#@,|]+", credentials))
    secrets |= {unquote(secret) for secret in secrets}
    for secret in sorted(secrets, key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", MASK, text, flags=re.IGNORECASE)
    return redact_userinfo(text)
