"""``torchbft members``: the proposals that it stores for the node, and what it rejects."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from torchbft.node import admin
from torchbft.primitives.runspec import dump_run, load_run
from torchbft.protocols.round.ledger.changes import Admit, Remove, Rotate, is_certified
from torchbft.storage import keystore
from torchbft.storage.peer_keys import PeerKeys

Make = Callable[[int], list[Path]]


@pytest.fixture
def run_files(members: Make) -> list[Path]:
    return members(3)


def directory(run_file: Path, name: str) -> Path:
    return run_file.parent / "peers" / name


def newcomer_request(
    torchbft: Callable, run_file: Path, tmp_path: Path, host: str = "127.0.0.1"
) -> Path:
    """Create a member that is not in the run file, and return its request."""
    home = tmp_path / "new"
    home.mkdir()
    mine = home / "run.toml"
    mine.write_text(run_file.read_text())
    assert torchbft("init", mine, "--name", "clinic-e", "--port", 7799).code == 0
    entry = home / "peers" / "clinic-e" / "member.toml"  # init would reject an invalid host
    entry.write_text(entry.read_text().replace('"127.0.0.1"', json.dumps(host)))
    assert torchbft("request", mine, "--name", "clinic-e").code == 0
    return home / "clinic-e.request.toml"


def test_a_contact_is_stored_only_if_its_request_is_authentic(
    torchbft: Callable, run_files: list[Path], tmp_path: Path
) -> None:
    run_file, own = run_files[0], directory(run_files[0], "lab-0")
    request = newcomer_request(torchbft, run_file, tmp_path)
    forged = tmp_path / "forged.toml"
    forged.write_text(request.read_text().replace("port = 7799", "port = 7798"))
    torchbft("request", run_file, "--contact", forged).assert_error("bad-request-signature")
    assert keystore.load_contacts(own) == ()
    assert torchbft("request", run_file, "--contact", request).code == 0
    assert [(m.name, m.port) for m in keystore.load_contacts(own)] == [("clinic-e", 7799)]


def test_a_vote_to_admit_is_stored_and_can_be_withdrawn(
    torchbft: Callable, run_files: list[Path], tmp_path: Path
) -> None:
    run_file = run_files[0]
    before = run_file.read_bytes()
    request = newcomer_request(torchbft, run_file, tmp_path)
    ran = torchbft("members", run_file, "admit", request, "--json")
    assert (ran.code, ran.data["node"], ran.data["withdrawn"]) == (0, False, False)
    (change,) = keystore.load_proposals(directory(run_file, "lab-0"))
    assert isinstance(change, Admit)
    assert (change.name, change.port) == ("clinic-e", 7799)
    assert is_certified(load_run(run_file).run_id, change.identity, change)
    assert run_file.read_bytes() == before
    assert "not running" in ran.err
    again = torchbft("members", run_file, "admit", request, "--withdraw", "--json")
    assert again.data["withdrawn"]
    assert keystore.load_proposals(directory(run_file, "lab-0")) == ()
    assert not torchbft("members", run_file, "admit", request, "--withdraw", "--json").data[
        "withdrawn"
    ]


def test_a_modified_or_unreadable_request_is_rejected(
    torchbft: Callable, run_files: list[Path], tmp_path: Path
) -> None:
    request = newcomer_request(torchbft, run_files[0], tmp_path)
    for content, code in (
        (request.read_bytes().replace(b"port = 7799", b"port = 7800"), "bad-request-signature"),
        (b"nonsense = 1", "invalid-request"),
        (b"\xff" * 9, "unreadable-file"),
        (b"#" * (1 << 17), "file-too-large"),
    ):
        request.write_bytes(content)
        torchbft("members", run_files[0], "admit", request).assert_error(code, request)
    missing = tmp_path / "nothing"
    torchbft("members", run_files[0], "admit", missing).assert_error("unreadable-file", missing)
    assert keystore.load_proposals(directory(run_files[0], "lab-0")) == ()


@pytest.mark.parametrize("host", ["a\x1b[2J", "a b", "a\nb", "x" * 64, "a..b", "a." * 127])
def test_a_request_with_an_invalid_host_is_rejected_without_echoing_it(
    torchbft: Callable, run_files: list[Path], tmp_path: Path, host: str
) -> None:
    request = newcomer_request(torchbft, run_files[0], tmp_path, host)
    ran = torchbft("members", run_files[0], "admit", request)
    ran.assert_error("invalid-request")
    assert host not in ran.err
    assert keystore.load_proposals(directory(run_files[0], "lab-0")) == ()


def test_a_request_from_an_older_run_file_is_rejected(
    torchbft: Callable, run_files: list[Path], tmp_path: Path
) -> None:
    """Its certificate is for the old run id. Before the run starts, ``admit`` still accepts it."""
    run = load_run(run_files[0])
    early = tmp_path / "early.toml"
    early.write_text(dump_run(replace(run, training=replace(run.training, rounds=41))))
    request = newcomer_request(torchbft, early, tmp_path)
    ran = torchbft("members", run_files[0], "admit", request)
    ran.assert_error("stale-request", "clinic-e")
    assert keystore.load_proposals(directory(run_files[0], "lab-0")) == ()
    assert torchbft("admit", run_files[0], request).code == 0


def test_cometbft_requires_a_ledger_id_from_a_new_member(
    torchbft: Callable, run_files: list[Path], tmp_path: Path
) -> None:
    run = load_run(run_files[0])
    members = tuple(replace(m, ledger_port=1000 + n) for n, m in enumerate(run.members))
    on_cometbft = replace(run, members=members, ledger=replace(run.ledger, kind="cometbft"))
    for run_file in run_files:
        run_file.write_text(dump_run(on_cometbft))
    request = newcomer_request(torchbft, run_files[0], tmp_path)
    assert torchbft("members", run_files[0], "admit", request).code == 0
    (change,) = keystore.load_proposals(directory(run_files[0], "lab-0"))
    assert isinstance(change, Admit)
    assert len(change.ledger_id) == 40
    assert torchbft("members", run_files[1], "rotate", "lab-1").code == 0
    assert torchbft("members", run_files[0], "remove", "lab-2").code == 0
    file = request.parent / "peers" / "clinic-e" / "member.toml"
    file.write_text(file.read_text().replace(change.ledger_id, ""))
    mine = request.parent / "run.toml"
    assert torchbft("request", mine, "--name", "clinic-e", "--out", request).code == 0
    ran = torchbft("members", run_files[0], "admit", request)
    ran.assert_error("ledger-id", "clinic-e")


def test_a_removed_member_can_request_admission_with_a_new_key(
    torchbft: Callable, run_files: list[Path]
) -> None:
    mine, other = run_files[1], run_files[0]
    request = mine.parent / "again.toml"
    assert torchbft("request", mine, "--new-key", "--out", request).code == 0
    assert torchbft("members", other, "admit", request).code == 0
    (change,) = keystore.load_proposals(directory(other, "lab-0"))
    (key,) = keystore.rotated_keys(directory(mine, "lab-1"))
    assert isinstance(change, Admit)
    assert change.voting == key.public
    assert key.public.hex() != load_run(mine).member("lab-1").voting
    PeerKeys.load(directory(mine, "lab-1")).check(load_run(mine), "lab-1", directory(mine, "lab-1"))


def test_a_member_is_voted_out_by_name(torchbft: Callable, run_files: list[Path]) -> None:
    assert torchbft("members", run_files[0], "remove", "lab-2").out == "voted for: remove lab-2\n"
    assert keystore.load_proposals(directory(run_files[0], "lab-0")) == (Remove("lab-2"),)
    torchbft("members", run_files[0], "remove", "No Name").assert_error(
        "invalid-peer-name", "No Name"
    )


def test_the_number_of_needed_votes_is_printed(torchbft: Callable, run_files: list[Path]) -> None:
    ran = torchbft("members", run_files[0], "remove", "lab-2", "--json")
    assert ran.data["needed"] == 3, "from the run file"
    assert "3 votes are needed" in ran.err
    (directory(run_files[0], "lab-0") / "status.json").write_text('{"quorum": 4}')
    ran = torchbft("members", run_files[0], "remove", "lab-2", "--json")
    assert ran.data["needed"] == 4, "from the node's status"


def test_rotating_ones_own_key_writes_a_file_for_the_others(
    torchbft: Callable, run_files: list[Path]
) -> None:
    mine, other = run_files[1], run_files[0]
    assert torchbft("members", mine, "rotate", "lab-1").code == 0
    file = mine.parent / "lab-1.key.toml"
    (key,) = keystore.rotated_keys(directory(mine, "lab-1"))
    assert key.seed().hex() not in file.read_text()
    assert torchbft("members", other, "rotate", file).code == 0
    (proposal,) = keystore.load_proposals(directory(mine, "lab-1"))
    assert keystore.load_proposals(directory(other, "lab-0")) == (proposal,)
    assert isinstance(proposal, Rotate)
    member = load_run(mine).member("lab-1")
    assert is_certified(load_run(mine).run_id, bytes.fromhex(member.identity), proposal)
    assert proposal.voting == key.public
    # Repeating the command before the change has passed reuses the key.
    assert torchbft("members", mine, "rotate", "lab-1").code == 0
    assert len(keystore.rotated_keys(directory(mine, "lab-1"))) == 1


def test_a_foreign_or_malformed_key_file_is_rejected(
    torchbft: Callable, run_files: list[Path]
) -> None:
    assert torchbft("members", run_files[1], "rotate", "lab-1").code == 0
    file = run_files[1].parent / "lab-1.key.toml"
    text = file.read_text()
    run_id = load_run(run_files[1]).run_id.hex()
    file.write_text(text.replace(run_id, run_id[::-1]))
    torchbft("members", run_files[0], "rotate", file).assert_error("wrong-run", file)
    file.write_text(text.replace("voting", "Voting"))
    torchbft("members", run_files[0], "rotate", file).assert_error("invalid-rotation-file", file)


def test_a_running_node_is_signalled(
    torchbft: Callable, run_files: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[tuple[int, int]] = []
    monkeypatch.setattr("torchbft.storage.lock.visible_holder", lambda directory: 4711)
    monkeypatch.setattr("os.kill", lambda *given: sent.append(given))
    ran = torchbft("members", run_files[0], "remove", "lab-2", "--json")
    assert ran.data["node"]
    assert sent == [(4711, admin.ADMIN_SIGNAL)]
