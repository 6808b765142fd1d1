"""Keys and signature pools for tests of the chain. Also makes ``local_chain`` importable."""

import sys
from pathlib import Path

from eth_keys.datatypes import PrivateKey

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))

from support import local_chain
from torchbft.features.chain.contract.signatures import SignaturePool

KEYS = {name: PrivateKey(name.encode() * 32) for name in "abcdefg"}
FOUNDERS = {name: KEYS[name] for name in "abcd"}
SUCCESSORS = {name: KEYS[name] for name in "defg"}
"""They share too few members with the founders to sign for them."""

__all__ = ["FOUNDERS", "KEYS", "SUCCESSORS", "local_chain", "signed_by"]


def signed_by(deployment, settlements, names="abc"):
    """Return what the first of these members keeps, once each has signed all settlements."""
    pools = {name: SignaturePool(deployment, name, KEYS[name], ()) for name in names}
    for settlement in settlements:
        for name, pool in pools.items():
            pool.add(settlement)
            for message in pool.messages(after=settlement.number - 1):
                pools[names[0]].receive(name, message)
    return pools[names[0]].kept
