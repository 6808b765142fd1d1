"""A token is read as chat and mail programs deliver it."""

from collections.abc import Callable
from typing import Any

import pytest

from torchbft.node.invitations.token import Token, is_token
from torchbft.primitives.errors import ConfigError

TOKEN = Token("a.invalid", 7700, bytes(range(32)), "b", 2**31, bytes(16))
FORMS: dict[str, Callable[[str], list[str]]] = {
    "curly quotes": lambda text: [f"\u201c{text}\u201d"],
    "code block": lambda text: [f"```\n{text}\n```"],
    "emphasis": lambda text: [f"_*{text}*_"],
    "invisible": lambda text: [f"\ufeff{text[:3]}\u200b{text[3:70]}\u00ad{text[70:]}\u200e"],
    "mail quote": lambda text: [f"> > {text[:70]}\r\n> > {text[70:]}"],
    "quoted-printable": lambda text: [f"{text[:70]}=\r\n{text[70:]}"],
    "two words": lambda text: [text[:70], text[70:]],
    "sentence": lambda text: ["Token:", f"<{text.capitalize()}>.", "See", "you"],
}


@pytest.mark.parametrize("form", FORMS)
def test_a_pasted_token_is_read_unless_it_is_altered(
    torchbft: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    def enrol(token: Token, *_: object) -> None:
        raise ConfigError("stop here", code="same" if token == TOKEN else "other")

    monkeypatch.setattr("torchbft.cli.join.enrol", enrol)
    text = TOKEN.text()
    torchbft("join", *FORMS[form](text), "--yes").assert_error("same")
    torchbft("join", *FORMS[form](text[:50] + text[51:]), "--yes").assert_error("token-altered")


def test_paths_are_not_tokens(torchbft: Callable[..., Any]) -> None:
    assert not any(
        map(is_token, ("./tbft1", "my-tbft1-run", "/" + "a" * 90, "runs/tbft1" + "a" * 30))
    )
    torchbft("join", "run.toml", "other.toml").assert_error("usage")
