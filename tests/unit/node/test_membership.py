"""A membership that changes under running nodes: rosters, keys, and what operators wish."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from membership import all_want, newcomer, returning, rotation
from node_swarm import LocalSwarm, run_swarm
from torchbft.node import admin as wish
from torchbft.node import membership as members
from torchbft.node.launch import PeerKeys, peer_name
from torchbft.primitives import telemetry as trace
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import Member, dump_run
from torchbft.protocols.round.changes import Remove
from torchbft.protocols.round.state import (
    GenesisConfig,
    RoundPhase,
    changed,
    genesis_state,
    next_round_members,
)
from torchbft.storage import fsync as durable
from torchbft.storage import keystore as entries
from torchbft.storage.fsync import storage_error
from torchbft.verify.run import verify

A, B, C, D, E = (PeerId(f"peer-{letter}") for letter in "abcde")


def state_of(swarm: LocalSwarm, name: PeerId) -> Any:
    return swarm.hosts[name]._machine.application.state


def has_begun(swarm: LocalSwarm) -> bool:
    """Whether the first round is behind all that were started."""
    return all(swarm.status(name).get("round", 0) >= 1 for name in swarm.tasks if name != E)


def seats(swarm: LocalSwarm, name: PeerId = A) -> list[str]:
    return [seat.name for seat in state_of(swarm, name).current.members]


def test_c15_over_real_connections(tmp_path: Path) -> None:
    """A key is rotated and a fifth member comes; the others only vote, and their files stay. The
    logs prove the run offline, from the first run file."""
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
        await swarm.until(lambda: seats(swarm) == [A, B, C, D, E])
        await swarm.finished(A, B, C, D, E)
        assert swarm.run.run_id == before
        assert len({swarm.root(name) for name in (A, B, C, D, E)}) == 1
        assert "admit peer-e" in swarm.notices(A)
        assert "joined by the members' votes: peer-e" in swarm.notices(A)
        assert "rotate peer-b to voting key" in swarm.notices(B)
        assert "is in force" in swarm.notices(B)
        last = max(number for number, ended in swarm.rounds(A).items() if ended.root)
        assert E in {author.author for author in state_of(swarm, A).round_of(last).accepted}
        for name in (A, B, C, D):
            assert entries.load_proposals(peers / name) == (), "put away once they are in force"
        assert state_of(swarm, A).member(B).voting != swarm.keys[B].voting.public

    swarm = LocalSwarm(peers, rounds=24)
    run_swarm(swarm, story)
    (tmp_path / "run.toml").write_text(dump_run(swarm.run))
    verdict = verify(tmp_path)
    assert verdict.problems == ()
    assert verdict.checked["signed roots"] == 24


def test_who_is_voted_out_is_let_go_of(tmp_path: Path) -> None:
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
        await swarm.until(lambda: D not in swarm.hosts[A]._network.roster)
        assert seats(swarm) == [A, B, C]
        await swarm.until(lambda: swarm.tasks[D].done())
        await swarm.finished(A, B, C)
        assert "left by the members' votes: peer-d" in swarm.notices(A)
        told = swarm.rounds(A)
        assert (told[0].members, told[0].f) == ((A, B, C, D), 1)
        assert (told[max(told)].members, told[max(told)].f) == ((A, B, C), 0)
        (ended,) = swarm.records(D, trace.RunEnded)
        assert (ended.status, "left the run" in ended.reason) == ("stopped", True)

    run_swarm(LocalSwarm(tmp_path, rounds=30), story)


def test_who_was_voted_out_comes_back_with_a_new_key(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: has_begun(swarm))
        all_want(swarm, Remove(D), who=(A, B, C))
        await swarm.until(lambda: swarm.tasks[D].done())
        all_want(swarm, returning(swarm, D), who=(A, B, C))
        swarm.keys[D] = PeerKeys.load(tmp_path / D)
        swarm.up(D)
        await swarm.until(lambda: seats(swarm) == [A, B, C, D])
        await swarm.finished()
        assert len({swarm.root(name) for name in swarm.names}) == 1
        last = max(number for number, ended in swarm.rounds(A).items() if ended.root)
        assert D in {author.author for author in state_of(swarm, A).round_of(last).accepted}

    run_swarm(LocalSwarm(tmp_path, rounds=40), story)


def test_an_old_key_is_erased_while_the_run_goes_on_and_its_owner_restarts_without_it(
    tmp_path: Path,
) -> None:
    folder = tmp_path / B

    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        old, first = swarm.keys[B].voting, folder / entries.VOTING_KEY
        await swarm.until(lambda: has_begun(swarm))
        assert old.seed().hex() in first.read_text()
        all_want(swarm, rotation(swarm, B), who=swarm.names)
        await swarm.until(lambda: entries.is_erased(first))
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
        assert f"voting key {old.public.hex()[:16]}… of before the rotation: erased" in (
            swarm.notices(B)
        )

    run_swarm(LocalSwarm(tmp_path, rounds=24), story)


def holds(path: Path, key: SigningKey) -> bool:
    data = path.read_bytes()
    return key.seed() in data or key.seed().hex().encode() in data


# --- parts ----------------------------------------------------------------------------------------


def test_wishes_are_files_that_may_be_garbage(tmp_path: Path) -> None:
    changes = (Remove("peer-c"), Remove("peer-b"))
    for change in changes:
        entries.save_proposal(tmp_path, change)
    (tmp_path / entries.PROPOSALS_DIR / "peer-x-0").write_bytes(b"\xff" * 9000)
    (tmp_path / entries.PROPOSALS_DIR / "peer-y-0").mkdir()
    assert set(entries.load_proposals(tmp_path)) == set(changes)
    assert entries.remove_proposal(tmp_path, changes[0])
    assert not entries.remove_proposal(tmp_path, changes[0])
    assert entries.load_proposals(tmp_path) == (changes[1],)


def test_keys_of_rotations_lie_beside_the_first_in_order(tmp_path: Path) -> None:
    first = PeerKeys.create(tmp_path).voting
    assert entries.load_keyring(first, tmp_path) is first
    made = [entries.create_rotated_key(tmp_path) for _ in range(10)]
    assert [key.public for key in entries.rotated_keys(tmp_path)] == [k.public for k in made]
    ring = entries.load_keyring(first, tmp_path)
    assert isinstance(ring, KeyRing)
    assert ring.publics == (first.public, *(key.public for key in made))
    assert all((path.stat().st_mode & 0o077) == 0 for path in tmp_path.glob("*.key"))


class Crash(BaseException):
    """The process ends here."""


@pytest.mark.parametrize("point", ["before", "overwritten", "drafted", "renamed"])
def test_a_crash_while_a_key_is_erased_leaves_it_whole_or_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    first, second = PeerKeys.create(tmp_path).voting, entries.create_rotated_key(tmp_path)
    path = tmp_path / entries.VOTING_KEY
    calls = {"before": (Path, "open"), "overwritten": (entries, "replace_file")}
    calls |= {"drafted": (os, "replace"), "renamed": (durable, "sync_directory")}

    def crash(*_: object, **__: object) -> None:
        raise Crash

    with monkeypatch.context() as patched:
        patched.setattr(*calls[point], crash)
        with pytest.raises(Crash):
            entries._erase(path, first.public)
    gone = point != "before"
    assert entries.is_erased(path) == gone
    assert holds(path, first) != gone
    assert PeerKeys.load(tmp_path).voting.public == (second if gone else first).public
    assert PeerKeys.create(tmp_path).voting.public == PeerKeys.load(tmp_path).voting.public
    entries.erase_key(tmp_path, first.public)
    assert entries.is_erased(path)
    ring = entries.load_keyring(first, tmp_path)
    assert isinstance(ring, KeyRing)
    assert ring.publics == (second.public,), "not even if its owner still has it in memory"


@pytest.mark.parametrize("written", [1, 32, 64])
@pytest.mark.parametrize("end", ["first", "last"])
def test_a_key_that_is_overwritten_in_part_is_no_key_any_more(
    tmp_path: Path, written: int, end: str
) -> None:
    PeerKeys.create(tmp_path)
    second = entries.create_rotated_key(tmp_path)
    path = tmp_path / entries.VOTING_KEY
    text, mark = path.read_bytes(), entries.ERASED[:1] * written
    path.write_bytes(mark + text[written:] if end == "first" else text[:-written] + mark)
    assert entries.is_erased(path)
    assert PeerKeys.load(tmp_path).voting.public == second.public


def test_erasing_takes_the_one_key_and_leaves_a_private_line(tmp_path: Path) -> None:
    PeerKeys.create(tmp_path)
    second, third = (entries.create_rotated_key(tmp_path) for _ in range(2))
    assert entries.erase_key(tmp_path, second.public)
    assert not entries.erase_key(tmp_path, second.public)
    assert [key.public for key in entries.rotated_keys(tmp_path)] == [third.public]
    left = tmp_path / "voting-2.key"
    assert left.read_bytes() == entries.ERASED + second.public.hex().encode() + b"\n"
    assert left.stat().st_mode & 0o777 == 0o600
    fourth = entries.create_rotated_key(tmp_path)
    assert [k.public for k in entries.rotated_keys(tmp_path)] == [third.public, fourth.public]
    assert not list(tmp_path.glob("*.tmp"))


def test_a_lost_key_is_no_erased_one(tmp_path: Path) -> None:
    """Only erasing makes a later key take the first one's place: a loss is told."""
    PeerKeys.create(tmp_path)
    entries.create_rotated_key(tmp_path)
    (tmp_path / entries.VOTING_KEY).unlink()
    with pytest.raises(ConfigError, match="cannot be read"):
        PeerKeys.load(tmp_path)


def test_a_key_that_cannot_be_erased_now_is_told_and_the_node_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    swarm = LocalSwarm(tmp_path)
    mine = members.MembershipService(swarm.run, A, tmp_path / A, lambda event: None, told.append)

    def full(*_: object) -> None:
        raise storage_error(OSError(28, "full"), tmp_path, "saving a file")

    monkeypatch.setattr(entries, "replace_file", full)
    mine.spent(swarm.keys[A].voting.public)
    assert "not erased: " in told[0]
    assert "the disk is full; free space" in told[0]
    mine.spent(bytes(32))
    assert len(told) == 1, "a key that is not in this folder"


def test_a_newcomer_is_known_by_its_own_entry_and_a_stranger_is_not(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    newcomer(swarm, E)
    folder = tmp_path / E
    assert peer_name(swarm.run, folder) == E
    swarm.keys[E].check(swarm.run, E, folder)
    with pytest.raises(ConfigError, match="not in the roster"):
        swarm.keys[E].check(swarm.run, E)
    with pytest.raises(ConfigError, match="is not the one"):
        swarm.keys[A].check(swarm.run, E, folder)
    other = tmp_path / "other"
    PeerKeys.create(other)
    with pytest.raises(ConfigError, match="no member of run"):
        peer_name(swarm.run, other)


def test_the_roster_keeps_who_still_signs_for_the_last_round(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    state = genesis_state(GenesisConfig.from_run(swarm.run))
    own: Member = swarm.run.member(A)
    assert set(members.contacts(state, own)) == {A, B, C, D}
    gone = tuple(changed(m, left=m.name == D) for m in state.members)
    after = changed(state, members=gone, previous=state.current)
    assert D in members.contacts(after, own)
    later = changed(after, previous=None)
    assert set(members.contacts(later, own)) == {A, B, C}
    assert A in members.contacts(changed(later, members=()), own), "oneself always"


def test_a_member_is_done_once_nothing_of_it_is_needed(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path)
    state = genesis_state(GenesisConfig.from_run(swarm.run))
    mine = members.MembershipService(
        swarm.run, D, tmp_path / D, lambda event: None, lambda text: None
    )
    assert not mine.left(state)
    gone = tuple(changed(m, left=m.name == D) for m in state.members)
    seats = next_round_members(gone)
    assert not mine.left(changed(state, members=gone)), "its last round goes on"
    current = changed(state.current, number=1, members=seats)
    due = changed(state.current, verdict="fixed")
    assert not mine.left(changed(state, members=gone, current=current, previous=due))
    signed = changed(due, root=bytes(32))
    begins = changed(state, members=gone, current=current, previous=signed, phase=RoundPhase.READY)
    assert not mine.left(begins), "the next block needs the votes of who was there"
    after = changed(begins, phase=RoundPhase.COMMIT)
    assert mine.left(after)
    assert not members.MembershipService(swarm.run, A, tmp_path / A, print, print).left(after)
    entries.create_rotated_key(tmp_path / D)
    assert not mine.left(after), "it has a key to come back with"


def test_the_signal_makes_a_node_look(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        swarm.up(A)
        await swarm.until(lambda: swarm.phase(A) != "")
        entries.save_proposal(tmp_path / A, Remove("nobody"))
        os.kill(os.getpid(), wish.ADMIN_SIGNAL)
        await swarm.until(lambda: "cannot be voted for now" in swarm.notices(A))
        assert "remove nobody: cannot be voted for now: nobody is no member" in swarm.notices(A)

    run_swarm(LocalSwarm(tmp_path), story)
