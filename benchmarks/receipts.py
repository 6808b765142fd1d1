"""What a receipt costs, and whether served scores are those of transformers.

    python benchmarks/receipts.py [--model NAME] [--dtype float32] [--json]
    python benchmarks/receipts.py --harness [--json]

The first form sends the same chat requests to four ranks, with a receipt and with a vote, and to
``generate`` in this process, in turns. It reports the CPU time of all ranks as a ratio to that of
``generate``, and how many tokens the receipts list as ties. Eight clients at once are compared with
one batched ``generate``.

The second runs lm-evaluation-harness on generated sums, against the server and against its own
transformers backend. It needs ``pip install 'lm-eval[api]'``.
"""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from parts.inference.serving import MODEL, cpu_seconds, running_server
from support.arguments import argument_parser
from support.host import Host
from support.measuring import scratch_directory

import torchbft
from torchbft.primitives.console import print_status

TOKENS, CLIENTS = 48, 8
TOPICS = ("the sky is blue", "ice floats", "bread rises", "leaves fall", "prices go up")
QUESTIONS = [f"Explain why {topic}." for topic in TOPICS]
CASES = {
    "greedy": (QUESTIONS, TOKENS, {}),
    "sampled": (QUESTIONS, TOKENS, {"temperature": 0.8, "top_p": 0.9}),
    "long prompt, short answer": ([f"{each} " * 60 for each in QUESTIONS[:3]], 4, {}),
}
WAYS = {"receipt": {"receipt": True}, "vote": {"redundancy": 3}}
SUMS = 40


def costs(name: str, dtype: str) -> dict[str, Any]:
    """Measure each case, after requests that make the ranks load the model."""
    tokenizer, results = transformers.AutoTokenizer.from_pretrained(name), {}
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=dtype)
    model.generate(torch.tensor([[1]]), max_new_tokens=2)
    with running_server(name, "--redundancy", "3", "--dtype", dtype) as (client, server, printed):
        for extra in [*WAYS.values()] * 6:
            client.completions.create(model=name, prompt="a", max_tokens=1, extra_body=extra)
        for case, (questions, limit, sampling) in CASES.items():
            print_status(f"measuring: {case}")
            seconds, counts = Counter(), Counter()
            for question in questions:
                chat, answers = [{"role": "user", "content": question}], {}
                request = {
                    "model": name,
                    "messages": chat,
                    "max_tokens": limit,
                    "seed": 0,
                    "temperature": 0,
                    **sampling,
                }
                for way, extra in WAYS.items():
                    before = cpu_seconds(server)
                    answers[way] = client.chat.completions.create(**request, extra_body=extra)
                    seconds[way] += cpu_seconds(server) - before
                receipt = torchbft.verify_receipt(printed["run_file"], request, answers["receipt"])
                (tokens,), before = receipt.tokens, time.process_time()
                prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True).input_ids
                options = {"max_new_tokens": len(tokens), "eos_token_id": None, **sampling}
                options["attention_mask"] = torch.ones(1, len(prompt), dtype=torch.int64)
                plain = model.generate(torch.tensor([prompt]), do_sample=bool(sampling), **options)
                seconds["plain"] += time.process_time() - before
                counts.update(answers=1, prompt_tokens=len(prompt), tokens=len(tokens))
                counts.update(
                    ties=len(receipt.ties[0]), rejections=len(answers["receipt"].excluded)
                )
                if not sampling:
                    counts["equal_to_plain"] += plain[0, len(prompt) :].tolist() == tokens
            results[case] = {
                way: round(seconds[way] / seconds["plain"], 2) for way in WAYS
            } | counts
        print_status(f"measuring: {CLIENTS} clients")
        return results | {f"{CLIENTS} clients": concurrent_costs(client, server, name, model)}


def concurrent_costs(client: Any, server: Any, name: str, model: Any) -> dict[str, float]:
    """Return each way's CPU time for simultaneous requests, over that of ``generate``."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(name, padding_side="left")
    chats = [[{"role": "user", "content": text}] for text in (2 * QUESTIONS)[:CLIENTS]]
    options = {"add_generation_prompt": True, "padding": True, "return_tensors": "pt"}
    prompts, before = tokenizer.apply_chat_template(chats, **options), time.process_time()
    model.generate(**prompts, max_new_tokens=TOKENS, do_sample=False)
    plain, ratios = time.process_time() - before, {}
    create = partial(client.chat.completions.create, model=name, max_tokens=TOKENS, temperature=0)
    for way, extra in WAYS.items():
        before = cpu_seconds(server)
        with ThreadPoolExecutor(CLIENTS) as pool:
            for answer in [pool.submit(create, messages=x, extra_body=extra) for x in chats]:
                answer.result()
        ratios[way] = round((cpu_seconds(server) - before) / plain, 2)
    return ratios


def sum_tasks(directory: Path) -> list[dict[str, Any]]:
    """Return one task for each kind of request that the harness makes."""
    draws, path = random.Random(0), directory / "sums.json"
    pairs = [(draws.randint(1, 30), draws.randint(1, 30)) for _ in range(SUMS)]
    rows = [{"q": f"{a} + {b} =", "sums": [str(a + b + x) for x in (0, 1, -1)]} for a, b in pairs]
    path.write_text(json.dumps(rows))
    files = {"data_files": {"test": str(path)}, "cache_dir": str(directory)}
    common = {"dataset_path": "json", "dataset_kwargs": files, "test_split": "test"}
    common |= {"doc_to_text": "{{q}}", "doc_to_target": " {{sums[0]}}", "target_delimiter": ""}
    kinds = {
        "multiple_choice": {"doc_to_choice": "sums", "doc_to_target": 0, "target_delimiter": " "},
        "loglikelihood": {},
        "loglikelihood_rolling": {"doc_to_text": "", "doc_to_target": "{{q}} {{sums[0]}}"},
        "generate_until": {"generation_kwargs": {"until": ["\n", "."], "max_gen_toks": 4}},
    }
    return [common | {"task": kind, "output_type": kind} | more for kind, more in kinds.items()]


def harness_scores(name: str) -> dict[str, Any]:
    """Return the metrics of both backends."""
    import lm_eval

    def evaluate(backend: str, **arguments: Any) -> dict[str, float]:
        options = {"batch_size": 8, "device": "cpu", "bootstrap_iters": 0}
        found = lm_eval.simple_evaluate(backend, arguments, sum_tasks(directory), **options)
        return {
            f"{task}/{metric.removesuffix(',none')}": value
            for task, metrics in found["results"].items()
            for metric, value in metrics.items()
            if isinstance(value, float)
        }

    with scratch_directory() as directory:
        with running_server(name, "--redundancy", "3") as (_, _, printed):
            served = evaluate("local-completions", model=name, base_url=printed["url"])
        return {"served": served, "transformers": evaluate("hf", pretrained=name, dtype="float32")}


def main() -> None:
    """Run the benchmark."""
    parser = argument_parser(__doc__)
    parser.add_argument("--model", default=MODEL, help="hub name or directory of a chat model")
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--harness", action="store_true")
    options, host = parser.parse_args(), Host()
    torch.set_num_threads(1)
    name = options.model
    found = harness_scores(name) if options.harness else costs(name, options.dtype)
    print(json.dumps(host.report() | found, indent=None if options.json else 2))


if __name__ == "__main__":
    main()
