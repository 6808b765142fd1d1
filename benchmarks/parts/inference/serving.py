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
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

import openai
import psutil
import torch
import torch.distributed as dist
import transformers
from parts.wan.network import Link, WideAreaNetwork, address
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
TEMPERATURE = 0.8

Ranks = list[psutil.Process]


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


def plain(folder: Path, prompt: list[int]) -> tuple[dict[str, Any], list[int]]:
    """Return the speeds of ``generate`` in one process, and its greedy tokens."""
    model = transformers.AutoModelForCausalLM.from_pretrained(
        folder, trust_remote_code=False, dtype=torch.float32
    )
    generate, speeds = partial(model.generate, torch.tensor([prompt])), {}
    generate(max_new_tokens=1)
    sampled = {"do_sample": True, "temperature": TEMPERATURE, "top_k": 0, "min_new_tokens": TOKENS}
    for way, options in {"plain_sampled": sampled, "plain": {"do_sample": False}}.items():
        wall, cpu = time.perf_counter(), time.process_time()
        tokens = generate(max_new_tokens=TOKENS, **options)[0, len(prompt) :].tolist()
        speeds[way] = _speed(len(tokens), time.perf_counter() - wall, time.process_time() - cpu)
    return speeds, tokens


def _requests(
    client: Any, server: Ranks, prompt: list[int], text: str, votes: bool
) -> dict[str, Any]:
    def complete(redundancy: int, tokens: int, temperature: float = 0) -> Any:
        options = {"max_tokens": tokens, "extra_body": {"redundancy": redundancy}, "seed": 0}
        return client.completions.create(
            model=model, prompt=prompt, temperature=temperature, **options
        )

    def outcome(_: int) -> str:
        try:
            client.completions.create(model=model, prompt="The sky is", max_tokens=CLIENT_TOKENS)
        except openai.APIError as error:
            return str(getattr(error, "status_code", type(error).__name__))
        return "200"

    model, results = client.models.list().data[0].id, {}
    full = 2 * complete(0, 1).assurance["f"] + 1
    ways = {"tensor_parallel": (0, 0), "tensor_parallel_sampled": (0, TEMPERATURE)}
    for way, (redundancy, temperature) in (
        ways | {"redundant": (full, 0)} if votes else ways
    ).items():
        wall, cpu = time.perf_counter(), cpu_seconds(server)
        answer = complete(redundancy, TOKENS, temperature)
        used = answer.usage.completion_tokens
        results[way] = _speed(used, time.perf_counter() - wall, cpu_seconds(server) - cpu)
        if not temperature:
            results[way]["equals_plain"] = answer.choices[0].text == text
        results[way]["outliers"] = answer.excluded
        memory = [process.memory_info() for process in _processes(server)]
        private = max(each.rss - getattr(each, "shared", 0) for each in memory)
        results[way]["megabytes_of_largest_rank"] = round(private / 1e6)
    wall, cpu = time.perf_counter(), cpu_seconds(server)
    with ThreadPoolExecutor(CLIENTS) as pool:
        statuses = Counter(pool.map(outcome, range(CLIENTS)))
    tokens = max(1, statuses["200"] * CLIENT_TOKENS)
    speed = _speed(tokens, time.perf_counter() - wall, cpu_seconds(server) - cpu)
    return results | {"concurrent_clients": {"statuses": statuses, **speed}}


def measure(name: str, peers: int, draft: str, delay: float) -> dict[str, Any]:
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
    speeds, tokens = plain(folder, prompt)
    text = tokenizer.decode(tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False)
    options = ("--shards-only", "--draft", draft) if draft else ()
    with (
        WideAreaNetwork(peers, Link.delay_only(delay)) if delay else nullcontext() as net,
        running_server(name, *options, peers=peers, net=net) as (client, server, _),
    ):
        return results | speeds | _requests(client, server, prompt, text, not draft)


@contextmanager
def running_server(
    name: str, *options: str, peers: int = 4, net: WideAreaNetwork | None = None
) -> Iterator[tuple[Any, Ranks, Any]]:
    """Run ``torchbft serve``. Yield a client, the processes and what rank 0 has printed.

    With ``net``, each rank has a host of its own, and this thread moves to that of rank 0.
    """
    with scratch_directory() as directory, ExitStack() as stack:
        command = [sys.executable, "-m", "torchbft.cli.main", "serve", name, *options, "--json"]
        command += [
            "--peers",
            str(peers),
            "--port",
            "0",
            "--timeout",
            "120",
            "--log-dir",
            directory,
        ]
        started = []
        for rank in reversed(range(peers if net else 1)):
            own = ["--rank", str(rank), "--meet", f"{address(0)}:7701"] if net else []
            if net:
                net.enter(rank)
            process = stack.enter_context(subprocess.Popen(command + own, stdout=subprocess.PIPE))
            stack.callback(process.terminate)
            started.append(psutil.Process(process.pid))
        printed = json.loads(b"".join(takewhile(b"}\n".__ne__, process.stdout)) + b"}")
        with openai.OpenAI(base_url=printed["base_url"], api_key="-", max_retries=0) as client:
            yield client, started, printed


def _processes(server: Ranks) -> Ranks:
    return [each for parent in server for each in (parent, *parent.children(recursive=True))]


def cpu_seconds(server: Ranks) -> float:
    """Return the CPU time of all ranks."""
    return sum(sum(each.cpu_times()[:2]) for each in _processes(server))
