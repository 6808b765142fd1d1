"""A feature that the package does not know works in every layer, with one registration."""

import pytest
from msgspec.structs import replace

import toy_feature
from checks import raises
from node_swarm import LocalSwarm, run_swarm
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.features import registered
from torchbft.primitives.runspec import dump_run
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.standing import standing
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.digits import Digits
from torchbft.pytorch.train import train_with
from torchbft.sim.round import feature_fuzz
from torchbft.sim.round.harness import RoundHarness, simulated_run
from torchbft.verify.run import verify


@pytest.fixture(autouse=True)
def _roll_call():
    with registered(toy_feature.ROLL_CALL):
        yield


@pytest.mark.parametrize("name", [toy_feature.NAME, "other"])
def test_the_ledger_applies_its_rules_only_in_a_run_that_enables_it(name):
    harness = RoundHarness(replace(simulated_run("abcd", rounds=3), name=name))
    harness.start()
    assert harness.cluster.run(60.0, lambda: len(harness.finished) == 4)
    assert harness.violations() == []
    is_enabled = name == toy_feature.NAME
    assert "".join(harness.sets.decided[2]) == ("abc" if is_enabled else "abcd")
    assert standing(harness.state, "d").reasons == ("it missed the roll call",) * is_enabled
    assert decode_state(encode(harness.state)) == harness.state


def test_its_conflicts_are_validated():
    run = replace(simulated_run("abcd", rounds=3), name=toy_feature.NAME)
    with raises(ConfigError, "toy") as caught:
        replace(run, training=replace(run.training, overlap=True)).check()
    assert "the roll call cannot be combined with training.overlap" in str(caught.value)


def test_the_fuzzer_draws_it():
    assert "roll_call" in feature_fuzz.parse_features("all")
    result = feature_fuzz.run(0, 1, 0, ["roll_call"])
    assert result.parameters.features == ("roll_call",)
    assert result.safety_violations + result.liveness_failures == []


def test_nodes_host_it_and_the_verifier_follows_it(tmp_path):
    swarm = LocalSwarm(tmp_path / "peers", rounds=3)
    swarm.run = replace(swarm.run, name=toy_feature.NAME)
    for name in swarm.names:
        swarm.run = swarm.run.signed(name, swarm.keys[name].identity)
    (tmp_path / "run.toml").write_text(dump_run(swarm.run))

    async def story(swarm):
        for name in swarm.names:
            swarm.up(name)
        await swarm.finished()

    run_swarm(swarm, story)
    first, *_ = present = swarm.names[:3]
    assert swarm.status(first)["answered"] == present
    assert swarm.status(first)["standings"]["peer-d"]["status"] == "suspended"
    assert "peer-b is here" in swarm.notices(first)
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    assert verdict.summaries["roll_call"] == present
    assert not verdict.standings["peer-d"].aggregated


def test_the_trainer_calls_it(monkeypatch):
    monkeypatch.setattr(toy_feature.Extension, "batches", [])
    task, training = Digits(), {"rounds": 2, "inner_steps": 3}
    data = {"mode": "private"}
    run = replace(local_run(training=training, data=data), name=toy_feature.NAME)
    train_with(task, SoloNode(run), run, peer="peer-00", evaluate_every=0)
    assert len(toy_feature.Extension.batches) == 6
