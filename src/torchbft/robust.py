"""Byzantine-robust aggregation rules as a standalone library: no node, no keys, no network.

A rule turns n updates into one while up to f of them are Byzantine. Look one up with ``get``, then
call it on a tensor, pass it to ``aggregate`` for state dicts, or to ``stream`` for updates that do
not fit in memory. ``docs/reference/rules.md`` describes every rule.

The default ``mode="deterministic"`` is bitwise identical on every CPU and for any thread count.
``mode="fast"`` uses ordinary floating-point products on the device of the updates.

Example:
    >>> import torch
    >>> from torchbft import robust
    >>> rule = robust.get("arc+nnm+trimmed_mean")
    >>> updates = torch.ones(13, 4)
    >>> updates[:3] = -50.0  # three attackers
    >>> rule(updates, f=3)
    tensor([1., 1., 1., 1.])
"""

from torchbft.tensors.aggregation import *  # noqa: F403
from torchbft.tensors.aggregation import __all__ as __all__
