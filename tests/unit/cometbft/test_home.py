"""CometBFT's genesis, configuration and home directory: deterministic, and closed to outsiders."""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
import tomllib
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from checks import raises
from comet_run import IDENTITY, NAMES, RUN, VOTING, comet_run
from torchbft.cometbft import genesis
from torchbft.cometbft.address_book import AddressBook
from torchbft.cometbft.config import SocketPaths, build_config, consensus_timeouts
from torchbft.cometbft.home import UNUSED_KEY, UNUSED_STATE, CometBftHome, make_private_directory
from torchbft.net.ports import bind_host
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Ledger, connection_key, parse_run
from torchbft.primitives.runspec import dump_run as dump
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.state import decode_genesis

SOCKETS = SocketPaths("/s/abci", "/s/signer", "/s/rpc")
ME = NAMES[0]
BOOK = AddressBook.from_run(RUN)


# Genesis


def test_every_member_writes_the_same_genesis() -> None:
    signed = RUN.signed(ME, IDENTITY[ME])
    again = parse_run("# written by hand\n" + dump(signed))
    assert genesis.genesis_bytes(again) == genesis.genesis_bytes(RUN)


def test_genesis_is_frozen() -> None:
    """A change needs a new run file version. The parts derived from the run ID are excluded."""
    document = genesis.genesis_document(RUN) | {"chain_id": "", "app_state": {}}
    digest = sha256("test/genesis", json.dumps(document, sort_keys=True).encode()).hex()
    assert digest == "26a99ae2be5e7a778f85bd5726844e54c62c6715b4a900258acfb3219c73fb00"


def test_genesis_names_the_run_and_its_validators() -> None:
    run = msgspec.structs.replace(
        RUN,
        members=(
            msgspec.structs.replace(RUN.members[0], power=3),
            msgspec.structs.replace(RUN.members[1], validator=False),
            *RUN.members[2:],
        ),
    )
    document = json.loads(genesis.genesis_bytes(run))
    assert document["chain_id"] == run.run_id.hex()[:40]
    powers = {v["name"]: v["power"] for v in document["validators"]}
    assert powers == {"peer-a": "30", "peer-c": "10", "peer-d": "10"}
    assert document["validators"][0]["address"] == genesis.validator_address(VOTING[ME].public)
    held = decode_genesis(bytes.fromhex(document["app_state"]["genesis"]))
    assert held == create_application(run).state.genesis


def test_a_genesis_that_differs_in_one_byte_is_rejected() -> None:
    good = genesis.genesis_bytes(RUN)
    genesis.check_genesis(good, RUN, "here")
    for at in range(0, len(good), 37):
        bad = good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :]
        with raises(ConfigError, "genesis-mismatch"):
            genesis.check_genesis(bad, RUN, "here")
    with pytest.raises(ConfigError):
        genesis.check_genesis(good + b"\n", RUN, "here")


def test_the_genesis_time_is_in_the_past() -> None:
    begins = datetime.fromisoformat(genesis.genesis_document(RUN)["genesis_time"])
    assert begins < datetime(2024, 1, 2, tzinfo=UTC)


def test_another_run_has_another_chain() -> None:
    other = comet_run(seed="23" * 32)
    assert genesis.chain_id(other) != genesis.chain_id(RUN)
    assert genesis.genesis_bytes(other) != genesis.genesis_bytes(RUN)


def test_dial_addresses_support_names_and_ipv6() -> None:
    member = BOOK.peers[1]
    assert member.dial_address == f"{member.ledger_id}@host-b:7701"
    v6 = dataclasses.replace(member, host="fe80::1", ledger_port=9)
    assert v6.dial_address == f"{member.ledger_id}@[fe80::1]:9"


# Configuration


def test_nothing_is_exposed_to_outsiders() -> None:
    """CometBFT's defaults allow 40 unknown peers, peer exchange, and RPC and metrics over TCP."""
    config = build_config(RUN, ME, SOCKETS, BOOK)
    p2p = config["p2p"]
    others = [member.ledger_id for member in RUN.members[1:]]
    assert p2p["unconditional_peer_ids"].split(",") == others
    assert {p.partition("@")[0] for p in p2p["persistent_peers"].split(",")} == set(others)
    assert (p2p["max_num_inbound_peers"], p2p["pex"], config["filter_peers"]) == (0, False, True)
    assert config["rpc"]["laddr"] == "unix:///s/rpc"
    assert config["priv_validator_laddr"] == "unix:///s/signer"
    assert config["proxy_app"] == "unix:///s/abci"
    assert not config["instrumentation"]["prometheus"]
    watched = build_config(RUN, ME, SOCKETS, BOOK, metrics_port=9090)["instrumentation"]
    assert watched == {"prometheus": True, "prometheus_listen_addr": "127.0.0.1:9090"}


def test_mempool_blocks_and_bandwidth_are_bounded() -> None:
    """CometBFT's defaults are a 1 GB mempool and 1 MB transactions."""
    config, block = (
        build_config(RUN, ME, SOCKETS, BOOK),
        genesis.genesis_document(RUN)["consensus_params"],
    )
    assert config["mempool"]["max_txs_bytes"] <= 16 << 20
    assert config["mempool"]["max_tx_bytes"] <= 64 << 10
    assert int(block["block"]["max_bytes"]) <= 1 << 20
    assert config["p2p"]["recv_rate"] <= 1 << 20


def test_a_built_in_application_can_be_selected() -> None:
    assert build_config(RUN, ME, SOCKETS, BOOK, proxy_app="kvstore")["proxy_app"] == "kvstore"


@pytest.mark.parametrize("wait", [0.01, 0.2, 1.0, 30.0])
@pytest.mark.parametrize("round_trip", [0.0, 0.1])
def test_the_proposal_wait_is_below_the_propose_timeout(wait: float, round_trip: float) -> None:
    run = comet_run(ledger=Ledger(kind="cometbft", proposal_wait=wait))
    propose, vote = consensus_timeouts(run, round_trip)
    assert wait < propose / 2
    assert propose >= 0.3 + 4 * round_trip
    assert vote == 0.1 + 2 * round_trip


def test_timeouts_are_written_as_go_durations() -> None:
    consensus = build_config(RUN, ME, SOCKETS, BOOK, round_trip=0.1)["consensus"]
    assert consensus["timeout_propose"] == consensus["timeout_propose_delta"] == "900ms"
    assert consensus["timeout_prevote"] == consensus["timeout_precommit"] == "300ms"
    assert consensus["timeout_commit"] == "0s"
    assert consensus["create_empty_blocks"] is False


@pytest.mark.parametrize(
    ("host", "bound"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("localhost", "127.0.0.1"),
        ("::1", "::1"),
        ("clinic.example.org", "0.0.0.0"),
        ("192.0.2.1", "0.0.0.0"),
        ("2001:db8::1", "::"),
    ],
)
def test_a_loopback_member_binds_only_loopback(host: str, bound: str) -> None:
    assert bind_host(host) == bound


def test_the_listen_address_follows_the_members_host() -> None:
    assert build_config(RUN, ME, SOCKETS, BOOK)["p2p"]["laddr"] == "tcp://0.0.0.0:7701"
    ipv6 = AddressBook((dataclasses.replace(BOOK.peers[0], host="2001:db8::1", ledger_port=9),))
    other = build_config(RUN, ME, SOCKETS, ipv6)["p2p"]
    assert other["laddr"] == "tcp://[::]:9"


# The home directory


def prepared(directory: Path) -> CometBftHome:
    home = CometBftHome(directory)
    home.prepare(RUN, connection_key(IDENTITY[ME]), build_config(RUN, ME, home.sockets(), BOOK))
    return home


def test_the_home_directory_is_complete_and_private(tmp_path: Path) -> None:
    assert CometBftHome(tmp_path / "home").is_fresh
    home = prepared(tmp_path / "home")
    assert not home.is_fresh
    assert tomllib.loads((home.config / "config.toml").read_text())["moniker"] == ME
    assert (home.config / "genesis.json").read_bytes() == genesis.genesis_bytes(RUN)
    open_ones = [path for path in home.folder.rglob("*") if path.stat().st_mode & 0o077]
    assert open_ones == []
    secret = (home.config / "node_key.json").read_bytes()
    assert IDENTITY[ME].seed().hex().encode() not in secret
    assert IDENTITY[ME].seed() not in secret


def test_preparing_again_keeps_the_genesis_and_rewrites_the_config(tmp_path: Path) -> None:
    home = prepared(tmp_path / "home")
    (home.config / "config.toml").write_text("pex = true")
    prepared(home.folder)
    assert "pex = false" in (home.config / "config.toml").read_text()


def test_the_home_of_another_run_is_rejected(tmp_path: Path) -> None:
    home = prepared(tmp_path / "home")
    other = comet_run(seed="23" * 32)
    with raises(ConfigError, "genesis-mismatch"):
        home.prepare(other, connection_key(IDENTITY[ME]), build_config(other, ME, SOCKETS, BOOK))


def test_the_unused_key_is_removed_when_the_data_is_lost(tmp_path: Path) -> None:
    """CometBFT generates a key that it never uses, and exits if its state file is missing."""
    home = prepared(tmp_path / "home")
    (home.config / UNUSED_KEY).write_text("{}")
    (home.data / UNUSED_STATE).write_text("{}")
    home.prepare(RUN, connection_key(IDENTITY[ME]), build_config(RUN, ME, SOCKETS, BOOK))
    assert (home.config / UNUSED_KEY).exists()
    shutil.rmtree(home.data)
    home.prepare(RUN, connection_key(IDENTITY[ME]), build_config(RUN, ME, SOCKETS, BOOK))
    assert not (home.config / UNUSED_KEY).exists()


def test_sockets_are_private_and_their_paths_fit(tmp_path: Path) -> None:
    near = CometBftHome(tmp_path / "h").sockets()
    far_home = CometBftHome(tmp_path / ("x" * 120))
    far = far_home.sockets()
    assert near.rpc.startswith(str(tmp_path))
    assert not far.rpc.startswith(str(tmp_path))
    assert far == far_home.sockets()
    for path in (near.application, far.application, far.signer, far.rpc):
        assert len(path) < 104
        assert Path(path).parent.stat().st_mode & 0o777 == 0o700
    far_home.remove_sockets()


@pytest.mark.parametrize("name", ["h", "x" * 120])
def test_no_socket_is_left_behind(tmp_path: Path, name: str) -> None:
    home = CometBftHome(tmp_path / name)
    sockets = home.sockets()
    directory = Path(sockets.rpc).parent
    for path in (sockets.application, sockets.signer, sockets.rpc):
        Path(path).touch()
    (directory / "mine").touch()
    home.remove_sockets()
    left = {path.name for path in directory.iterdir()}
    assert left == {"mine", Path(sockets.application).name}, "other files are kept"
    for path in list(directory.iterdir()):
        path.unlink()
    for _ in range(2):
        home.remove_sockets()
        assert not directory.exists()


def test_an_open_or_foreign_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "open").mkdir(mode=0o755)
    with raises(ConfigError, "directory-not-private"):
        make_private_directory(tmp_path / "open")
    (tmp_path / "link").symlink_to(tmp_path)
    with raises(ConfigError, "directory-not-owned"):
        make_private_directory(tmp_path / "link")
    (tmp_path / "mine").mkdir(mode=0o700)
    if os.getuid() == 0:
        os.chown(tmp_path / "mine", 12345, -1)
        with raises(ConfigError, "directory-not-owned"):
            make_private_directory(tmp_path / "mine")


def test_the_home_path_is_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert CometBftHome(Path("runs/peer")).folder == tmp_path / "runs" / "peer"
