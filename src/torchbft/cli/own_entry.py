"""The part of ``torchbft members`` that changes this member's own entry: a move, or a successor."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import Path

from msgspec import structs
from msgspec.structs import replace

from torchbft.cli.output import print_result
from torchbft.net.ports import format_address
from torchbft.node.invitations.request import sign_request
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import parse_peer_id
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import MAX_PORT, Member, RunSpec, new_member
from torchbft.protocols.round.ledger.changes import Replace, describe_change
from torchbft.signing.member_entry import check_dialable
from torchbft.signing.member_files import find_member, to_toml, write_atomic
from torchbft.storage import keystore
from torchbft.storage.lock import is_in_use
from torchbft.storage.peer_keys import PeerKeys

_KEY_FIELDS = ("name", "identity", "voting", "voting_certificate", "ledger_id")


@dataclass(frozen=True)
class AddressOptions:
    """``--host``, ``--port`` and ``--ledger-port``. None keeps what the entry has."""

    host: str | None = None
    port: int | None = None
    ledger_port: int | None = None

    def applied_to(self, run: RunSpec, member: Member) -> Member:
        """Return the entry with this address. Raises ConfigError if others could not dial it."""
        if self == AddressOptions():
            return member
        if member.is_behind_nat:
            what, hint = f"{member.name} is behind NAT", "omit the address; it dials from anywhere"
            raise ConfigError(what, code="no-address", hint=hint)
        member = replace(member, **{k: v for k, v in asdict(self).items() if v is not None})
        check_dialable(member.host)
        ledger_port = member.ledger_address[1]
        if run.ledger.kind == "cometbft" and (ledger_port == member.port or ledger_port > MAX_PORT):
            what, hint = f"CometBFT cannot use port {ledger_port}", "choose a --ledger-port"
            raise ConfigError(what, code="ledger-port", hint=hint)
        return member


def move(run: RunSpec, run_file: Path, name: str, address: AddressOptions, as_json: bool) -> None:
    """Save a member's new address, which its node binds and announces when it next starts."""
    me, directory = find_member(run_file, name)
    if not directory.is_dir():
        what = f"the keys of {me} are not here, and only a member itself can change its address"
        hint = f"run this where peers/{me} is; if that is lost, use replace instead of move"
        raise ConfigError(what, code="no-keys", where=str(directory), hint=hint)
    if address == AddressOptions():
        what, hint = "move needs a new address", "pass --host, --port or --ledger-port"
        raise ConfigError(what, code="host-required", hint=hint)
    PeerKeys.load(directory).check(run, me, directory)
    member = address.applied_to(run, keystore.member_entry(run, directory, me))
    _save_entry(run, directory, member)
    is_running = is_in_use(directory)
    restart = "stop this member with torchbft leave, and start it again"
    print_status(
        f"next: {restart if is_running else 'start this member'}; its node announces the move"
    )
    ports = {"port": member.port, "ledger_port": member.ledger_address[1]}
    data = {"name": me, "host": member.host, **ports, "node": is_running}
    text = f"{me} moves to {format_address(member.host, member.port)}"
    print_result(data, as_json=as_json, text=text)


def create_successor(
    run: RunSpec, run_file: Path, name: str, address: AddressOptions, as_json: bool
) -> None:
    """Create new keys for a member of the run file, and the request that the others vote on."""
    directory = run_file.parent / "peers" / parse_peer_id(name)
    run_name = shell_path(run_file.name)
    if used := sorted(path.name for path in directory.parent.glob("*/")):
        raise ConfigError(
            f"a successor needs a directory of its own, but this one has peers/{used[0]}",
            code="directory-in-use",
            hint=f"copy {run_name} to an empty directory, and run this there; to vote for a"
            f" successor, pass its {name}.request.toml",
        )
    if all(member.name != name for member in run.members):
        raise ConfigError(
            f"{name!r} is not in the run file",
            code="unknown-member",
            hint=f"for a member that was admitted later, run torchbft init --name {name} and"
            " torchbft request, and let the others vote on that request with replace",
        )
    old = address.applied_to(run, run.member(name))
    kept = {key: value for key, value in structs.asdict(old).items() if key not in _KEY_FIELDS}
    kept["power"] = 1  # as in every request; the ledger keeps the real one
    keys = PeerKeys.create(directory)
    member = new_member(name, keys.identity, keys.voting, **kept)
    _save_entry(run, directory, member)
    request = sign_request(run, member, keys.identity)
    path = run_file.parent / f"{name}.request.toml"
    write_atomic(path, to_toml(request))
    change = describe_change(Replace(request.to_change(run, str(path))))
    print_status(
        f"wrote {path}, the request to {change}\n"
        "anyone can write such a request, so confirm that identity with the others directly\n"
        f"next: each of them runs torchbft members {run_name} replace {path.name}; once that has"
        " passed, start this member as usual"
    )
    data = {"name": name, "change": change, "request": str(path), "member": member}
    print_result(data, as_json=as_json, text=str(path))


def _save_entry(run: RunSpec, directory: Path, member: Member) -> None:
    keystore.save_changed_entry(run, directory, member)
    write_atomic(directory / "member.toml", to_toml(replace(member, power=1)))  # for requests
