"""The two forms in which the OpenAI API reports log probabilities."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torchbft.inference.jobs import Choice
from torchbft.inference.models import LEAD_IN_TOKENS, Generator

_Scored = tuple[str, float | None]


def chat_logprobs(choice: Choice, generator: Generator) -> dict[str, Any]:
    """Return the ``logprobs`` of a reply, without its end token."""

    def entry(text: str, value: float | None) -> dict[str, Any]:
        data = None if "\ufffd" in text else [*text.encode()]
        return {"token": text, "logprob": value, "bytes": data}

    content = [
        entry(*own) | {"top_logprobs": [entry(*candidate) for candidate in top]}
        for token, _, own, top in _tokens(choice, generator)
        if token not in generator.end_tokens
    ]
    return {"content": content, "refusal": None}


def completion_logprobs(choice: Choice, generator: Generator) -> dict[str, Any]:
    """Return the ``logprobs`` of a completion. The first token of a prompt has none."""
    rows = [*_tokens(choice, generator)]
    tops = [None if own[1] is None else _best_by_text([*top, own]) for _, _, own, top in rows]
    return {
        "tokens": [own[0] for _, _, own, _ in rows],
        "token_logprobs": [own[1] for _, _, own, _ in rows],
        "top_logprobs": tops,
        "text_offset": [offset for _, offset, _, _ in rows],
    }


def _best_by_text(scored: list[_Scored]) -> dict[str, float | None]:
    """Parts of characters all have the same text."""
    return dict(scored) | dict(reversed(scored))


def _tokens(
    choice: Choice, generator: Generator
) -> Iterator[tuple[int, int, _Scored, list[_Scored]]]:
    """Yield each token, its offset in the text, its score and those of the most likely tokens."""
    tokens = choice.row.prompt * choice.continues_prompt + choice.row.tokens
    start = 0 if choice.scores_prompt else len(tokens) - len(choice.row.tokens)
    scores, counted, offset = [*[None] * choice.scores_prompt, *choice.scores], start, 0
    for index, score in zip(range(start, len(tokens)), scores, strict=True):
        token, before = tokens[index], tokens[max(0, counted - 2 * LEAD_IN_TOKENS) : counted]
        pairs = [(token, score.value), *score.top] if score else [(token, None)]
        own, *top = [(generator.decode([x], before, special=True), value) for x, value in pairs]
        yield token, offset, own, top
        text = generator.decode(tokens[counted : index + 1], before)
        if not text.endswith("\ufffd") or index - counted >= LEAD_IN_TOKENS:
            counted, offset = index + 1, offset + len(text)
