"""The genesis of a run file, bitmaps and derived secrets."""

import pytest
from msgspec.structs import replace

from round_world import RUN, World
from torchbft.primitives.runspec import RunSpec, Training, new_member
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import GenesisConfig


@pytest.mark.parametrize("size", [1, 7, 8, 9, 64])
def test_a_bitmap_has_one_valid_encoding(size: int) -> None:
    for chosen in (set(), {0}, {size - 1}, set(range(size))):
        bits = m.encode_bitmap(chosen, size)
        assert m.decode_bitmap(bits, size) == tuple(sorted(chosen))
        assert m.decode_bitmap(bits + b"\0", size) is None
    assert m.decode_bitmap(b"", size) is None
    if size % 8:
        assert m.decode_bitmap(b"\xff" * ((size + 7) // 8), size) is None


def test_the_genesis_is_derived_from_the_run_file() -> None:
    world = World(4)
    run = RunSpec(
        name="digits",
        seed="0a" * 32,
        members=tuple(
            new_member(name, world.identities[name], world.keys[name]) for name in world.names
        ),
        training=Training(inner_steps=5, accumulate=2, batch_size=16, rounds=9),
    )
    run = replace(run, data=replace(run.data, samples=1000))
    genesis = GenesisConfig.from_run(run)
    assert genesis.config_error() is None
    assert (genesis.f, genesis.m_min, genesis.samples_per_slice, genesis.rounds) == (1, 3, 160, 9)
    assert genesis.run_id == run.run_id
    private = replace(run, data=replace(run.data, mode="private", samples=0))
    assert not GenesisConfig.from_run(private).assigned
    assert GenesisConfig.from_run(private).config_error() is None


def test_a_run_with_private_data_assigns_no_samples() -> None:
    world = World(4, assigned=False, samples=0, samples_per_slice=0).start()
    assert world.state.current.assignments == ()
    world.play_round(0)
    assert world.state.current.assignments == () == world.state.requeue


def test_secrets_differ_by_purpose_round_run_and_seed() -> None:
    made = {
        m.derive_secret(seed, purpose, run, number)
        for seed in (b"1" * 32, b"2" * 32)
        for purpose in ("salt", "beacon", "audit")
        for run in (RUN, b"q" * 32)
        for number in (0, 1)
    }
    assert len(made) == 24
