"""The cost of each route of ``torchbft serve`` in each mode, through HTTP.

    python benchmarks/routes.py [--model NAME] [--only chat,embeddings] [--json]

One client or eight send a short or a long prompt each to four ranks. A figure is the CPU time of
all ranks over that of ``transformers`` in this process, which gets all prompts as one batch.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import torch
import transformers
from parts.inference.serving import MODEL, cpu_seconds, running_server
from support.arguments import argument_parser
from support.host import Host

from torchbft.primitives.console import print_status

ROUTES = ("chat", "completions", "logprobs", "embeddings")
MODES = {
    "tensor_parallel": {"redundancy": 0},
    "vote": {"redundancy": 3},
    "receipt": {"receipt": True},
}
WORDS = {"short": 10, "long": 200}
CLIENTS = (1, 8)
TOKENS, TOP = 24, 5
LICENSE = Path(__file__).resolve().parents[1] / "LICENSE"


def prompts(words: int, count: int) -> list[str]:
    """Return different passages of English."""
    text = re.findall(r"\S+", LICENSE.read_text())
    return [" ".join(text[40 * number :][:words]) for number in range(1, count + 1)]


def ask(client: Any, name: str, route: str, extra: dict[str, Any], text: str) -> None:
    """Send one request."""
    options = {"model": name, "max_tokens": TOKENS, "temperature": 0, "extra_body": extra}
    if route == "embeddings":
        client.embeddings.create(model=name, input=text, extra_body=extra)
    elif route == "chat":
        client.chat.completions.create(messages=[{"role": "user", "content": text}], **options)
    else:
        top = TOP if route == "logprobs" else None
        client.completions.create(prompt=text, logprobs=top, **options)


@torch.no_grad()
def compute_plainly(model: Any, tokenizer: Any, route: str, texts: list[str]) -> None:
    """Do the same work in one process."""
    if route == "chat":
        chats = [[{"role": "user", "content": text}] for text in texts]
        texts = tokenizer.apply_chat_template(chats, add_generation_prompt=True, tokenize=False)
    inputs = tokenizer(texts, padding=True, return_tensors="pt")
    if route == "embeddings":
        model.base_model(**inputs, use_cache=False).last_hidden_state.mean(1)
        return
    options = {"return_dict_in_generate": True, "output_logits": route == "logprobs"}
    output = model.generate(**inputs, max_new_tokens=TOKENS, do_sample=False, **options)
    for logits in output.logits or ():
        logits.log_softmax(1).topk(TOP)


def timed(clock: Callable[[], float], work: Callable[[], Any]) -> float:
    """Return the CPU time of some work. Short work is repeated, since the clock is coarse."""
    before, repeats = clock(), 0
    while (seconds := clock() - before) < 1:
        work()
        repeats += 1
    return seconds / repeats


def measure(name: str, routes: list[str]) -> list[dict[str, Any]]:
    """Return a row for each route, length and number of clients."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(name, padding_side="left")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model, rows = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32"), []
    compute_plainly(model, tokenizer, "embeddings", ["a"])
    with running_server(name) as (client, server, _), ThreadPoolExecutor(max(CLIENTS)) as pool:

        def ask_all(route: str, extra: dict[str, Any], texts: list[str]) -> None:
            for _ in pool.map(partial(ask, client, name, route, extra), texts):
                pass

        for route, length, clients in product(routes, WORDS, CLIENTS):
            texts = prompts(WORDS[length], clients)
            tokens = max(map(len, tokenizer(texts)["input_ids"]))
            plain = timed(
                time.process_time, partial(compute_plainly, model, tokenizer, route, texts)
            )
            row = {"route": route, "prompt_tokens": tokens, "clients": clients}
            for mode, extra in MODES.items():
                for _ in range(6):  # the ranks that are drawn load their weights
                    ask(client, name, "embeddings", extra, "a")
                seconds = timed(partial(cpu_seconds, server), partial(ask_all, route, extra, texts))
                row[mode] = round(seconds / plain, 2)
            print_status(", ".join(f"{key} {value}" for key, value in row.items()))
            rows.append(row)
    return rows


def main() -> None:
    """Run the benchmark."""
    parser = argument_parser(__doc__)
    parser.add_argument("--model", default=MODEL, help="hub name or directory of a chat model")
    parser.add_argument("--only", default=",".join(ROUTES), help="comma-separated routes")
    options, host = parser.parse_args(), Host()
    if unknown := {*options.only.split(",")} - {*ROUTES}:
        parser.error(f"--only takes some of {', '.join(ROUTES)}, got {unknown.pop()}")
    torch.set_num_threads(1)
    rows = measure(options.model, options.only.split(","))
    print(json.dumps(host.report() | {"rows": rows}, indent=None if options.json else 2))


if __name__ == "__main__":
    main()
