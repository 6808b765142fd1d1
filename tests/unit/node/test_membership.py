"""Membership changes with running nodes: rosters, key rotation and proposals."""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from checks import raises
from membership import (
    all_want,
    move_and_replace,
    newcomer,
    replace_the_founder,
    returning,
    rotation,
    successor,
)
from node_swarm import LocalSwarm, run_swarm
from torchbft.node import admin
from torchbft.node.membership import MembershipService, contacts, is_voted_out
from torchbft.primitives import telemetry
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Member, dump_run, new_member
from torchbft.protocols.peer import EraseKey
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.membership.succession import next_members
from torchbft.protocols.round.ledger.state import (
    GenesisConfig,
    RoundPhase,
    genesis_state,
    next_round_members,
)
from torchbft.storage import keystore
from torchbft.storage.fsync import storage_error
from torchbft.storage.peer_keys import PeerKeys, peer_name
from torchbft.verify.run import verify

A, B, C, D, E = (PeerId(f"peer-{letter}") for letter in "abcde")


def state_of(swarm: LocalSwarm, name: PeerId) -> Any:
    return swarm.hosts[name]._machine.application.state


def has_begun(swarm: LocalSwarm) -> bool:
    """Return whether all initial members are past the first round."""
    return all(swarm.status(name).get("round", 0) >= 1 for name in swarm.tasks if name != E)


def roster(swarm: LocalSwarm, name: PeerId = A) -> list[str]:
    return [member.name for member in state_of(swarm, name).current.members]


@pytest.mark.slow
def test_a_rotation_and_an_admission_take_effect_and_verify_offline(tmp_path: Path) -> None:
    """The run file does not change, and the logs still verify against it."""
    peers = tmp_path / "peers"
    peers.mkdir()

    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, C, D):
            swarm.up(name)
        admit = newcomer(swarm, E)
        swarm.up(E)
        await swarm.until(lambda: has_begun(swarm))
        before = swarm.run.run_id
        all_want(swarm, rotation(swarm, B), admit, who=(A, B, C, D))
        await swarm.until(lambda: roster(swarm) == [A, B, C, D, E])
        await swarm.finished(A, B, C, D, E)
        assert swarm.run.run_id == before
        assert len({swarm.root(name) for name in (A, B, C, D, E)}) == 1
        assert "admit peer-e" in swarm.notices(A)
        assert "admitted by vote: peer-e" in swarm.notices(A)
        assert "rotate peer-b to voting key" in swarm.notices(B)
        assert "is in force" in swarm.notices(B)
        last = max(number for number, ended in swarm.rounds(A).items() if ended.root)
        assert E in {author.author for author in state_of(swarm, A).round_of(last).accepted}
        assert [swarm.rounds(A)[number].threshold.validators for number in (0, last)] == [4, 5]
        assert swarm.status(A)["validators"] == [A, B, C, D, E]
        for name in (A, B, C, D):
            assert keystore.load_proposals(peers / name) == (), "deleted once they are in force"
        assert state_of(swarm, A).member(B).voting != swarm.keys[B].voting.public

    swarm = LocalSwarm(peers, rounds=24)
    run_swarm(swarm, story)
    (tmp_path / "run.toml").write_text(dump_run(swarm.run))
    verdict = verify(tmp_path)
    assert verdict.problems == ()
    assert verdict.checked["signed roots"] == 24


@pytest.mark.slow
def test_a_removed_member_is_disconnected_and_exits(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: has_begun(swarm))
        all_want(swarm, Remove(D), who=(A, B))
        few = "remove peer-d: 2 of 3 needed votes; missing: peer-c, peer-d"
        await swarm.until(lambda: few in swarm.notices(C))
        (count,) = swarm.status(C)["votes"]
        assert (count["votes"], count["needed"], count["missing"]) == (2, 3, [C, D])
        all_want(swarm, Remove(D), who=(C,))
        await swarm.until(lambda: D not in swarm.hosts[A]._node.control.endpoint.roster)
        assert roster(swarm) == [A, B, C]
        await swarm.until(lambda: swarm.tasks[D].done())
        await swarm.finished(A, B, C)
        assert "removed by vote: peer-d" in swarm.notices(A)
        recorded = swarm.rounds(A)
        assert (recorded[0].members, recorded[0].f) == ((A, B, C, D), 1)
        assert (recorded[max(recorded)].members, recorded[max(recorded)].f) == ((A, B, C), 0)
        rosters = swarm.records(A, telemetry.RosterChanged)
        assert [[m.name for m in one.members] for one in rosters] == [[A, B, C, D], [A, B, C]]
        (ended,) = swarm.records(D, telemetry.RunEnded)
        assert (ended.status, ended.reason) == ("stopped", telemetry.VOTED_OUT)

    run_swarm(LocalSwarm(tmp_path, rounds=30), story)


@pytest.mark.slow
def test_a_removed_member_is_readmitted_with_a_new_key(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: has_begun(swarm))
        all_want(swarm, Remove(D), who=(A, B, C))
        await swarm.until(lambda: swarm.tasks[D].done())
        all_want(swarm, returning(swarm, D), who=(A, B, C))
        swarm.keys[D] = PeerKeys.load(tmp_path / D)
        swarm.up(D)
        await swarm.until(lambda: roster(swarm) == [A, B, C, D])
        await swarm.finished()
        assert len({swarm.root(name) for name in swarm.names}) == 1
        last = max(number for number, ended in swarm.rounds(A).items() if ended.root)
        assert D in {author.author for author in state_of(swarm, A).round_of(last).accepted}

    run_swarm(LocalSwarm(tmp_path, rounds=40), story)


@pytest.mark.slow
def test_a_rotated_key_is_erased_and_its_owner_restarts_without_it(
    tmp_path: Path,
) -> None:
    folder = tmp_path / B

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        old, first = swarm.keys[B].voting, folder / keystore.VOTING_KEY
        await swarm.until(lambda: has_begun(swarm))
        assert old.seed().hex() in first.read_text()
        all_want(swarm, rotation(swarm, B), who=swarm.names)
        await swarm.until(lambda: keystore.is_erased(first))
        assert state_of(swarm, B).member(B).voting != old.public
        await swarm.down(B)
        assert [path for path in folder.rglob("*") if path.is_file() and holds(path, old)] == []
        swarm.keys[B] = PeerKeys.load(folder)
        swarm.keys[B].check(swarm.run, B, folder)
        swarm.up(B)
        await swarm.finished()
        assert len({swarm.root(name) for name in swarm.names}) == 1
        last = max(number for number, ended in swarm.rounds(A).items() if ended.root)
        assert B in {author.author for author in state_of(swarm, A).round_of(last).accepted}
        assert f"old voting key {old.public.hex()[:16]}…: erased" in (swarm.notices(B))

    run_swarm(LocalSwarm(tmp_path, rounds=24), story)


def holds(path: Path, key: SigningKey) -> bool:
    data = path.read_bytes()
    return key.seed() in data or key.seed().hex().encode() in data


def test_a_failure_to_erase_a_key_is_logged_and_not_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded: list[str] = []
    swarm = LocalSwarm(tmp_path)
    node: Any = SimpleNamespace(
        run=swarm.run, folder=tmp_path / A, notice=lambda text, level=0: recorded.append(text)
    )
    service = MembershipService(node, swarm.run.member(A))

    def full(*_: object) -> None:
        raise storage_error(OSError(28, "full"), tmp_path, "saving a file")

    monkeypatch.setattr(keystore, "replace_file", full)
    service.erase_key(EraseKey(swarm.keys[A].voting.public))
    assert "not erased: " in recorded[0]
    assert "the disk is full" in recorded[0]
    service.erase_key(EraseKey(bytes(32)))
    assert len(recorded) == 1, "a key that is not in this directory is ignored"


def test_a_new_member_is_identified_by_its_own_entry(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    newcomer(swarm, E)
    folder = tmp_path / E
    assert peer_name(swarm.run, folder) == E
    swarm.keys[E].check(swarm.run, E, folder)
    with raises(ConfigError, "unknown-member"):
        swarm.keys[E].check(swarm.run, E)
    with raises(ConfigError, "key-not-in-roster"):
        swarm.keys[A].check(swarm.run, E, folder)
    other = tmp_path / "other"
    PeerKeys.create(other)
    with raises(ConfigError, "key-not-in-roster"):
        peer_name(swarm.run, other)


def test_the_roster_keeps_a_removed_member_until_its_last_round_is_over(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    state = genesis_state(GenesisConfig.from_run(swarm.run))
    own: Member = swarm.run.member(A)
    assert set(contacts(state, own)) == {A, B, C, D}
    gone = tuple(replace(m, left=m.name == D) for m in state.members)
    after = replace(state, members=gone, previous=state.current)
    assert D in contacts(after, own)
    later = replace(after, previous=None)
    assert set(contacts(later, own)) == {A, B, C}
    assert A in contacts(replace(later, members=()), own), "a node is always in its own roster"


def test_a_removed_member_leaves_only_when_it_is_no_longer_needed(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    state = genesis_state(GenesisConfig.from_run(swarm.run))
    is_out = partial(is_voted_out, own=swarm.run.member(D), folder=tmp_path / D)
    assert not is_out(state)
    gone = tuple(replace(m, left=m.name == D) for m in state.members)
    roster = next_round_members(gone)
    assert not is_out(replace(state, members=gone)), "its last round is still open"
    current = replace(state.current, number=1, members=roster)
    due = replace(state.current, verdict="fixed")
    assert not is_out(replace(state, members=gone, current=current, previous=due))
    signed = replace(due, root=bytes(32))
    begins = replace(state, members=gone, current=current, previous=signed, phase=RoundPhase.READY)
    assert not is_out(begins), "the old validators must finalize the next block"
    after = replace(begins, phase=RoundPhase.COMMIT)
    assert is_out(after)
    assert not is_voted_out(after, swarm.run.member(A), tmp_path / A)
    keystore.create_rotated_key(tmp_path / D)
    assert not is_out(after), "a new key means that it is being readmitted"


def test_the_admin_signal_reloads_the_proposals(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.until(lambda: swarm.phase(A) != "")
        keystore.save_proposal(tmp_path / A, Remove("nobody"))
        os.kill(os.getpid(), admin.ADMIN_SIGNAL)
        await swarm.until(lambda: "cannot be voted for now" in swarm.notices(A))
        assert "remove nobody: cannot be voted for now: nobody" in swarm.notices(A)

    run_swarm(LocalSwarm(tmp_path), story)


@pytest.mark.slow
def test_a_newcomer_joins_through_a_contact_after_all_founders_have_left(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path, count=1, rounds=5000)
    run_swarm(swarm, replace_the_founder)
    assert A not in swarm.hosts[C]._node.control.endpoint.roster


def test_a_contact_cannot_replace_a_member_or_share_its_key(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    state, own = genesis_state(GenesisConfig.from_run(swarm.run)), swarm.run.member(A)
    stranger = new_member("stranger", SigningKey.generate(), SigningKey.generate(), port=9)
    for contact in (
        stranger,
        replace(stranger, name=B),
        replace(stranger, name="twin"),
        replace(swarm.run.member(B), name="alias"),
    ):
        keystore.save_contact(tmp_path / A, contact)
    (tmp_path / A / keystore.CONTACTS_DIR / "broken.toml").write_bytes(b"\xff")
    known, extended = (
        contacts(state, own),
        contacts(state, own, keystore.load_contacts(tmp_path / A)),
    )
    assert extended.pop(PeerId("stranger")).port == 9
    assert extended == known


@pytest.mark.slow
def test_a_newcomer_is_accused_of_absence_only_after_it_has_joined(tmp_path: Path) -> None:
    def absences(swarm: LocalSwarm) -> dict[int, str]:
        rounds = swarm.rounds(A).items()
        return {n: x.reason for n, ended in rounds for x in ended.refusals if x.peer == E}

    def accused(swarm: LocalSwarm) -> set[int]:
        return {r.round for r in swarm.records(A, telemetry.Accused) if r.peer == E}

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: has_begun(swarm))
        all_want(swarm, newcomer(swarm, E), who=swarm.names)
        await swarm.until(lambda: bool(absences(swarm)))
        assert set(absences(swarm).values()) == {"not-joined-yet"}
        assert accused(swarm) == set()
        swarm.up(E)
        await swarm.until(lambda: any(E in ended.accepted for ended in swarm.rounds(A).values()))
        await swarm.down(E)
        await swarm.until(lambda: "no-commitment" in absences(swarm).values())
        assert accused(swarm) & {n for n, why in absences(swarm).items() if why == "no-commitment"}

    run_swarm(LocalSwarm(tmp_path, rounds=5000), story)


def test_a_replaced_key_loses_its_connections_while_its_node_still_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("torchbft.node.driver.is_voted_out", lambda *_: False)  # it stays
    swarm = LocalSwarm(tmp_path, rounds=10_000)

    async def scenario(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: has_begun(swarm))
        control = swarm.hosts[A]._node.control
        await swarm.until(lambda: D in control.connected())
        elsewhere = LocalSwarm(tmp_path / "elsewhere", count=1)
        elsewhere.run = swarm.run
        all_want(swarm, successor(elsewhere, D), who=(A, B, C))
        await swarm.until(lambda: f"replaced by vote: {D}" in swarm.notices(A))
        await swarm.until(lambda: D not in control.connected())

    run_swarm(swarm, scenario)


def test_a_replaced_member_is_voted_out_but_its_successor_is_not(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    old, state = swarm.run.member(D), genesis_state(GenesisConfig.from_run(swarm.run))
    shutil.rmtree(tmp_path / D)
    change = successor(swarm, D)
    roster, *_ = next_members(replace(state, passed=(change,)))
    after = replace(state, members=roster.members, retired=roster.retired)
    assert [is_voted_out(x, old, tmp_path / D) for x in (state, after)] == [False, True]
    assert not any(is_voted_out(x, swarm.entries[D], tmp_path / D) for x in (state, after))


@pytest.mark.slow
def test_one_member_moves_and_a_lost_one_is_replaced(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path / "peers", rounds=10_000)
    (tmp_path / "run.toml").write_text(dump_run(swarm.run))
    run_swarm(swarm, move_and_replace)
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    for name in (A, B, C):
        shutil.rmtree(tmp_path / "peers" / name)
    assert verify(tmp_path).ok, "the successor owes none of its predecessor's payloads"
    shutil.rmtree(tmp_path / "peers" / D / "payloads")
    assert not verify(tmp_path).ok, "but it owes its own"
