"""Pretrain a small GPT on the bytes of a text file, with a loop that reads its own batches.

    torchbft up examples/pretrain_gpt.py --rounds 10 -- corpus.txt   # four members on this machine
    python examples/pretrain_gpt.py corpus.txt                       # as a member, beside run.toml

The marked lines are all that differs from a script that trains alone. See
docs/tutorials/pretraining.md.
"""

import argparse
import math
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional

import torchbft  # torchbft

VOCABULARY = 256
HEADS = 4
WARMUP_SHARE = 0.1
ANNEAL_SHARE = 0.25
HELD_OUT_SHARE = 0.05

parser = argparse.ArgumentParser(description="Pretrain a small GPT on the bytes of a text file.")
parser.add_argument("text", type=Path)
parser.add_argument("--anneal", type=Path, help="another text, for the last quarter of the steps")
parser.add_argument("--steps", type=int, default=200, help="in a run, the run file sets them")
parser.add_argument("--batch-size", type=int, default=32)
parser.add_argument("--length", type=int, default=64)
parser.add_argument("--width", type=int, default=64, help=f"a multiple of {HEADS}")
parser.add_argument("--layers", type=int, default=2)
parser.add_argument("--lr", type=float, default=3e-3)
parser.add_argument("--bf16", action="store_true", help="compute in bfloat16")
parser.add_argument("--compile", action="store_true")
parser.add_argument("--save", type=Path, help="write the final weights to this file")
args = parser.parse_args()
if args.width % HEADS:
    parser.error(f"--width must be a multiple of {HEADS}, got {args.width}")
device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")


class Block(nn.Module):
    """Causal self-attention and a feed-forward layer, each after a norm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_in = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.attention_out = nn.Linear(width, width)
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Take and return (batch, length, width)."""
        heads = self.attention_in(x).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.attention_out(attended.transpose(1, 2).flatten(2))
        return x + self.feed_forward(x)


class GPT(nn.Module):
    """Predicts each next byte."""

    def __init__(self, width: int, layers: int, length: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, width)
        self.positions = nn.Parameter(torch.zeros(length, width))
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, VOCABULARY))
        nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return the logits."""
        return self.head(self.blocks(self.tokens(tokens) + self.positions))


def read_tokens(path: Path) -> tuple[np.ndarray, np.ndarray]:
    """Map a file, and return its parts for training and for validation."""
    needed = math.ceil((args.length + 2) / HELD_OUT_SHARE)
    if not path.is_file() or path.stat().st_size < needed:
        parser.error(f"{path} must be a file of at least {needed} bytes")
    tokens = np.memmap(path, np.uint8, "r")
    held_out = int(HELD_OUT_SHARE * len(tokens))
    return tokens[:-held_out], tokens[-held_out:]


main_text = read_tokens(args.text)
last_text = read_tokens(args.anneal) if args.anneal else main_text
step = 0


def get_batch(
    *, is_validation: bool = False, generator: torch.Generator | None = None
) -> torch.Tensor:
    """Return random windows of the text that the latest step reads."""
    is_annealing = step >= (1 - ANNEAL_SHARE) * args.steps
    training, validation = last_text if is_annealing else main_text
    tokens = validation if is_validation else training
    starts = torch.randint(len(tokens) - args.length, (args.batch_size,), generator=generator)
    windows = np.stack([tokens[start : start + args.length + 1] for start in starts.tolist()])
    return torch.from_numpy(windows).long().to(device)


def learning_rate() -> float:
    """Warm up, hold, and decay while annealing."""
    warmup = (step + 1) / (WARMUP_SHARE * args.steps)
    decay = (args.steps - step) / (ANNEAL_SHARE * args.steps)
    return args.lr * min(warmup, 1.0, decay)


def loss_fn(model: nn.Module, windows: torch.Tensor) -> torch.Tensor:
    """Return the mean cross-entropy of each next byte."""
    logits = model(windows[:, :-1])
    return functional.cross_entropy(logits.flatten(0, 1).float(), windows[:, 1:].flatten())


@torch.no_grad()
def validation_loss() -> float:
    """Return the mean loss of a few held-out batches, which are the same in every call."""
    generator = torch.Generator().manual_seed(0)
    batches = [get_batch(is_validation=True, generator=generator) for _ in range(4)]
    return sum(loss_fn(model, batch).item() for batch in batches) / len(batches)


torch.manual_seed(0)
model = GPT(args.width, args.layers, args.length).to(device)
optimizer = torch.optim.AdamW(model.parameters(), args.lr, betas=(0.9, 0.95))
compiled = torch.compile(model) if args.compile else model

swarm = torchbft.join("run.toml", model, optimizer)  # torchbft
args.steps = swarm.run.training.rounds * swarm.run.training.inner_steps  # torchbft
step = swarm.inner_step  # torchbft
swarm.score_with(loss_fn, get_batch)  # torchbft
swarm.on_round(lambda _: validation_loss())  # torchbft

for step in swarm.steps():  # torchbft: for step in range(args.steps):
    for group in optimizer.param_groups:
        group["lr"] = learning_rate()
    with torch.autocast(device.type, torch.bfloat16, enabled=args.bf16):
        loss = loss_fn(compiled, get_batch())
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    if step % 20 == 0:
        print(f"step {step}: loss {loss.item():.3f}, rate {learning_rate():.2e}", flush=True)

print(f"validation loss {validation_loss():.3f}")
if args.save:
    torch.save(model.state_dict(), args.save)
