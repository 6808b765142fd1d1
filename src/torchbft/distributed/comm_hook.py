"""A DDP communication hook that asks for robust aggregation explicitly.

DDP compares a hook's annotations with the real types, so this module must not postpone them.
"""

import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import GradBucket
from torch.futures import Future

from torchbft.distributed.callers import Purpose
from torchbft.distributed.process_group import get_process_group
from torchbft.distributed.work import Work


def robust_hook(group: dist.ProcessGroup | None, bucket: GradBucket) -> Future[Tensor]:
    """Average a bucket of gradients with the group's robust rule.

    DDP does this by default. The hook also does it in a group whose mode is ``"commitment"``, and
    under ``join()``.

    Args:
        group: A process group of the ``torchbft`` backend, or None for the default group.
        bucket: The gradients, which DDP passes.

    Returns:
        A future of the aggregate. It is NaN if more than f ranks had NaN or Inf gradients.

    Example:
        A group of one rank. Under ``torchrun``, omit ``store``, ``rank`` and ``world_size``.

        >>> import torch, torch.distributed as dist, torchbft
        >>> dist.init_process_group("torchbft", store=dist.HashStore(), rank=0, world_size=1)
        >>> model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        >>> model.register_comm_hook(None, torchbft.robust_hook)
        >>> model(torch.ones(2)).backward()
        >>> model.module.weight.grad
        tensor([[1., 1.]])
        >>> dist.destroy_process_group()
    """
    bft, gradients = get_process_group(group), bucket.buffer()
    mode = "robust" if bft.options.mode == "robust" else "strict"
    step = bft.reductions.all_reduce(gradients, dist.ReduceOp.AVG, Purpose.GRADIENT, mode)
    return Work([step], [gradients]).get_future().then(lambda done: done.value()[0])
