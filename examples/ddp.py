"""Standard DistributedDataParallel training. To use torchbft, change only the backend name.

torchrun --nproc_per_node 4 examples/ddp.py gloo
torchrun --nproc_per_node 4 examples/ddp.py torchbft      # tolerates one Byzantine rank
"""

import sys

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits  # pip install scikit-learn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

backend, steps = sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 100
dist.init_process_group(backend)
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.set_num_threads(1)
torch.manual_seed(0)

images, labels = (torch.tensor(values) for values in load_digits(return_X_y=True))
images = images.float() / 16
layers = torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)
# The shared seed gives every rank the same weights, so none has to trust rank 0's.
model = DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)

shuffled = torch.randperm(len(images), generator=torch.Generator().manual_seed(1))
for step in range(steps):
    batch = shuffled[(torch.arange(32) + (step * ranks + rank) * 32) % len(images)]
    optimizer.zero_grad()
    cross_entropy(model(images[batch]), labels[batch]).backward()
    optimizer.step()

with torch.no_grad():
    loss = cross_entropy(model.module(images), labels)
if rank == 0:
    print(f"loss {loss:.4f} after {steps} steps on {ranks} ranks with {backend}")
dist.destroy_process_group()
