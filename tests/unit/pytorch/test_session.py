"""Plain loops over ``swarm.batches``."""

from __future__ import annotations

import copy
import dataclasses
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import IterableDataset, TensorDataset

import torchbft
from checks import raises
from plain_member import train
from torchbft.errors import UnfinishedError
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundStart, RunOver
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

ROUNDS, STEPS, BATCH = 3, 4, 8


def solo(samples: int = 96, **training: object) -> SoloNode:
    fields = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": BATCH, **training}
    return SoloNode(local_run(1, training=fields, data={"samples": samples}))


def sgd(model: nn.Module, lr: float = 0.1) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=lr)


def joined(node: SoloNode, model: nn.Module, optimizer: object, **options: object) -> Swarm:
    return torchbft.join(node.swarm.run, model, optimizer, link=node, **options)  # type: ignore[arg-type]


def flat(model: nn.Module) -> torch.Tensor:
    return StateLayout.from_module(model).flatten(model).parameters_D


def test_a_loop_runs_all_rounds_and_ends_with_the_agreed_model(
    points: TensorDataset, model: nn.Module
) -> None:
    node, optimizer = solo(), sgd(model)
    swarm = joined(node, model, optimizer)
    assert train(swarm, model, optimizer, points) == ROUNDS * STEPS
    assert isinstance(swarm.over, RunOver)
    assert swarm.over.status == "finished"
    assert swarm.state.round == ROUNDS
    assert torch.equal(flat(model), swarm.state.parameters_D)
    assert not node.swarm.active


class Halting(SoloNode):
    """Blocks the trainer until its wait has been logged, and then halts the run."""

    wait_logged: threading.Event

    def next_round(self) -> RoundStart | RunOver:
        assert self.wait_logged.wait(60), "the wait was never logged"
        started = super().next_round()
        return RunOver("halted", "no quorum", started.state)


@pytest.mark.parametrize("member", [True, False])
def test_a_long_wait_is_logged(
    points: TensorDataset, model: nn.Module, tmp_path: Path, member: bool,
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    monkeypatch.setattr("torchbft.pytorch.driver.WAIT_SECONDS", 0.0)
    node, optimizer = Halting(solo().swarm.run), sgd(model)
    node.wait_logged = threading.Event()
    caplog.handler.addFilter(lambda record: node.wait_logged.set() or True)
    name = node.swarm.run.members[0].name if member else "outsider"
    folder = tmp_path / "peers" / name
    swarm = Swarm(node.swarm.run, node, model, [optimizer], peer=name, folder=folder)
    with raises(UnfinishedError, "halted"):
        train(swarm, model, optimizer, points)
    first = caplog.messages[0]
    expected = f"torchbft status {tmp_path}" if member else "its name or request file"
    assert first.endswith(expected)


def test_training_makes_the_agreed_model_better(points: TensorDataset, model: nn.Module) -> None:
    x, y = points.tensors
    before = functional.cross_entropy(model(x), y).item()
    node, optimizer = solo(rounds=10), sgd(model)
    train(joined(node, model, optimizer), model, optimizer, points)
    assert functional.cross_entropy(model(x), y).item() < before / 2


def test_updates_are_exchanged_only_inside_the_iterator(
    points: TensorDataset, model: nn.Module
) -> None:
    node, optimizer = solo(), sgd(model)
    submitted: list[int] = []
    swarm = joined(node, model, optimizer)
    train(
        swarm,
        model,
        optimizer,
        points,
        each=lambda count: submitted.append(len(node.swarm.payloads)),
    )
    assert submitted == [round for round in range(ROUNDS) for _ in range(STEPS)]


def test_each_round_uses_the_assigned_positions_in_order(model: nn.Module) -> None:
    node = solo(40)
    numbered = TensorDataset(torch.zeros(40, 6), torch.arange(40))
    swarm = joined(node, model, sgd(model))
    seen = torch.cat([y for _, y in swarm.batches(numbered)]).tolist()
    assert len(seen) == ROUNDS * STEPS * BATCH
    assert sorted(seen[:40]) == list(range(40))
    assert sorted(seen[40:80]) == list(range(40))


def test_accumulation_makes_a_round_longer(points: TensorDataset, model: nn.Module) -> None:
    node, optimizer = solo(accumulate=2), sgd(model)
    swarm, count = joined(node, model, optimizer), 0
    for x, y in swarm.batches(points):
        (functional.cross_entropy(model(x), y) / 2).backward()
        count += 1
        if count % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
    assert count == ROUNDS * STEPS * 2
    assert swarm.state.inner_step == ROUNDS * STEPS


def test_a_skipped_step_of_a_grad_scaler_counts(points: TensorDataset, model: nn.Module) -> None:
    node, optimizer = solo(), sgd(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, growth_interval=1000)
    swarm, stepped = joined(node, model, optimizer), []
    for x, y in swarm.batches(points):
        before = flat(model)
        optimizer.zero_grad()
        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = functional.cross_entropy(model(x), y) * 8
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        stepped.append(not torch.equal(before, flat(model)))
    assert len(stepped) == ROUNDS * STEPS
    assert not stepped[0]
    assert stepped[-1]
    assert swarm.state.round == ROUNDS


def test_several_optimizers_step_in_one_loop(points: TensorDataset, model: nn.Module) -> None:
    first = torch.optim.SGD(model[0].parameters(), lr=0.1, momentum=0.9)
    second = torch.optim.AdamW(model[2].parameters(), lr=0.01)
    node = solo()
    swarm = joined(node, model, [first, second])
    start = swarm.state.parameters_D
    for x, y in swarm.batches(points):
        model.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        first.step()
        second.step()
    changed = swarm.state.parameters_D != start
    assert all(changed[place].any() for _, place in swarm.state.layout.group("parameter"))


@pytest.mark.parametrize("inner_state", ["reset", "keep"])
def test_inner_state_is_reset_or_kept_between_rounds(
    points: TensorDataset, model: nn.Module, inner_state: str
) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    steps: list[int] = []

    def note(count: int) -> None:
        steps.append(int(optimizer.state[model[0].weight]["step"]))

    node = solo(inner_state=inner_state)
    train(joined(node, model, optimizer), model, optimizer, points, each=note)
    once = list(range(1, STEPS + 1))
    assert steps == (once * ROUNDS if inner_state == "reset" else [*range(1, ROUNDS * STEPS + 1)])


def test_an_optimizer_with_initial_state_survives_a_reset(
    points: TensorDataset, model: nn.Module
) -> None:
    optimizer = torch.optim.Adagrad(model.parameters(), lr=0.1)
    node = solo(inner_state="reset")
    train(joined(node, model, optimizer), model, optimizer, points)
    assert int(optimizer.state[model[0].weight]["step"]) == STEPS


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW, torch.optim.Adagrad])
def test_optimizer_state_from_before_the_run_is_discarded(
    points: TensorDataset, model: nn.Module, kind: Any
) -> None:
    """Otherwise every round would start with the momentum of a loaded checkpoint."""
    options = {"lr": 0.1, **({"momentum": 0.9} if kind is torch.optim.SGD else {})}
    fresh, used = kind(model.parameters(), **options), kind(model.parameters(), **options)
    start = copy.deepcopy(model.state_dict())
    model(points.tensors[0]).square().sum().backward()
    used.step()
    ends = []
    for optimizer in (fresh, used):
        model.load_state_dict(start)
        train(joined(solo(inner_state="reset"), model, optimizer), model, optimizer, points)
        ends.append(flat(model))
    assert torch.equal(*ends)


def test_evaluation_and_saving_see_the_agreed_model(
    points: TensorDataset, model: nn.Module, tmp_path: Path
) -> None:
    node, optimizer = solo(), sgd(model)
    swarm = joined(node, model, optimizer)
    seen: list[tuple[int, bool]] = []

    @swarm.on_round
    def look(round: int) -> tuple[float, float]:
        seen.append((round, torch.equal(flat(model), swarm.state.parameters_D)))
        model.eval()
        swarm.state.save(tmp_path / f"{round}.safetensors")
        return 0.5, 0.25

    def training(count: int) -> None:
        assert model.training

    train(swarm, model, optimizer, points, each=training)
    assert seen == [(round, True) for round in range(ROUNDS)]
    assert node.swarm.reports[-1] == (ROUNDS - 1, "peer-00", 0.5, 0.25, None)
    last = AgreedState.load(tmp_path / f"{ROUNDS - 1}.safetensors")
    assert last.root() == swarm.state.root()


def test_a_measured_loss_alone_is_reported_with_the_mean_training_loss(
    points: TensorDataset, model: nn.Module
) -> None:
    node, optimizer = solo(), sgd(model)
    swarm = joined(node, model, optimizer)
    swarm.on_round(lambda round: 1.5)
    train(swarm, model, optimizer, points, each=lambda count: swarm.record(float(count)))
    first = node.swarm.reports[0]
    assert first[2:] == (1.5, None, sum(range(1, STEPS + 1)) / STEPS)


def test_break_leaves_the_run(points: TensorDataset, model: nn.Module) -> None:
    node = solo()
    swarm = joined(node, model, sgd(model))
    for _ in swarm.batches(points):
        break
    assert not node.swarm.active
    assert node.swarm.payloads == {}


def test_a_second_loop_is_rejected_or_warned_about(
    points: TensorDataset, model: nn.Module, caplog: pytest.LogCaptureFixture
) -> None:
    """As in a notebook: the second loop would wait for batches that the first still holds."""
    node = solo()
    swarm = joined(node, model, sgd(model))
    first = swarm.batches(points)
    next(first)
    with raises(MisuseError, "left-run"):
        next(swarm.batches(points))
    assert not node.swarm.active
    optimizer = sgd(model)
    swarm = joined(solo(), model, optimizer)
    assert train(swarm, model, optimizer, points) == ROUNDS * STEPS
    assert not caplog.messages
    assert train(swarm, model, optimizer, points) == 0
    assert "one loop over batches() runs through all rounds" in caplog.text


@pytest.mark.parametrize("rounds", [1, ROUNDS])
def test_a_resumed_run_is_logged(
    points: TensorDataset, model: nn.Module, tmp_path: Path, caplog: pytest.LogCaptureFixture,
    rounds: int,
) -> None:  # fmt: skip
    run = solo().swarm.run
    resume = dataclasses.replace(initial_state(model, run), round=rounds, inner_step=rounds * STEPS)
    Swarm(run, SoloNode(run, resume=resume), model, [sgd(model)], peer="me", folder=tmp_path)
    expected = "nothing is trained" if rounds == ROUNDS else f"after 1 of {ROUNDS} rounds"
    assert expected in caplog.text


def test_an_interrupt_in_the_loop_body_leaves_the_run_at_the_end_of_with(
    points: TensorDataset, model: nn.Module
) -> None:
    node = solo()

    def interrupted() -> None:
        with joined(node, model, sgd(model)) as swarm:
            for _ in swarm.batches(points):
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert not node.swarm.active


def test_an_interrupt_while_waiting_for_the_others_leaves_the_run(
    points: TensorDataset, model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, optimizer = solo(), sgd(model)

    def interrupted(round: int) -> RunOver:
        raise KeyboardInterrupt

    monkeypatch.setattr(node, "outcome", interrupted)
    with pytest.raises(KeyboardInterrupt):
        train(joined(node, model, optimizer), model, optimizer, points)
    assert not node.swarm.active


def test_a_void_round_changes_nothing_and_its_samples_are_trained_once_more(
    points: TensorDataset, model: nn.Module
) -> None:
    run = local_run(
        1,
        training={"rounds": 2, "inner_steps": STEPS, "batch_size": BATCH},
        data={"samples": 96},
    )
    node, optimizer = SoloNode(run, void={0}), sgd(model)
    swarm = joined(node, model, optimizer)
    start, rounds = swarm.state.parameters_D.clone(), []
    swarm.on_round(rounds.append)  # type: ignore[arg-type]
    at_start: list[torch.Tensor] = []

    def note(count: int) -> None:
        if count == STEPS:
            at_start.append(swarm.state.parameters_D)

    train(swarm, model, optimizer, points, each=note)
    assert torch.equal(at_start[0], start)
    assert rounds == [0, 1]
    assert swarm.state.inner_step == 2 * STEPS
    codec, layout = swarm._driver.work.codec, swarm.state.layout
    first, second = (codec.decode(node.swarm.payloads[r, node.peer], layout) for r in (0, 1))
    assert 0.5 < float(second.parameters_D.norm()) / float(first.parameters_D.norm()) < 1.5


@pytest.mark.parametrize("measured", [3, np.float64(3), torch.tensor(3.0), (3, np.float32(1))])
def test_callback_results_are_reported_as_floats(
    points: TensorDataset, model: nn.Module, measured: Any
) -> None:
    node, optimizer = solo(), sgd(model)
    swarm = joined(node, model, optimizer)
    swarm.on_round(lambda round: measured)
    train(swarm, model, optimizer, points)
    assert node.swarm.reports
    for _, _, loss, accuracy, _ in node.swarm.reports:
        assert (type(loss), loss) == (float, 3.0)
        assert accuracy is None or type(accuracy) is float


def test_a_different_batch_size_is_rejected(points: TensorDataset, model: nn.Module) -> None:
    node = solo()
    with raises(ConfigError, "batch-size-mismatch") as caught:
        joined(node, model, sgd(model)).batches(points, batch_size=16)
    assert "16" in str(caught.value)
    assert not node.swarm.active


def test_a_different_dataset_is_rejected(points: TensorDataset, model: nn.Module) -> None:
    with raises(ConfigError, "dataset-size-mismatch") as caught:
        joined(solo(50), model, sgd(model)).batches(points)
    assert "96" in str(caught.value)
    run = local_run(1, training={"batch_size": 8}, data={"samples": 96, "digest": "ab" * 32})
    with raises(ConfigError, "dataset-digest-mismatch") as caught:
        joined(SoloNode(run), model, sgd(model)).batches(points)
    assert "abababababababab" in str(caught.value)


def test_a_stream_is_rejected_when_samples_are_assigned(model: nn.Module) -> None:
    class Stream(IterableDataset[int]):
        def __iter__(self) -> Iterator[int]:
            return iter(())

    with raises(MisuseError, "dataset-not-map-style") as caught:
        joined(solo(), model, sgd(model)).batches(Stream())  # type: ignore[arg-type]
    assert "Stream" in str(caught.value)


def test_private_must_match_the_data_mode(model: nn.Module) -> None:
    with raises(ConfigError, "data-mode-mismatch") as caught:
        joined(solo(), model, sgd(model), private=True)
    assert "'assigned'" in str(caught.value)
    run = local_run(1, data={"mode": "private"})
    with raises(ConfigError, "data-mode-mismatch") as caught:
        joined(SoloNode(run), model, sgd(model), private=False)
    assert "'private'" in str(caught.value)
    with torchbft.join(run, model, sgd(model), link=SoloNode(run)) as swarm:
        assert swarm.private


def test_a_private_shard_is_used_up_before_it_starts_again(model: nn.Module) -> None:
    training = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": BATCH}
    run = local_run(1, training=training, data={"mode": "private"})
    own = TensorDataset(torch.zeros(24, 6), torch.arange(24))
    swarm = joined(SoloNode(run), model, sgd(model), private=True, name="peer-00")
    seen = torch.cat([y for _, y in swarm.batches(own)]).tolist()
    passes = [seen[start : start + 24] for start in range(0, len(seen), 24)]
    assert all(sorted(one) == list(range(24)) for one in passes)
    assert passes[0] != passes[1]


def test_an_empty_dataset_is_rejected_and_changes_nothing(model: nn.Module) -> None:
    start = flat(model).clone()
    for mode in ("private", "assigned"):
        node = SoloNode(local_run(1, data={"mode": mode}))
        empty = TensorDataset(torch.zeros(0, 6), torch.zeros(0, dtype=torch.int64))
        swarm = joined(node, model, sgd(model), private=mode == "private")
        with raises(ConfigError, "empty-dataset"):
            swarm.batches(empty)
        assert node.swarm.payloads == {}
        assert not node.swarm.active
        assert torch.equal(flat(model), start)


def test_leave_is_idempotent(model: nn.Module) -> None:
    node = solo()
    swarm = joined(node, model, sgd(model))
    for _ in range(2):
        swarm.leave()
        assert not node.swarm.active


def test_collate_fn_is_used(points: TensorDataset, model: nn.Module) -> None:
    swarm = joined(solo(), model, sgd(model))
    sizes = [size for size in swarm.batches(points, collate_fn=len)]
    assert sizes == [BATCH] * ROUNDS * STEPS


def test_a_run_spec_without_a_link_is_rejected(model: nn.Module) -> None:
    with raises(ConfigError, "run-file-required"):
        torchbft.join(local_run(1), model, sgd(model))


class WithStandardDefaults(SoloNode):
    """Behaves like a node in another process, which the script's defaults do not reach."""

    start, next_round, submit, outcome = (
        standard_tensor_defaults()(method)
        for method in (SoloNode.start, SoloNode.next_round, SoloNode.submit, SoloNode.outcome)
    )


@pytest.fixture
def other_defaults() -> Iterator[None]:
    """Set defaults that a script might. A tensor created on ``meta`` has no values."""
    torch.set_default_dtype(torch.float64)
    torch.set_default_device("meta")
    yield
    torch.set_default_dtype(torch.float32)
    torch.set_default_device(None)


@pytest.mark.covering
@pytest.mark.parametrize("codec", ["float32", "bfloat16", "int8", "compact", "topk:64:8"])
@pytest.mark.parametrize("contribution", ["pseudo_gradient", "momentum"])
def test_default_dtype_and_device_do_not_change_the_result(
    points: TensorDataset, model: nn.Module, codec: str, contribution: str,
    request: pytest.FixtureRequest,
) -> None:  # fmt: skip
    steps = 1 if contribution == "momentum" else STEPS
    training = {"rounds": 3, "inner_steps": steps, "batch_size": 8, "contribution": contribution}
    aggregation = {"rule": "mean", "codec": codec}
    run = local_run(1, training=training, aggregation=aggregation, data={"samples": 96})

    def trained() -> bytes:
        mine = copy.deepcopy(model)
        optimizer = sgd(mine)
        swarm = joined(WithStandardDefaults(run), mine, optimizer)
        train(swarm, mine, optimizer, points)
        return swarm.state.root()

    expected = trained()
    request.getfixturevalue("other_defaults")
    assert trained() == expected


def test_a_long_round_trains_under_another_default_device(
    points: TensorDataset, request: pytest.FixtureRequest
) -> None:
    """The model has no buffers, and the empty buffer tensors must still be on the CPU."""
    training = {"rounds": 1, "inner_steps": 16, "batch_size": BATCH}
    mine, run = nn.Linear(6, 3), local_run(1, training=training, data={"samples": 96})
    optimizer = sgd(mine)
    request.getfixturevalue("other_defaults")
    swarm = joined(WithStandardDefaults(run), mine, optimizer)
    assert train(swarm, mine, optimizer, points) == 16


def test_join_rejects_a_model_that_members_cannot_agree_on(model: nn.Module) -> None:
    other = nn.Linear(2, 2)
    both = torch.optim.SGD([*model.parameters(), *other.parameters()], lr=0.1)
    node = solo()
    with raises(ConfigError, "foreign-parameters") as caught:
        joined(node, model, both)
    assert "2 parameters" in str(caught.value)
    assert not node.swarm.active, "it has left the run"
    with raises(MisuseError, "not-a-module") as caught:
        joined(solo(), [model, other], both)  # type: ignore[arg-type]
    assert "list" in str(caught.value)
    masked = nn.Sequential(model)
    masked.register_buffer("mask", torch.full((3, 3), -torch.inf).triu(1))
    with raises(ConfigError, "non-finite-tensor") as caught:
        joined(solo(), masked, sgd(masked))
    assert "'mask'" in str(caught.value)
    held = nn.Linear(2, 2)
    held.register_buffer("before", held.weight.data)
    with raises(ConfigError, "aliased-buffer") as caught:
        joined(solo(), held, sgd(held))
    assert "'before'" in str(caught.value)
    small = local_run(1, transport={"max_payload_bytes": 64})
    with raises(ConfigError, "update-too-large") as caught:
        joined(SoloNode(small), model, sgd(model))
    assert "64" in str(caught.value)
