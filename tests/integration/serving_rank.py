"""One rank that serves a tiny model: ``python serving_rank.py RANK HOST:PORT REDUNDANCY KIND``.

Rank 0 prints its HTTP port, and stops at the end of its standard input. Rank 2 is Byzantine.
"""

import sys
import threading
from functools import partial
from types import SimpleNamespace

import torch
from torch import Tensor, nn

from torchbft.attacks.parts import noise
from torchbft.inference import serving
from torchbft.inference.http import InferenceServer
from torchbft.pytorch.tasks.kjv import CONTEXT, GPT, HEADS, Block

BYZANTINE, RANKS = 2, 4


class Tiny(nn.Module):
    """An embedding of 256 characters and one GPT block. Other characters make it raise."""

    def __init__(self) -> None:
        super().__init__()
        self.config = SimpleNamespace(num_attention_heads=HEADS)
        self.letters, self.block = nn.Embedding(256, 64), Block()

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> SimpleNamespace:
        return SimpleNamespace(last_hidden_state=self.block(self.letters(input_ids)))


def tokenizer(texts: list[str], **_: object) -> dict[str, Tensor]:
    ids = nn.utils.rnn.pad_sequence([torch.tensor([*map(ord, text)]) for text in texts], True)
    return {"input_ids": ids, "attention_mask": (ids > 0).long()}


def tiny() -> serving.TextEncoder:
    torch.manual_seed(0)
    return serving.TextEncoder(Tiny().eval(), tokenizer)


def generator() -> serving.TextGenerator:
    torch.manual_seed(0)
    return serving.TextGenerator(GPT(5).eval(), "abcde", HEADS, CONTEXT)


KINDS = {"encoder": tiny, "generator": generator}


def tamper(kind: str, tensor: Tensor) -> Tensor:
    return noise(tensor) if kind == "partial" else tensor


def main() -> None:
    rank, address, redundancy = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    served, server = KINDS[sys.argv[4]](), None
    if rank == BYZANTINE and redundancy:
        serving.embed = lambda model, tokens, head: 3 * torch.ones(tokens.shape[1], 64)  # type: ignore[assignment]
        serving.TextGenerator.generate = lambda *given: "eeeee"  # type: ignore[method-assign]
    elif rank == BYZANTINE:
        serving.parallelize = partial(serving.parallelize, lies={BYZANTINE: tamper})  # type: ignore[assignment]
    if rank == 0:
        server = InferenceServer("127.0.0.1", 0, "tiny", served.path)
        print(server.server_port, flush=True)
        threading.Thread(target=lambda: server.jobs.put(sys.stdin.read() or None)).start()
    serving.serve_rank(served, rank, RANKS, address, redundancy, server)


if __name__ == "__main__":
    main()
