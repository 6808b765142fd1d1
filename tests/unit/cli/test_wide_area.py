"""The commands for members behind NAT and for large runs."""

import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.cli.doctor import CheckResult, run_checks
from torchbft.net.ports import free_ports
from torchbft.node import launch
from torchbft.primitives.diversity import PRIVATE_RULE
from torchbft.primitives.runspec import Aggregation, load_run
from torchbft.pytorch.solo import local_run
from torchbft.runfile import runnable

Torchbft = Callable[..., Any]


def network_check(file: Path, name: str) -> CheckResult:
    results = list(run_checks(file, name))
    assert not [each for each in results if each.check in ("reach x", "reach y", "port 0")]
    return next(each for each in results if each.check == "network")


def test_members_behind_nat_are_admitted_and_doctor_counts_their_relays(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file, (port, ledger_port) = tmp_path / "run.toml", free_ports(2)
    ports = ("--port", port, "--ledger-port", ledger_port)
    torchbft("init", file, "--name", "a", "--private", "--ledger", "cometbft", *ports)
    for name in "xy":
        assert torchbft("init", file, "--name", name, "--behind-nat").code == 0
        assert torchbft("request", file, "--name", name).code == 0
        admitted = torchbft("admit", file, tmp_path / f"{name}.request.toml", "--name", "a")
        assert (admitted.code, "warning" in admitted.err) == (0, False)
    run = load_run(file)
    assert [(x.is_behind_nat, x.validator) for x in run.members[1:]] == [(True, False)] * 2
    assert "listens" in network_check(file, "a").detail
    assert network_check(file, "x").state == "warn"
    with socket.create_server(("127.0.0.1", port)):
        reached = network_check(file, "x")
    assert (reached.state, "behind NAT" in reached.detail) == ("ok", True)


def test_behind_nat_rejects_an_address_a_vote_and_a_new_run(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    command = ("init", tmp_path / "run.toml", "--name", "a", "--behind-nat")
    torchbft(*command, "--port", 7000).assert_error("conflicting-options", "--port")
    torchbft(*command, "--vote").assert_error("conflicting-options", "--vote")
    torchbft(*command).assert_error("no-address")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("options", "rule"),
    [
        ("--members 15", PRIVATE_RULE),
        ("--members 16 --codec mask", runnable.LARGE_RUN_RULE),
        ("--members 256 --codec sparseloco", "norm_clipping+mean"),
        (f"--members 256 --rule {Aggregation().rule}", Aggregation().rule),
    ],
)
def test_init_chooses_a_rule_with_a_bound_for_the_expected_size(
    torchbft: Torchbft, tmp_path: Path, options: str, rule: str
) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--private", *options.split()).code == 0
    assert load_run(file).aggregation.rule == rule


def test_a_roster_beyond_the_default_rules_bound_gets_a_warning() -> None:
    def warns(peers: int) -> bool:
        return any("bound" in text for text in runnable.run_warnings(local_run(peers)))

    assert (warns(15), warns(16)) == (False, True)


@pytest.mark.parametrize(
    ("limits", "expected"),
    [((1024, 2**20), 10_240), ((256, -1), 10_240), ((1024, 4096), 4096), ((65_536, 2**20), None)],
)
def test_a_node_raises_its_open_file_limit_but_never_lowers_it(
    monkeypatch: pytest.MonkeyPatch, limits: tuple[int, int], expected: int | None
) -> None:
    requested: list[tuple[int, int]] = []
    monkeypatch.setattr(launch.resource, "RLIM_INFINITY", -1)
    monkeypatch.setattr(launch.resource, "getrlimit", lambda kind: limits)
    monkeypatch.setattr(launch.resource, "setrlimit", lambda kind, new: requested.append(new))
    launch.raise_open_file_limit()
    assert requested == ([] if expected is None else [(expected, limits[1])])


def test_a_conflict_is_rejected_before_the_task_is_loaded(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    options = ("--task", "missing.py:Task", "--overlap", "--topology", "ring")
    result = torchbft("init", tmp_path / "run.toml", "--name", "a", *options)
    result.assert_error("gossip-unsupported")
