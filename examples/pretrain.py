"""Pretrain a Llama-style model with FSDP2. All ranks of one launch are one member of a run.

    torchrun --nproc_per_node 2 examples/pretrain.py --text corpus.txt            # alone
    torchrun --nproc_per_node 2 examples/pretrain.py --save-start start.safetensors
    torchrun --nproc_per_node 8 examples/pretrain.py run.toml --text corpus.txt   # as a member

Needs the huggingface extra, and the datasets package for --dataset. Every member passes the same
--config and --tokenizer. See docs/guides/sharded-training.md.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, LlamaConfig
from transformers.optimization import get_cosine_schedule_with_warmup

import torchbft
from torchbft.errors import ConfigError, TorchbftError
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.textfile import MAX_TEXT_BYTES, read_text

SMALL = {"hidden_size": 128, "intermediate_size": 384, "num_hidden_layers": 2, "vocab_size": 256}
Encode = Callable[[str], Sequence[int]]


class Windows(torch.utils.data.Dataset[torch.Tensor]):
    """Evenly spaced windows of a text file. By default there are enough to cover it once."""

    def __init__(self, path: Path, encode: Encode | None, length: int, count: int) -> None:
        if encode is None and path.stat().st_size > MAX_TEXT_BYTES:
            self.tokens = np.memmap(path, np.uint8, "r")
        else:
            self.tokens = np.array([*(encode or str.encode)(read_text(path))])
        if len(self.tokens) < length:
            raise ConfigError(
                f"has fewer than {length} tokens", where=str(path), hint="lower --length"
            )
        self.length, self.count = length, count or len(self.tokens) // length

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> torch.Tensor:
        start = index * (len(self.tokens) - self.length + 1) // self.count
        return torch.tensor(self.tokens[start : start + self.length], dtype=torch.int64)


class Packed:
    """A stream of documents, packed into windows. The swarm gives each rank its share."""

    def __init__(self, documents: Any, encode: Encode | None, length: int) -> None:
        self.documents, self.encode, self.length = documents, encode or str.encode, length

    def keep_part(self, member: str, members: list[str]) -> None:
        """Read only one founder's part of the documents. A member that came later reads all."""
        from datasets.distributed import split_dataset_by_node

        if member in members:
            index = members.index(member)
            self.documents = split_dataset_by_node(self.documents, index, len(members))

    def set_epoch(self, epoch: int) -> None:
        """Shuffle anew. After a restart the swarm passes the round, so the order is new too."""
        self.documents.set_epoch(epoch)

    def __iter__(self) -> Iterator[torch.Tensor]:
        tokens: list[int] = []
        for document in self.documents:
            tokens += self.encode(document["text"] + "\n")
            while len(tokens) >= self.length:
                yield torch.tensor(tokens[: self.length])
                del tokens[: self.length]


def load_data(args: argparse.Namespace, run: RunSpec, vocabulary: int) -> Windows | Packed:
    """Return the text file's windows, or the dataset's stream."""
    tokenizer = AutoTokenizer.from_pretrained(args.tokenizer) if args.tokenizer else None
    if (tokens := len(tokenizer) if tokenizer else 256) > vocabulary:
        what = f"the model has {vocabulary} tokens, but the data {tokens}"
        raise ConfigError(what, hint="pass a --config whose vocab_size is that large")
    encode = tokenizer.encode if tokenizer else None
    if args.text:
        return Windows(args.text, encode, args.length, run.data.samples)
    from datasets import load_dataset

    documents = load_dataset(*args.dataset.split(":"), split="train", streaming=True)
    return Packed(documents.shuffle(seed=0), encode, args.length)


def build_model(args: argparse.Namespace, device: torch.device, *, has_weights: bool) -> Any:
    """Return the sharded model. Without weights, no rank ever holds all of it."""
    config = LlamaConfig(**SMALL, num_attention_heads=4)
    if args.config:
        config = AutoConfig.from_pretrained(args.config)
    torch.manual_seed(0)
    with torch.device("cpu" if has_weights else "meta"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    model.model.rotary_emb = type(model.model.rotary_emb)(config).to(device)  # it is not shared
    if args.activation_checkpointing:
        model.gradient_checkpointing_enable()
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    policy = MixedPrecisionPolicy(torch.bfloat16 if args.bf16 else None, torch.float32)
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return model


def save_start(args: argparse.Namespace, device: torch.device) -> None:
    """Initialize each shard where it is, and write the weights for ``torchbft init --weights``."""
    model = build_model(args, device, has_weights=False).to_empty(device=device)
    # An accelerator's ranks share one seed and skip ahead. On the CPU, each needs its own.
    torch.manual_seed(dist.get_rank() if device.type == "cpu" else 0)
    model.init_weights()
    torchbft.save_weights(model, args.save_start, dist.group.WORLD)


def train(args: argparse.Namespace, device: torch.device) -> int:
    """Train until the run is over, and return the exit code."""
    is_first = dist.get_rank() == 0
    alone = local_run(training={"rounds": args.rounds}, data={"mode": "private"})
    run = load_run(args.run) if args.run else alone
    model = build_model(args, device, has_weights=not run.task.weights)
    data = load_data(args, run, model.config.vocab_size)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, betas=(0.9, 0.95))
    steps = run.training.rounds * run.training.inner_steps
    scheduler = get_cosine_schedule_with_warmup(optimizer, steps // 20, steps)

    def log(metrics: dict[str, float]) -> None:
        loss = metrics.get("train_loss", float("nan"))
        print(f"round {metrics['round']:.0f}: training loss {loss:.3f}", flush=True)

    swarm = torchbft.join(
        args.run or run,
        model,
        optimizer,
        scheduler,
        private=run.data.mode == "private",
        process_group=dist.group.WORLD,
        name=args.name,
        link=SoloNode(run) if is_first and not args.run else None,
        metrics=log,
    )
    if isinstance(data, Packed):
        data.keep_part(swarm.peer, [member.name for member in run.contributors])

    def loss_of(model: Any, tokens: torch.Tensor) -> Any:
        return model(tokens.to(device), labels=tokens.to(device), use_cache=False).loss

    swarm.score_with(loss_of)
    accumulate = run.training.accumulate
    for tokens in swarm.batches(data):
        loss = loss_of(model, tokens)
        (loss / accumulate).backward()
        swarm.record(loss)
        if (swarm.batch_index + 1) % accumulate == 0:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    assert swarm.over is not None
    if is_first:
        print(f"{swarm.over.status}: agreed root {swarm.state.root().hex()}", flush=True)
    return 0


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse and check the command line."""
    parser = argparse.ArgumentParser(description="Pretrain a Llama-style model with FSDP2.")
    parser.add_argument("run", nargs="?", type=Path, help="run file; without one, train alone")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--text", type=Path, help="a text file")
    source.add_argument("--dataset", help="NAME[:CONFIG] to stream; needs a run with private data")
    source.add_argument("--save-start", type=Path, help="only write initial weights to this file")
    parser.add_argument("--config", help="a transformers config; by default a very small Llama")
    parser.add_argument("--tokenizer", help="a transformers tokenizer; by default bytes are tokens")
    parser.add_argument("--name", help="this member's name, if the directory holds several")
    parser.add_argument("--length", type=int, default=128, help="tokens in a sample")
    parser.add_argument("--lr", type=float, default=2e-3)
    parser.add_argument("--rounds", type=int, default=5, help="rounds, when training alone")
    parser.add_argument("--device", help="cpu, cuda or xpu; by default a GPU if each rank has one")
    parser.add_argument("--bf16", action="store_true", help="compute in bfloat16")
    parser.add_argument("--activation-checkpointing", action="store_true")
    args = parser.parse_args(arguments)
    if "RANK" not in os.environ:
        parser.error("start this script with torchrun --nproc_per_node N")
    if args.text and not args.text.is_file():
        parser.error(f"--text must be a file, got {args.text}")
    if args.text and args.tokenizer and args.text.stat().st_size > MAX_TEXT_BYTES:
        parser.error(
            "--text is tokenized in memory; put so large a file in a directory for --dataset"
        )
    if args.config and args.config.endswith(".json") and not Path(args.config).is_file():
        parser.error(f"--config {args.config} does not exist")
    args.device = choose_device(parser, args.device)
    return args


def choose_device(parser: argparse.ArgumentParser, wanted: str | None) -> torch.device:
    """Return this rank's device. Ranks cannot share a GPU, and MPS has no collectives."""
    accelerator = torch.accelerator.current_accelerator()
    kind = accelerator.type if accelerator and accelerator.type != "mps" else "cpu"
    count = 0 if kind == "cpu" else torch.accelerator.device_count()
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    if wanted in (None, kind) and count >= ranks:
        return torch.device(kind, int(os.environ["LOCAL_RANK"]))
    if wanted not in (None, "cpu"):
        found = count if wanted == kind else 0
        parser.error(f"{ranks} ranks need one {wanted} device each, but this machine has {found}")
    if wanted is None and count and os.environ["LOCAL_RANK"] == "0":
        print(f"training on the CPU; for the GPU, pass --nproc_per_node {count} to torchrun")
    return torch.device("cpu")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run this rank, and return its exit code."""
    args = parse(arguments)
    device = args.device
    if device.type != "cpu":
        torch.accelerator.set_device_index(device.index)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    try:
        code = save_start(args, device) if args.save_start else train(args, device)
    except TorchbftError as error:
        print(f"error: {error} [{error.code}]\nhint: {error.hint}", file=sys.stderr)
        return 1
    dist.destroy_process_group()
    return code or 0


if __name__ == "__main__":
    sys.exit(main())
