"""``torchbft members move`` and ``replace``, and the hosts that no command accepts."""

import shutil

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import dump_run, load_run
from torchbft.protocols.round.ledger.changes import Replace
from torchbft.storage import keystore
from torchbft.storage.peer_keys import PeerKeys, peer_name


@pytest.fixture
def run_file(members):
    return members(3)[0]


@pytest.fixture
def new_machine(run_file, tmp_path):
    (tmp_path / "new").mkdir()
    return shutil.copy(run_file, tmp_path / "new")


def test_a_move_overrides_the_entry_of_one_run_only(torchbft, run_file):
    run, own = load_run(run_file), run_file.parent / "peers" / "lab-0"
    result = torchbft("members", run_file, "move", "lab-0", "--host", "new.example.org", "--json")
    assert (result.code, result.data["port"]) == (0, run.member("lab-0").port)
    assert torchbft("init", run_file, "--name", "lab-0").code == 0  # which rewrites member.toml
    assert keystore.member_entry(run, own, "lab-0").host == "new.example.org"
    assert keystore.member_entry(replace(run, name="next"), own, "lab-0").host == "127.0.0.1"
    assert load_run(run_file) == run


def test_a_successor_gets_new_keys_that_the_others_vote_for(torchbft, run_file, new_machine):
    run, own = load_run(run_file), run_file.parents[1] / "new" / "peers" / "lab-2"
    made = torchbft("members", new_machine, "replace", "lab-2", "--port", 7790, "--json").data
    keys = PeerKeys.load(own)
    keys.check(run, peer_name(run, own), own)
    voted = torchbft("members", run_file, "replace", made["request"], "--json").data
    (change,) = keystore.load_proposals(run_file.parent / "peers" / "lab-0")
    assert isinstance(change, Replace)
    assert (change.successor.identity, change.successor.port) == (keys.identity.public, 7790)
    assert voted["change"] == made["change"]
    withdrawn = torchbft("members", run_file, "replace", made["request"], "--withdraw", "--json")
    assert withdrawn.data["withdrawn"]


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("move lab-1 --port 7790", "no-keys"),
        ("move lab-0", "host-required"),
        ("move lab-0 --host a/b", "invalid-host"),
        ("move lab-0 --host 0.0.0.0", "wildcard-host"),
        ("move lab-0 --port 7790 --withdraw", "conflicting-options"),
        ("remove lab-1 --port 7790", "conflicting-options"),
        ("replace lab-1", "directory-in-use"),
    ],
)
def test_a_mistake_writes_nothing(torchbft, run_file, words, code):
    before = set(run_file.parent.rglob("*"))
    torchbft("members", run_file, *words.split()).assert_error(code)
    assert set(run_file.parent.rglob("*")) == before


def test_a_successor_needs_a_known_name_and_an_address(torchbft, new_machine):
    torchbft("members", new_machine, "replace", "lab-9").assert_error("unknown-member")
    torchbft("members", new_machine, "replace", "lab-2", "--host", "::").assert_error(
        "wildcard-host"
    )


@pytest.mark.parametrize(
    ("fields", "action", "code"),
    [
        ({"version": 3}, "move", "needs-version-4"),
        ({"stake": Stake()}, "replace", "not-replaceable"),
    ],
)
def test_a_run_whose_ledger_would_reject_it_says_so(torchbft, run_file, fields, action, code):
    run = load_run(run_file)
    training = replace(run.training, short_rounds=UNSET)
    run = replace(run, screening=UNSET, training=training, **fields)
    run_file.write_text(dump_run(run))
    torchbft("members", run_file, action, "lab-0", "--port", 7790).assert_error(code)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "[::]", "0", "0:0:0:0:0:0:0:0", "*"])
def test_init_rejects_a_wildcard_host(torchbft, tmp_path, host):
    result = torchbft("init", tmp_path / "run.toml", "--name", "a", "--private", "--host", host)
    result.assert_error("wildcard-host", host, "--listen")
    assert list(tmp_path.iterdir()) == []


def test_a_stored_wildcard_host_still_loads(run_file):
    run_file.write_text(run_file.read_text().replace("127.0.0.1", "0.0.0.0"))
    assert load_run(run_file).members[0].host == "0.0.0.0"
