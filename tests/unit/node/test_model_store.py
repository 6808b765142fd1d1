"""The model store: start states, restarts, rollback, payload validation and aggregation."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import pytest
import torch

from checks import raises
from torchbft.node.replay_log import RoundInputs
from torchbft.primitives.errors import HaltError, MisuseError, StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.tensors.decays import MAX_DECAY_BYTES
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.state import AgreedState

NAMES = ("peer-a", "peer-b", "peer-c", "peer-d")


def test_a_fresh_peer_has_no_state(peer: Any) -> None:
    model_store = peer("me").model_store
    assert not model_store.resume()
    assert not model_store.ready
    with raises(MisuseError, "misuse"):
        model_store.current()


def test_an_initial_state_that_differs_by_rounding_is_replaced(
    peer: Any, initial: AgreedState
) -> None:
    member = peer("me")
    member.model_store.attach(rounded(initial, 1e-6))
    assert member.model_store.missing_start_root == initial.root()
    restarted = member.restarted()
    assert not restarted.model_store.resume(), "a restart must not resume from it"
    member.model_store.adopt(initial)
    assert member.model_store.missing_start_root is None
    assert member.model_store.current().root() == initial.root()
    assert member.restarted().model_store.resume()


def rounded(state: AgreedState, by: float) -> AgreedState:
    return dataclasses.replace(state, parameters_D=state.parameters_D * (1 + by))


def test_a_start_state_that_differs_by_more_than_rounding_is_rejected(
    peer: Any, initial: AgreedState
) -> None:
    """The author of the run file could have named weights of their own choosing."""
    model_store = peer("me").model_store
    model_store.attach(rounded(initial, 1e-2))
    with raises(HaltError, "initial-weights-mismatch"):
        model_store.adopt(initial)


def test_adopting_a_state_of_a_different_model_halts(peer: Any, initial: AgreedState) -> None:
    model_store = peer("me").model_store
    model_store.attach(AgreedState.initial(torch.nn.Linear(7, 1)))
    with raises(HaltError, "model-mismatch"):
        model_store.adopt(initial)


def test_a_restart_resumes_from_the_newest_checkpoint_or_the_start(started: Any) -> None:
    restarted = started.restarted()
    assert restarted.model_store.resume()
    assert restarted.model_store.current().round == 0
    root = started.apply(0)
    started.apply(1)
    newest = started.restarted()
    assert newest.model_store.resume()
    assert newest.model_store.current().round == 2
    assert newest.model_store.current().root() == started.model_store.current().root() != root


@pytest.mark.parametrize("damage", [b"", b"not a state", b"\xff" * 300])
def test_an_unreadable_checkpoint_is_skipped_and_reported(started: Any, damage: bytes) -> None:
    started.apply(0)
    started.apply(1)
    newest = started.checkpoints.path(Round(2))
    newest.write_bytes(damage)
    restarted = started.restarted()
    assert restarted.model_store.resume()
    assert restarted.model_store.current().round == 1
    assert [str(newest) in line for line in restarted.model_store.disk.load_errors] == [True]


def test_a_peer_with_only_unreadable_states_starts_fresh(started: Any) -> None:
    (started.folder / START_FILE).write_bytes(b"rubbish")
    restarted = started.restarted()
    assert not restarted.model_store.resume()
    assert len(restarted.model_store.disk.load_errors) == 1


def test_void_rounds_never_evict_the_last_agreed_model(started: Any) -> None:
    root = started.apply(0)
    for void in range(1, 40):
        assert not started.model_store.rollback(void)  # void: nothing was applied, nothing is saved
    restarted = started.restarted()
    assert restarted.model_store.resume()
    assert restarted.model_store.current().root() == root


def test_retention_keeps_the_newest_rounds(started: Any) -> None:
    for number in range(6):
        started.apply(number)
    assert started.checkpoints.rounds() == [4, 5, 6]
    assert (started.folder / START_FILE).exists()


def test_a_round_is_applied_only_to_the_state_that_it_starts_from(started: Any) -> None:
    start = started.model_store.current().root()
    first = started.apply(0)
    payload = started.payload(0.5)
    accepted = [(name, payload) for name in NAMES]
    stale = started.model_store.apply(0, start, accepted, 1, started.fields(0))
    assert stale is None  # that state has been replaced
    assert started.model_store.current().root() == first


@pytest.mark.parametrize("is_accepted", [True, False])
def test_a_candidate_is_not_durable_and_is_used_only_for_its_own_inputs(
    started: Any, is_accepted: bool
) -> None:
    store = started.model_store
    start = store.current()
    accepted = tuple((name, started.payload(0.5)) for name in NAMES)
    fields = started.fields(0)
    candidate = store.prepare(RoundInputs(0, start.root(), fields, accepted, 1))
    assert AgreedState.load(candidate.path).root() == candidate.state.root() != start.root()
    assert store.current() is start
    assert not any(started.folder.glob("checkpoints/round-*"))

    other = dataclasses.replace(fields, left_out=NAMES[:1])
    store.apply(0, start.root(), accepted, 1, fields if is_accepted else other)
    assert (store.current() is candidate.state) == is_accepted
    assert [path.name for path in started.folder.glob("checkpoints/*")] == ["round-1.safetensors"]


def test_two_peers_compute_the_same_root(peer: Any, initial: AgreedState) -> None:
    roots = set()
    for name in ("x", "y"):
        member = peer(name)
        member.model_store.attach(initial)
        member.apply(0, 0.25)
        roots.add(member.apply(1, -1.5))
    assert len(roots) == 1


def test_a_round_is_rolled_back_even_after_a_restart(started: Any) -> None:
    first = started.apply(0)
    started.apply(1)
    restarted = started.restarted()
    restarted.model_store.resume()
    for member in (started, restarted):
        assert not member.model_store.rollback(0)
    for member in (started, restarted):
        assert member.model_store.rollback(1)
        assert member.model_store.current().root() == first
        assert not member.model_store.rollback(1)
    later = started.restarted()
    assert later.model_store.resume()
    assert later.model_store.current().root() == first, (
        "a restart must not resume from a void round"
    )


def test_rolling_back_the_first_round_restores_the_start_state(
    started: Any, initial: AgreedState
) -> None:
    started.apply(0)
    restarted = started.restarted()
    restarted.model_store.resume()
    assert restarted.model_store.rollback(0)
    assert restarted.model_store.current().root() == initial.root()
    assert restarted.checkpoints.rounds() == []


def test_an_adopted_state_survives_a_restart(peer: Any, started: Any, initial: AgreedState) -> None:
    started.apply(0)
    behind = peer("behind")
    behind.model_store.attach(initial)
    behind.model_store.adopt(started.model_store.current())
    restarted = behind.restarted()
    assert restarted.model_store.resume()
    assert restarted.model_store.current().root() == started.model_store.current().root()


def test_the_current_previous_and_start_states_are_found_by_root(started: Any) -> None:
    start = started.model_store.current().root()
    roots = [started.apply(number, 0.1 * (number + 1)) for number in range(3)]
    assert started.model_store.by_root(roots[2]).root() == roots[2]
    assert started.model_store.by_root(roots[1]).root() == roots[1]
    assert started.model_store.by_root(start).root() == start
    assert started.model_store.by_root(roots[0]) is None
    assert started.model_store.by_root(bytes(32)) is None


def test_the_previous_state_can_be_served_after_a_restart(started: Any) -> None:
    """The newest state may be unsigned, and a lagging peer needs the previous one to sign it."""
    start = started.model_store.current().root()
    roots = [started.apply(number, 0.1 * (number + 1)) for number in range(2)]
    restarted = started.restarted()
    assert restarted.model_store.resume()
    for root in (*roots, start):
        found = restarted.model_store.by_root(root)
        assert found is not None
        assert found.root() == root


# --- payload validation ---------------------------------------------------------------------------


def test_a_well_formed_payload_is_valid(started: Any) -> None:
    root = started.payload(1.0)
    assert started.model_store.payload_error(root) is None
    assert started.model_store.payload_error(root) is None


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda data: data[:-1], "bytes"),
        (lambda data: data + b"\0", ""),
        (lambda data: b"", ""),
        (lambda data: data[: len(data) // 2], ""),
        (lambda data: data * 3 + bytes(MAX_DECAY_BYTES), "oversized"),
        (lambda data: b"\xff" * len(data), ""),
        (lambda data: data[:-8] + data[-4:], ""),
    ],
    ids=["truncated", "longer", "empty", "half", "oversized", "rubbish", "one value less"],
)
def test_payloads_of_the_wrong_size_or_format_are_malformed(
    started: Any, spoil: Any, reason: str
) -> None:
    root = started.store.put(spoil(started.encoded(1.0)), Round(0))
    found = started.model_store.payload_error(root)
    assert found
    assert reason in found


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_nan_and_inf_are_malformed(started: Any, value: float) -> None:
    assert started.model_store.payload_error(started.payload(value)) == "non-finite parameters"


def test_a_payload_of_another_codec_is_malformed(started: Any) -> None:
    from torchbft.tensors.compression import get_codec
    from torchbft.tensors.update import Update

    size = started.initial.layout.parameter_count
    update = Update(torch.zeros(size), torch.zeros(0), torch.zeros(0, dtype=torch.int64))
    root = started.store.put(get_codec("bfloat16").encode(update)[0], Round(0))
    assert started.model_store.payload_error(root)


def test_local_disk_damage_is_not_blamed_on_the_author(started: Any) -> None:
    root = started.payload(1.0)
    started.store.path(root).write_bytes(b"other bytes")
    with raises(StorageError, "payload-corrupt"):
        started.model_store.payload_error(root)


def test_a_malformed_payload_that_was_accepted_halts(started: Any) -> None:
    bad = started.payload(math.nan)
    good = started.payload(0.5)
    accepted = [("peer-a", bad), *((name, good) for name in NAMES[1:])]
    with raises(HaltError, "accepted-payload-malformed") as caught:
        started.model_store.apply(
            0, started.model_store.current().root(), accepted, 1, started.fields(0)
        )
    assert "peer-a" in str(caught.value)


def test_one_huge_update_does_not_move_the_model_far(started: Any, initial: AgreedState) -> None:
    start = started.model_store.current().root()
    good, wild = started.payload(0.5), started.payload(1e20)
    accepted = [("peer-a", wild), *((name, good) for name in NAMES[1:])]
    applied = started.model_store.apply(0, start, accepted, 1, started.fields(0))
    assert applied is not None
    assert applied.advanced.weights[PeerId("peer-a")] < 1e-15
    moved_D = started.model_store.current().parameters_D - initial.parameters_D
    assert bool(moved_D.isfinite().all())
    assert float(moved_D.abs().max()) < 2.0
