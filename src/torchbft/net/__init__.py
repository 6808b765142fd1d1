"""Authenticated networking between peers.

Each peer listens on one port (``endpoint``). On top of it, ``control`` carries small protocol
messages, ``payloads`` transfers updates and checkpoints from disk to disk, and ``tensor_plane``
transfers the tensors of collective calls and gossip from memory to memory.
"""

from torchbft.primitives.platforms import check_platform

check_platform()
