"""The language-model part of ``inference.py``: memory, the cost of checks, and ``torchbft serve``.

Every process has one thread. CPU times are summed over all ranks.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

import openai
import psutil
import torch
import torch.distributed as dist
import transformers
from support.measuring import run_ranks, scratch_directory

from torchbft.inference.checkpoint import load_model, locate
from torchbft.inference.tensor_parallel import kv_cache
from torchbft.inference.tensor_parallel.parallel import parallelize
from torchbft.inference.tensor_parallel.sharding import StoredLinear
from torchbft.primitives.faults import FaultModel

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MESSAGES = [{"role": "user", "content": "Explain why the sky is blue."}]
STEPS, TOKENS = 15, 128
CLIENTS, CLIENT_TOKENS = 100, 2


def _rank(number: int, ranks: int, store: str, folder: Path, prompt: list[int]) -> Any:
    """Decode with and without checks, in turns. Return the CPU time of each step."""
    dist.init_process_group("torchbft", store, rank=number, world_size=ranks)
    model = load_model(folder)
    ways = {"unchecked": parallelize(model, checked=False), "checked": parallelize(model)}
    caches = {way: {kv_cache.cache_argument(model): kv_cache.new_cache(model)} for way in ways}
    ids, seconds = torch.tensor([prompt]), {way: [] for way in ways}
    for _ in range(STEPS + 1):
        for way, parallel in ways.items():
            dist.barrier()
            before = time.process_time()
            logits = parallel(input_ids=ids, logits_to_keep=1, **caches[way]).logits
            seconds[way].append(time.process_time() - before)
        ids = logits.argmax(-1)
    dist.destroy_process_group()
    stored = [layer.weight for layer in model.modules() if isinstance(layer, StoredLinear)]
    whole = 4 * sum(weight.numel() for weight in stored)
    share = ways["checked"].weight_bytes / whole
    return {"seconds": seconds, "share": share, "excluded": ways["checked"].excluded}


def sharding_costs(folder: Path, peers: int, prompt: list[int]) -> dict[str, Any]:
    """Measure ``parallelize`` over sockets. The first step, which loads shards, is left out."""
    rows = run_ranks("fork", _rank, peers, folder, prompt)
    cpu = {
        way: statistics.median(map(sum, zip(*(r["seconds"][way][1:] for r in rows), strict=True)))
        for way in ("unchecked", "checked")
    }
    return {
        "block_weights_per_rank": round(max(row["share"] for row in rows), 3),
        "block_weights_target": round(1.2 * (FaultModel(peers).f + 1) / peers, 3),
        **{f"cpu_seconds_per_token_{way}": round(each, 3) for way, each in cpu.items()},
        "check_overhead": round(cpu["checked"] / cpu["unchecked"] - 1, 3),
        "honest_ranks_excluded": rows[0]["excluded"],
    }


def _speed(tokens: int, seconds: float, cpu_seconds: float) -> dict[str, float]:
    return {
        "tokens": tokens,
        "tokens_per_second": round(tokens / seconds, 2),
        "cpu_seconds_per_token": round(cpu_seconds / tokens, 3),
    }


def plain(folder: Path, prompt: list[int]) -> tuple[dict[str, float], list[int]]:
    """Return the speed and the tokens of ``generate`` in one process."""
    model = transformers.AutoModelForCausalLM.from_pretrained(
        folder, trust_remote_code=False, dtype=torch.float32
    )
    generate = partial(model.generate, torch.tensor([prompt]), do_sample=False)
    generate(max_new_tokens=1)
    wall, cpu = time.perf_counter(), time.process_time()
    tokens = generate(max_new_tokens=TOKENS)[0, len(prompt) :].tolist()
    return _speed(len(tokens), time.perf_counter() - wall, time.process_time() - cpu), tokens


def _requests(
    client: Any, server: psutil.Process, prompt: list[int], text: str, votes: bool
) -> dict[str, Any]:
    def complete(redundancy: int, tokens: int) -> Any:
        options = {"max_tokens": tokens, "extra_body": {"redundancy": redundancy}}
        return client.completions.create(model=model, prompt=prompt, **options)

    def outcome(_: int) -> str:
        try:
            client.completions.create(model=model, prompt="The sky is", max_tokens=CLIENT_TOKENS)
        except openai.APIError as error:
            return str(getattr(error, "status_code", type(error).__name__))
        return "200"

    model, results = client.models.list().data[0].id, {}
    full = 2 * complete(0, 1).assurance["f"] + 1
    processes = [server, *server.children(recursive=True)]
    for way, redundancy in (
        {"tensor_parallel": 0} | ({"redundant": full} if votes else {})
    ).items():
        wall, cpu = time.perf_counter(), cpu_seconds(server)
        answer = complete(redundancy, TOKENS)
        used = answer.usage.completion_tokens
        results[way] = _speed(used, time.perf_counter() - wall, cpu_seconds(server) - cpu)
        results[way]["equals_plain"] = answer.choices[0].text == text
        results[way]["outliers"] = answer.excluded
        memory = [process.memory_info() for process in processes]
        private = max(each.rss - getattr(each, "shared", 0) for each in memory)
        results[way]["megabytes_of_largest_rank"] = round(private / 1e6)
    wall, cpu = time.perf_counter(), cpu_seconds(server)
    with ThreadPoolExecutor(CLIENTS) as pool:
        statuses = Counter(pool.map(outcome, range(CLIENTS)))
    tokens = max(1, statuses["200"] * CLIENT_TOKENS)
    speed = _speed(tokens, time.perf_counter() - wall, cpu_seconds(server) - cpu)
    return results | {"concurrent_clients": {"statuses": statuses, **speed}}


def measure(name: str, peers: int, draft: str) -> dict[str, Any]:
    """Run all measurements. With a smaller model to ``draft``, no rank holds the whole one."""
    transformers.utils.logging.disable_progress_bar()
    tokenizer = transformers.AutoTokenizer.from_pretrained(
        folder := locate(name), trust_remote_code=False
    )
    prompt = tokenizer(MESSAGES[0]["content"])["input_ids"]
    if tokenizer.chat_template:
        prompt = tokenizer.apply_chat_template(MESSAGES, add_generation_prompt=True)["input_ids"]
    load_model(folder)  # imports the model's code once, before the ranks fork
    results = {"model": name, "peers": peers, "prompt_tokens": len(prompt)}
    results |= sharding_costs(folder, peers, prompt)
    results["plain"], tokens = plain(folder, prompt)
    text = tokenizer.decode(tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False)
    options = ("--shards-only", "--draft", draft) if draft else ()
    with running_server(name, "--peers", str(peers), *options) as (client, server, _):
        return results | _requests(client, server, prompt, text, not draft)


@contextmanager
def running_server(name: str, *options: str) -> Iterator[tuple[Any, psutil.Process, Any]]:
    """Run ``torchbft serve``. Yield a client, the process and what it has printed."""
    command = [sys.executable, "-m", "torchbft.cli.main", "serve", name, *options]
    command += ["--port", "0", "--timeout", "120", "--json"]
    with (
        scratch_directory() as directory,
        subprocess.Popen([*command, "--log-dir", directory], stdout=subprocess.PIPE) as server,
    ):
        try:
            printed = json.loads(b"".join(takewhile(b"}\n".__ne__, server.stdout)) + b"}")
            with openai.OpenAI(base_url=printed["base_url"], api_key="-", max_retries=0) as client:
                yield client, psutil.Process(server.pid), printed
        finally:
            server.terminate()


def cpu_seconds(server: psutil.Process) -> float:
    """Return the CPU time of all ranks."""
    return sum(sum(each.cpu_times()[:2]) for each in (server, *server.children(recursive=True)))
