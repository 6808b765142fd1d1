"""The track record: its measurements, whom it leaves out, and what it cannot be made to do."""

from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest
import torch

from torchbft import robust
from torchbft.primitives.runspec import MAX_CONTRIBUTORS
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import get_codec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step import track_record
from torchbft.tensors.step.round_aggregate import AggregateCodec
from torchbft.tensors.step.track_record import next_records, opposed_members, standing, symptoms
from torchbft.tensors.update import Update

WIDTH = 64 * 96


def names(n):
    return [f"p{index:03}" for index in range(n)]


def agreeing(n, seed=0, noise=1.0):
    random = torch.Generator().manual_seed(seed)
    return torch.randn(WIDTH, generator=random) + noise * torch.randn(n, WIDTH, generator=random)


def reversed_last(rows, count=1):
    return torch.cat([rows[:-count], -rows[-count:]])


def recorded(rows, records=(), f=1, steps=None, authors=None):
    gram = (rows.double() @ rows.double().T).numpy()
    return next_records(records, authors or names(len(rows)), gram, f, steps or {})


def start(**options):
    torch.manual_seed(0)
    return AgreedState.initial(torch.nn.Linear(64, 96, bias=False), **options)


def play(state, rows, f=1, left_out=(), rule="median", codec="float32", authors=None, **options):
    buffers = state.float_buffers_B, state.int_buffers_I
    codec = get_codec(codec)
    payloads = (
        codec.encode(Update(row, *buffers, state.layout), turn=state.round)[0] for row in rows
    )
    read = [codec.read(bytes(payload), state.layout) for payload in payloads]
    ledger = LedgerFields(state.round + 1, state.round + 1, 0, 0, bytes(32), bytes(32))
    return advance(
        state,
        [*zip(authors or names(len(rows)), read, strict=True)],
        rule=robust.get(rule),
        f=f,
        outer=OuterSGD(1.0),
        ledger=replace(ledger, left_out=left_out),
        **options,
    )


def unused(advanced):
    return [name for name, weight in advanced.weights.items() if weight == 0]


@pytest.mark.parametrize(("n", "f"), [(3, 0), (4, 1), (7, 2), (10, 1), (13, 4)])
def test_the_sums_equal_those_of_a_naive_oracle(n, f):
    rows = reversed_last(agreeing(n, seed=n, noise=2.0))
    units = torch.nn.functional.normalize(rows.double())
    cosines = (units @ units.T).tolist()
    k = max(f, 1, (n - 1) // 3)
    for i, record in enumerate(recorded(rows, f=f)):
        others = [j for j in range(n) if j != i]
        lowest = [sorted(cosines[j][m] for m in others if m != j)[k - 1] for j in others]
        agreement = max(sorted(lowest)[k - 1], 0)
        cosine = sorted(cosines[i][j] for j in others)[-max(f, 1)]
        earned = 0 if i == n - 1 else track_record.EARNED
        assert record.support == pytest.approx(agreement * cosine + earned)
        assert record.weight == pytest.approx(agreement**2 + earned)


@pytest.mark.parametrize(("n", "f"), [(4, 1), (7, 2), (10, 3)])
@pytest.mark.parametrize("codec", ["float32", "compact", "int8", "mask", "sparseloco"])
def test_reversed_updates_are_left_out_from_the_second_round(n, f, codec):
    options = {"f": f, "codec": codec, "rule": "norm_clipping+mean"}
    state, first = play(start(), reversed_last(agreeing(n, noise=0.3), f), **options)
    _, second = play(state, reversed_last(agreeing(n, 1, noise=0.3), f), **options)
    assert unused(first) == []
    assert unused(second) == names(n)[-f:]


def test_members_that_agree_stay_in():
    state, _ = play(start(), agreeing(4))
    _, advanced = play(state, agreeing(4, 1), rule="norm_clipping+mean")
    assert (unused(advanced), advanced.symptoms) == ([], ())


def test_a_round_without_a_member_equals_one_in_which_it_is_late():
    state, _ = play(start(), reversed_last(agreeing(4)))
    rows = agreeing(4, 1)
    rows[0] *= -50  # the record has the wrong one out
    late, _ = play(state, rows[:3])
    assert play(state, rows)[0].parameters_D.equal(late.parameters_D)


def test_screening_overrules_the_record():
    state, _ = play(start(), reversed_last(agreeing(4)))
    _, advanced = play(state, agreeing(4, 1), left_out=("p000",), rule="norm_clipping+mean")
    assert sorted(name for name, weight in advanced.weights.items() if weight) == names(4)[1:]
    assert [record.name for record in state.statistics.records] == names(4)


@pytest.mark.parametrize(("count", "f"), [(3, 1), (4, 0)])
def test_nobody_is_left_out_of_the_fewest_updates_or_of_a_trusting_run(count, f):
    state, _ = play(start(), reversed_last(agreeing(4)))
    options = {"rule": "norm_clipping+mean", "authors": names(4)[-count:]}
    assert unused(play(state, agreeing(count, 1), f, **options)[1]) == []


def test_an_earlier_format_keeps_no_record():
    state, _ = play(start(version=7), reversed_last(agreeing(4)))
    assert state.statistics.records == ()


def test_the_record_is_in_the_root_the_file_and_a_light_members_aggregate(tmp_path):
    rows = reversed_last(agreeing(4))
    state, advanced = play(start(), rows)
    without = replace(state, statistics=type(state.statistics)(1.0, state.statistics.norms))
    assert without.root() != state.root()
    (tmp_path / "state").write_bytes(b"".join(state.encode_chunks()))
    assert AgreedState.load(tmp_path / "state").statistics == state.statistics
    light, _ = play(start(), rows, rounding=AggregateCodec(8, get_codec("float32")))
    assert light.statistics == state.statistics
    assert [(x.member, x.kind) for x in advanced.symptoms] == [("p003", "opposed")]


@pytest.mark.parametrize(
    "later", [agreeing(4, 1), agreeing(4, 1, noise=1e3)], ids=["fixed", "flat"]
)
def test_a_member_returns_without_new_evidence(later):
    records = recorded(reversed_last(agreeing(4)))
    assert opposed_members(records) == ["p003"]
    for _ in range(50):
        records = recorded(later, records)
    assert opposed_members(records) == []


def test_a_member_keeps_its_record_while_it_is_away():
    records = recorded(reversed_last(agreeing(4)))
    for number in range(3):
        newcomers = [f"n{number}-{index}" for index in range(100)]
        records = recorded(agreeing(100), records, authors=newcomers)
    assert len(records) == MAX_CONTRIBUTORS
    assert opposed_members(records) == ["p003"]


@pytest.mark.parametrize(("n", "f"), [(4, 1), (7, 2)])
def test_attackers_cannot_frame_a_member_that_any_honest_one_agrees_with(n, f):
    honest = agreeing(n - f, noise=2.0)
    assert min(float(a @ b) for a, b in combinations(honest, 2)) > 0
    for share in np.linspace(0, 5, 11):
        forged = 1e6 * (honest[1:].mean(0) - share * honest[0])
        records = recorded(torch.cat([honest, forged.repeat(f, 1)]), f=f)
        assert all(standing(record) >= 0 for record in records[: n - f])
        assert {x.member for x in symptoms(records)}.isdisjoint(names(n - f))


@pytest.mark.parametrize("factor", [30, 1 / 30])
def test_a_sudden_size_is_a_symptom_for_as_long_as_it_lasts(factor):
    records = recorded(agreeing(4))
    for _ in range(30):
        records = recorded(agreeing(4) * torch.tensor([[1], [1], [1], [factor]]), records)
        ((member, kind, size),) = [(x.member, x.kind, x.value) for x in symptoms(records)]
        assert (member, kind, size) == ("p003", "size", pytest.approx(factor, rel=0.1))
    assert [*symptoms(recorded(agreeing(4), records))] == []


def test_a_gradual_size_and_that_of_a_short_round_are_no_symptoms():
    records = ()
    for number in range(20):
        records = recorded(agreeing(4) * torch.tensor([[1], [1], [1], [1.3**number]]), records)
        assert [*symptoms(records)] == []
    short = agreeing(4) * torch.tensor([[1], [1], [1], [0.1]])
    steps = dict(zip(names(4), (100, 100, 100, 2), strict=True))
    assert [*symptoms(recorded(short, steps=steps))] == []
    assert [*symptoms(recorded(short))] != []


def test_extreme_updates_leave_a_state_that_loads(tmp_path):
    rows = agreeing(5) * torch.tensor([[1e-40], [1e-40], [1e-40], [0], [1e37]])
    state, _ = play(start(), rows)
    (tmp_path / "state").write_bytes(b"".join(state.encode_chunks()))
    assert AgreedState.load(tmp_path / "state").root() == state.root()


def test_an_attacker_frames_nobody_while_a_member_is_absent():
    honest, victim = agreeing(1)[0], -agreeing(1)[0]
    rows = torch.stack([victim, honest, honest])
    assert opposed_members(recorded(rows)) == []
    assert opposed_members(recorded(rows, f=0)) == names(1)


def test_a_member_returns_without_new_evidence_and_not_with_it():
    quiet = records = recorded(reversed_last(agreeing(4)))
    for seed in range(26):
        quiet = recorded(torch.eye(4), quiet)
        records = recorded(reversed_last(agreeing(4, seed, noise=2.0)), records)
    assert (opposed_members(quiet), opposed_members(records)) == ([], names(4)[-1:])
