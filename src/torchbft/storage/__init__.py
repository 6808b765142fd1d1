"""Durable storage of a peer: write-ahead logs, payloads, checkpoints, keys and the directory lock.

``docs/reference/member-directory.md`` lists every file.
"""

from torchbft.primitives.platforms import check_platform

check_platform()
