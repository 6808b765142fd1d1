"""Start anvil, a real EVM node, on loopback, and describe runs that settle on it."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from threading import Thread

from eth_keys.datatypes import PrivateKey
from msgspec.structs import replace

from torchbft.features.chain.contract.client import Contract, checksum
from torchbft.features.credit.ledger.bridge import Position, Settlement, Signer
from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.incentives import Stake
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec, new_member

CHAIN_ID = 31337
TOOLS = Path(__file__).resolve().parents[2] / ".tools"


def find_anvil() -> str | None:
    """Return the path of the anvil that ``make chain`` installed, or of one on the PATH."""
    return shutil.which("anvil", path=os.pathsep.join([str(TOOLS), *os.get_exec_path()]))


@contextmanager
def anvil() -> Iterator[str]:
    """Run an empty chain that mines each transaction at once, and yield its URL."""
    program = find_anvil()
    assert program is not None, "anvil is not installed: run make chain"
    command = [program, "--host", "127.0.0.1", "--port", "0", "--accounts", "1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            line = next(line for line in process.stdout if line.startswith("Listening on"))
            Thread(target=process.stdout.read, daemon=True).start()  # or a full pipe blocks it
            yield f"http://{line.split()[-1]}"
        finally:
            process.kill()


def rpc(contract: Contract, method: str, *arguments: object) -> object:
    """Call one of anvil's own methods, such as ``anvil_mine``."""
    return contract.web3.manager.request_blocking(method, list(arguments))


def give_coins(contract: Contract, *keys: PrivateKey) -> None:
    """Set the balance of each key to 100 coins."""
    for key in keys:
        rpc(contract, "anvil_setBalance", key.public_key.to_checksum_address(), hex(10**20))


def on_chain(run: RunSpec, keys: Mapping[str, PrivateKey], **settings: int) -> RunSpec:
    """Return an unsigned copy of a run that settles on anvil, with these members' keys."""
    addresses = {name: checksum(key.public_key.to_address()) for name, key in keys.items()}
    return replace(
        run,
        version=LATEST_VERSION,
        stake=Stake(on_chain=True, addresses=addresses),
        chain=Chain(chain_id=CHAIN_ID, **settings),
        signatures=(),
    )


def run_of(keys: Mapping[str, PrivateKey], **settings: int) -> RunSpec:
    """Return a run that settles on anvil, with a new validator for each key."""
    members = tuple(new_member(name, SigningKey.generate(), SigningKey.generate()) for name in keys)
    return on_chain(RunSpec(name="chain", seed="00" * 32, members=members), keys, **settings)


def settlement_of(
    number: int,
    validators: Mapping[str, PrivateKey],
    positions: Iterable[tuple[PrivateKey, int, int, int]] = (),
) -> Settlement:
    """Return a settlement with these validators, and (key, deposited, released, held) accounts."""
    signers = tuple(Signer(name, address(key), 1) for name, key in validators.items())
    accounts = tuple(Position(address(key), *amounts, 0) for key, *amounts in positions)
    root = hashlib.sha256(str(number).encode()).digest()
    return Settlement(number, number, root, root, False, 0, 0, 0, 0, signers, accounts)


def address(key: PrivateKey) -> bytes:
    """Return a key's address."""
    return key.public_key.to_canonical_address()
