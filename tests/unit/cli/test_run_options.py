"""The run options that ``init``, ``up`` and ``demo`` share."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.primitives.runspec import RunSpec, load_run

Create = Callable[..., RunSpec]


@pytest.fixture(params=["init", "up", "demo"])
def create(
    request: pytest.FixtureRequest, torchbft: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Create:
    """Return the run that a command writes for some options. No peer is started."""

    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("torchbft.local.swarm.build_supervisor", interrupt)
    own = {
        "init": (tmp_path / "run.toml", "--name", "a"),
        "up": ("--out", tmp_path),
        "demo": ("--out", tmp_path, "--attack", "none"),
    }

    def run(*options: object) -> RunSpec:
        ran = torchbft(request.param, *own[request.param], "--task", "digits", *options)
        assert ran.code in (0, 130), ran.err
        return load_run(tmp_path / "run.toml")

    return run


def test_shared_options_reach_the_run_file(create: Create) -> None:
    run = create("--rounds", 3, "--batch-size", 5, "--overlap", "--adaptive-steps")
    assert (run.training.rounds, run.training.inner_steps, run.training.batch_size) == (3, 20, 5)
    assert run.training.is_overlapped
    assert run.training.is_adaptive


def test_exact_audits_combine_with_stake(create: Create) -> None:
    run = create("--audit-rate", 0.1, "--exact", "--stake")
    assert run.is_exact
    assert run.stake
