"""Tensor-parallel inference of a small GPT on four peers, one of which returns wrong results.

python examples/tensor_parallel.py                              # four peers in this process
torchrun --nproc_per_node 4 examples/tensor_parallel.py         # four processes, over sockets
"""

import os

import torch
import torch.distributed as dist

import torchbft
from torchbft.attacks.parts import one_element
from torchbft.pytorch.tasks.kjv import GPT, HEADS

PEERS, ATTACKER = 4, 2


def corrupt(what, tensor):
    """Change one element of the attacker's partial sums. Its other messages are correct."""
    return one_element(tensor) if what == "partial" else tensor


torch.manual_seed(0)  # every peer holds the same model
torch.set_num_threads(1)
model, text = GPT(vocabulary=60).eval(), torch.randint(60, (8, 32))

if "RANK" in os.environ:
    dist.init_process_group("torchbft")
    lies = {ATTACKER: corrupt} if dist.get_rank() == ATTACKER else None
    parallel = torchbft.parallelize(model, heads=HEADS, lies=lies)
else:
    parallel = torchbft.parallelize(model, PEERS, heads=HEADS, lies={ATTACKER: corrupt})

with torch.no_grad():
    error = float((parallel(text) - model(text)).abs().max())
if int(os.environ.get("RANK", 0)) == 0:
    print(f"largest difference from one honest process: {error:.1e}")
    for rank, reason in parallel.excluded.items():
        print(f"rank {rank} {reason}")
if dist.is_initialized():
    dist.destroy_process_group()
