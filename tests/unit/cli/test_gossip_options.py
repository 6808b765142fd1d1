"""``--topology`` and ``[gossip]``: creating, checking and rejecting gossip runs."""

import msgspec
import pytest
from msgspec.structs import replace

from checks import raises
from torchbft.cli.doctor import _check_settings
from torchbft.features.gossip.protocol.topology import byzantine_bound
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Gossip, dump_run, load_run, parse_run
from torchbft.primitives.screening import TRIAL_SHARE, Screening
from torchbft.protocols.peer import create_application
from torchbft.pytorch.solo import local_run
from torchbft.runfile.runnable import check_runnable


def gossip_run(peers=4, **settings):
    run = local_run(peers, data={"mode": "private"}, gossip=settings)
    return replace(run, members=tuple(replace(m, port=1 + i) for i, m in enumerate(run.members)))


def test_a_gossip_run_is_signed_once_it_has_three_members(torchbft, tmp_path):
    file = tmp_path / "run.toml"
    torchbft("init", file, "--name", "a", "--private", "--topology", "ring", "--codec", "mask")
    for port, name in enumerate("bc", 24301):
        assert load_run(file).signatures == ()
        torchbft("init", file, "--name", name, "--port", port)
        torchbft("request", file, "--name", name, "--out", tmp_path / name)
        assert torchbft("admit", file, tmp_path / name, "--name", "a").code == 0
    run = load_run(file)
    assert (run.countersigned_by(), run.gossip.topology, run.outer.momentum) == (("a",), "ring", 0)
    screening = Screening(trial_share=TRIAL_SHARE, excuse_dilution=True)
    assert (run.gossip.rule, run.screening) == ("nearest", screening)
    voted = torchbft("members", file, "remove", "b", "--name", "a")
    voted.assert_error("gossip-unsupported")


def test_doctor_shows_the_spectral_gap_or_what_is_wrong_with_the_graph():
    assert "spectral gap 0.667" in _check_settings(gossip_run(topology="ring"))[-1].detail
    (failure,) = _check_settings(gossip_run(topology="ring", byzantine=1))
    assert (failure.state, "graph-too-weak" in failure.detail) == ("fail", True)


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("--topology star", "invalid-choice"),
        ("--topology ring --byzantine 1", "graph-too-weak"),
        ("--topology complete --peers 2 --byzantine 1", "graph-needs-members"),
        ("--topology complete --audit-rate 0.5", "gossip-unsupported"),
        ("--topology complete --credit", "gossip-unsupported"),
        ("--topology complete --stake", "gossip-unsupported"),
        ("--attack dissensus", "unsupported-attack"),
    ],
)
def test_the_demo_rejects_an_impossible_run_and_writes_nothing(torchbft, tmp_path, options, code):
    torchbft("demo", *options.split(), "--out", tmp_path / "run").assert_error(code)
    assert not (tmp_path / "run").exists()


def with_member(run, **fields):
    return replace(run, members=(replace(run.members[0], **fields), *run.members[1:]))


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda run: replace(run, version=1), "needs-version-2"),
        (lambda run: replace(run, version=4, screening=Screening()), "needs-version-5"),
        (lambda run: with_member(run, port=0), "gossip-unsupported"),
        (lambda run: with_member(run, contributor=False), "gossip-unsupported"),
        (lambda run: replace(run, gossip=Gossip(staleness=2, steps=2)), "gossip-unsupported"),
        (lambda run: replace(run, gossip=Gossip(edges=(("a", "b"),))), "gossip-unsupported"),
        (lambda run: replace(run, gossip=Gossip(weight=2.0)), "run-file-invalid"),
    ],
)
def test_settings_that_gossip_cannot_honour_are_rejected_on_loading(change, code):
    check_runnable(run := gossip_run())
    with raises(ConfigError, code):
        parse_run(dump_run(change(run)))


def test_the_default_bound_is_the_most_that_the_graph_and_f_allow():
    runs = (gossip_run(7, topology="ring"), gossip_run(8), gossip_run(9, topology="complete"))
    assert [byzantine_bound(run) for run in runs] == [0, 2, 2]


def test_the_ledger_of_a_gossip_run_has_only_the_last_round():
    run = gossip_run()
    plain = create_application(replace(run, gossip=msgspec.UNSET)).state
    state = create_application(run).state
    assert (state.current.number, state.genesis.rounds) == (39, 1)
    assert (plain.current.number, plain.genesis.rounds) == (0, 40)
