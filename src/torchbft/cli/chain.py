"""``torchbft chain``: deploy a run's contract, and move funds in and out of it."""

from __future__ import annotations

import re
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import print_result
from torchbft.features.chain import require_web3
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.primitives.wording import format_time
from torchbft.signing.member_files import DEFAULT_RUN_FILE, find_member

if TYPE_CHECKING:
    from eth_keys.datatypes import PrivateKey

    from torchbft.features.chain.contract.client import ContractCall
    from torchbft.features.chain.contract.signatures import SignedSettlement
    from torchbft.features.chain.verifier import AnchorVerdict
    from torchbft.verify.findings import Verdict

chain = typer.Typer(
    help="Settle a run's stakes on an EVM chain.\n\nNeeds the chain extra. The"
    " password of a keystore file is read from TORCHBFT_CHAIN_PASSWORD.",
    rich_markup_mode=None,
)

Rpc = Annotated[
    str,
    typer.Option(
        metavar="URL",
        help="The chain's JSON-RPC endpoint. It is remembered for this member and its node."
        " Default: TORCHBFT_RPC_URL, or the remembered one.",
    ),
]
Keystore = Annotated[
    Path | None,
    typer.Option(help="An Ethereum keystore file to pay from. Default: the member's chain.key."),
]


class _Session:
    """A connection to the run's contract, as a member or with a keystore file."""

    def __init__(self, run_file: Path, name: str, rpc: str, keystore: Path | None = None) -> None:
        require_web3()
        from torchbft.features.chain.contract import wallet
        from torchbft.features.chain.contract.client import Contract, checksum
        from torchbft.features.chain.contract.encoding import Deployment

        self.run = load_run(run_file)
        self.deployment = Deployment(self.run)
        self.run.check_signed()  # an edit would move the contract
        self.run_file, self._name, self._keystore = run_file, name, keystore
        peers = run_file.parent / "peers"
        self.folders = [find_member(run_file, name)[1]] if name else sorted(peers.glob("*/"))
        url = rpc or next(filter(None, map(wallet.load_rpc_url, self.folders or [peers])), "")
        if not url:
            hint = f"pass --rpc URL, or set {wallet.RPC_VARIABLE}"
            raise ConfigError("no RPC URL is known", hint=hint, code="no-rpc-url")
        self.contract = Contract(self.deployment, url)
        self.address = checksum(self.deployment.address)
        self.contract.check_chain()
        for folder in self.folders:
            if rpc and (folder / wallet.KEY_FILE).exists():
                wallet.save_rpc_url(folder, rpc)

    @cached_property
    def key(self) -> PrivateKey:
        """The key that signs and pays for transactions."""
        from torchbft.features.chain.contract.wallet import KEY_FILE, load_key

        return load_key(self._keystore or find_member(self.run_file, self._name)[1] / KEY_FILE)

    def transact(self, call: ContractCall) -> str:
        """Send a transaction, and return its hash once it is mined."""
        key = self.key
        with report_if_slow("waiting for the transaction to be mined"):
            return self.contract.transact(call, key)[0]

    def checkpoints(self, *others: Path) -> list[SignedSettlement]:
        """Return the signed checkpoints in the local peer directories and in ``others``."""
        from torchbft.features.chain.contract.signatures import load_checkpoints

        folders = (*self.folders, *others)
        return [one for path in folders for one in load_checkpoints(path, self.deployment.run_id)]

    def units(self, amount: int) -> str:
        """Format units together with their value in the chain's coin."""
        coins = Decimal(amount * self.deployment.settings.unit_wei).scaleb(-18).normalize()
        return f"{amount:,} units ({coins:f} of the chain's coin)"


@chain.command()
def key(run_file: RunFile = DEFAULT_RUN_FILE, name: MemberName = "", as_json: Json = False) -> None:
    """Print a member's chain address, creating its key if needed.

    The key is the keystore file peers/NAME/chain.key. Back it up: only it can withdraw the stake.

    Example: torchbft chain key run.toml
    """
    require_web3()
    from torchbft.features.chain.contract import wallet

    me, folder = find_member(run_file, name)
    if not folder.is_dir():
        hint = f"create it with torchbft init --name {me}"
        raise ConfigError("no such member", where=str(folder), hint=hint, code="no-keys")
    path = folder / wallet.KEY_FILE
    is_new = not path.exists()
    address = (wallet.create_key if is_new else wallet.load_key)(path).public_key
    data = {"name": me, "address": address.to_checksum_address(), "keystore": path}
    print_result(data, as_json=as_json, text=f'{me} = "{data["address"]}"')
    if is_new:
        print_status(f"created {path}; back it up. A founder's line goes under [stake.addresses]")


@chain.command()
def deploy(
    run_file: RunFile = DEFAULT_RUN_FILE,
    rpc: Rpc = "",
    name: MemberName = "",
    keystore: Keystore = None,
    as_json: Json = False,
) -> None:
    """Create the contract of a signed run file.

    Its address follows from the run file, and whoever deploys it gets no special rights. Does
    nothing if it exists. The contract's timeout starts now.

    Example: torchbft chain deploy run.toml --rpc http://127.0.0.1:8545
    """
    session, sent = _Session(run_file, name, rpc, keystore), None
    if not session.contract.has_code(session.deployment.address):
        sent = session.transact(session.contract.prepare_deployment())
    text = f"{'deployed' if sent else 'already deployed'} at {session.address}"
    print_result({"contract": session.address, "transaction": sent}, as_json=as_json, text=text)


@chain.command()
def deposit(
    run_file: RunFile = DEFAULT_RUN_FILE,
    amount: Annotated[
        int | None, typer.Option(help="Units to deposit. Default: the minimum stake.", min=1)
    ] = None,
    pool: Annotated[
        bool, typer.Option("--pool", help="Fund the reward pool instead of bonding stake.")
    ] = False,
    seat: Annotated[
        bool,
        typer.Option(
            help="Where stake buys a contributor's seat, apply for one. A newcomer that wants to be"
            " voted in as a validator passes --no-seat."
        ),
    ] = True,
    rpc: Rpc = "",
    name: MemberName = "",
    keystore: Keystore = None,
    as_json: Json = False,
) -> None:
    """Bond stake for a member, or fund the reward pool.

    The ledger counts a deposit once it is confirmed and a quorum of validators has seen it.

    Example: torchbft chain deposit run.toml --amount 10000
    """
    from torchbft.signing.claims import own_claim

    session = _Session(run_file, name, rpc, keystore)
    contract, minimum = session.contract, session.deployment.minimum
    if (amount := amount or minimum) < minimum or amount > 2**62:
        what = f"must be between the minimum stake, {minimum}, and 2**62, got {amount}"
        raise ConfigError(what, where="--amount", code="out-of-range")
    contract.status()  # a payment to an address without the contract would be lost
    sender = session.key.public_key
    if pool:
        call = contract.prepare("fund", units=amount)
    else:
        me, address = find_member(run_file, name)[0], sender.to_canonical_address()
        if (listed := session.deployment.addresses.get(me, address)) != address:
            raise ConfigError(
                f"the run lists 0x{listed.hex()} for {me}, but this key has 0x{address.hex()}",
                hint="use the keystore file of the listed address",
                code="wrong-chain-key",
            )
        is_listed = me in session.deployment.addresses
        claim = b"" if is_listed else own_claim(run_file, me, address, applies=seat)
        call = contract.prepare("deposit", claim, units=amount)
    data = {"address": sender.to_checksum_address(), "amount": amount, "pool": pool}
    text = (
        f"deposited {session.units(amount)} {'into the reward pool' if pool else 'as stake'}; the"
        " ledger counts it once the run's validators have seen it confirmed"
    )
    print_result(data | {"transaction": session.transact(call)}, as_json=as_json, text=text)


@chain.command()
def withdraw(
    run_file: RunFile = DEFAULT_RUN_FILE,
    to: Annotated[
        str, typer.Option(metavar="ADDRESS", help="The recipient. Default: the key's address.")
    ] = "",
    rpc: Rpc = "",
    name: MemberName = "",
    keystore: Keystore = None,
    as_json: Json = False,
) -> None:
    """Withdraw released rewards, unbonded stake and bounties.

    Once the contract has closed, after the run's end or after the timeout, everything is free.

    Example: torchbft chain withdraw run.toml
    """
    session = _Session(run_file, name, rpc, keystore)
    contract, own = session.contract, session.key.public_key.to_checksum_address()
    recipient, amount, sent = _parse_address(to) if to else own, 0, []
    if free := contract.read("withdrawable", own):
        sent.append(session.transact(contract.prepare("withdraw", recipient)))
        amount += free
    for offender in contract.read("reported_by", own):
        if bounty := contract.read("bounty", offender):
            sent.append(session.transact(contract.prepare("claim_bounty", offender, recipient)))
            amount += bounty
    locked = contract.read("balance_of", own)
    text = f"withdrew {session.units(amount)} to {recipient}" if amount else "nothing is free"
    if locked:
        text += (
            f"\n{session.units(locked)} stay locked until the ledger releases them or the contract"
            f" closes, which is now due at {format_time(contract.status().closes_at)}"
        )
    data = {"amount": amount, "recipient": recipient, "locked": locked, "transactions": sent}
    print_result(data, as_json=as_json, text=text)


@chain.command()
def status(
    run_file: RunFile = DEFAULT_RUN_FILE,
    rpc: Rpc = "",
    name: MemberName = "",
    as_json: Json = False,
) -> None:
    """Show the anchored checkpoint, the pool and the accounts.

    Example: torchbft chain status run.toml --json
    """
    session = _Session(run_file, name, rpc)
    from torchbft.features.chain.contract.client import checksum

    contract, found = session.contract, session.contract.status()
    kept = session.checkpoints()
    names = {signer.address: signer.name for one in kept for signer in one.settlement.validators}
    names |= {address: member for member, address in session.deployment.addresses.items()}
    accounts: dict[str, dict[str, Any]] = {}
    with report_if_slow("reading the accounts"):
        power = contract.validators()
        senders = (contract.read("messages", index)[1] for index in range(found.event_count))
        for address in dict.fromkeys([*names, *power, *(bytes.fromhex(s[2:]) for s in senders)]):
            accounts[checksum(address)] = {
                "name": names.get(address, ""),
                "power": power.get(address, 0),
                "deposited": contract.read("deposited", address),
                "balance": contract.read("balance_of", address),
                "withdrawable": contract.read("withdrawable", address),
                "blocked": int(contract.read("reporter_of", address), 16) != 0,
            }
    state = "closed" if found.is_closed else "final" if found.is_final else "open"
    newest = max((one.settlement.number for one in kept), default=0)
    data = {
        "contract": session.address,
        "state": state,
        "closes_at": found.closes_at,
        "checkpoint": found.number,
        "local_checkpoint": newest,
        "round": found.round if found.number else None,
        "root": found.model_root.hex() if found.number else "",
        "pool": found.pool,
        "burned": found.burned,
        "accounts": accounts,
    }
    lines = [
        f"contract {session.address}: {state}, closing time {format_time(found.closes_at)}",
        f"anchored: checkpoint {found.number}, round {found.round}, root {data['root']}"
        if found.number
        else "anchored: nothing yet",
        *([f"not anchored yet: up to checkpoint {newest}"] if newest > found.number else []),
        f"reward pool: {session.units(found.pool)}",
        *(
            f"{address} {one['name'] or '-'}: power {one['power']}, deposited {one['deposited']:,},"
            f" balance {one['balance']:,}, withdrawable {one['withdrawable']:,}"
            + (", slashed for conflicting checkpoints" if one["blocked"] else "")
            for address, one in accounts.items()
        ),
    ]
    print_result(data, as_json=as_json, text="\n".join(lines))


@chain.command()
def anchor(
    run_file: RunFile = DEFAULT_RUN_FILE,
    rpc: Rpc = "",
    name: MemberName = "",
    keystore: Keystore = None,
    as_json: Json = False,
) -> None:
    """Anchor the newest stored checkpoint that a quorum signed.

    Running validators do this themselves. It is needed if the run ended during an RPC outage.

    Example: torchbft chain anchor run.toml
    """
    session, sent = _Session(run_file, name, rpc, keystore), []
    from torchbft.features.chain.contract.signatures import newest_certified

    contract, kept = session.contract, session.checkpoints()
    while True:  # a change of validators can need a step of its own
        found, power = contract.status(), contract.validators()
        best = newest_certified(session.deployment, kept, found.number, power, found.quorum)
        if best is None:
            break
        sent.append(session.transact(contract.prepare_anchor(*best)))
    newest = max((one.settlement.number for one in kept), default=0)
    data = {"checkpoint": found.number, "local_checkpoint": newest, "transactions": sent}
    text = f"checkpoint {found.number} is anchored" if found.number else "nothing is anchored"
    if newest > found.number:
        text += f"; checkpoint {newest} lacks a quorum of signatures here, so ask another validator"
    print_result(data, as_json=as_json, text=text)


@chain.command()
def slash(
    run_file: RunFile,
    other: Annotated[
        Path,
        typer.Argument(
            metavar="PEER_DIR",
            help="A directory with another member's anchors.state.",
            exists=True,
            file_okay=False,
        ),
    ],
    rpc: Rpc = "",
    name: MemberName = "",
    keystore: Keystore = None,
    as_json: Json = False,
) -> None:
    """Slash validators that signed two conflicting checkpoints.

    Compares the signatures stored here with those of another member. The reporter collects its
    share with torchbft chain withdraw.

    Example: torchbft chain slash run.toml ./copy-of-bob
    """
    session, sent = _Session(run_file, name, rpc, keystore), {}
    from torchbft.features.chain.contract.client import checksum
    from torchbft.features.chain.contract.signatures import find_conflicts

    contract = session.contract
    for offender, proof in find_conflicts(session.deployment, session.checkpoints(other)).items():
        if not int(contract.read("reporter_of", offender), 16):
            sent[checksum(offender)] = session.transact(contract.prepare("slash", *proof))
    text = f"slashed {', '.join(sent)}" if sent else "no new conflicting signatures were found"
    print_result({"slashed": sent}, as_json=as_json, text=text)


def check_anchors(run_dir: Path, verdict: Verdict, url: str) -> AnchorVerdict:
    """Compare a verified run with its contract, for ``torchbft verify --anchor``."""
    require_web3()
    from torchbft.features.chain.contract.client import Contract
    from torchbft.features.chain.contract.encoding import Deployment
    from torchbft.features.chain.verifier import verify_anchors

    contract = Contract(Deployment(load_run(run_dir / "run.toml")), url)
    with report_if_slow("reading the anchored checkpoints"):
        return verify_anchors(contract, verdict.settlements)


def _parse_address(text: str) -> str:
    from torchbft.features.chain.contract.client import checksum

    if re.fullmatch("0x[0-9a-fA-F]{40}", text) and text in (text.lower(), checksum(text.lower())):
        return str(checksum(text))
    what = f"must be 0x and 40 hex digits with a correct checksum, got {text[:50]!r}"
    raise ConfigError(what, where="--to", hint="copy the address again", code="invalid-address")
