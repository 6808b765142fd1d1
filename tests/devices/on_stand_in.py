"""What needs torch's CUDA code. ``test_devices.py`` runs this file with the stand-in GPU."""

import json
import logging
import runpy
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import stand_in_kernels
import torch
import torch.distributed as dist
from torch import nn

import tiny_models
import torchbft
import torchbft.rl
from checks import raises
from device_tasks import CPU, DATA, Classify, loss_of, small_model, small_run
from judging_node import JudgingNode
from sharded_models import check_generate, check_shards_from_files
from thinning import further
from torchbft.calibration import device as trial
from torchbft.cli.main import main
from torchbft.features.audit.bench import SoloMember
from torchbft.features.audit.calibration import calibrate_audit
from torchbft.features.audit.interface import Duty
from torchbft.features.audit.trainer.device_settings import device_warnings
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.primitives.errors import ConfigError, MisuseError, PreconditionError
from torchbft.pytorch.devices import can_fork
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.pytorch.joining.start_state import materialize_
from torchbft.pytorch.randomness import RoundRandomness
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.rl import Characters

CUDA = torch.device("cuda", 0)
torch.cuda.init()


@pytest.fixture(autouse=True)
def working_gpu():
    yield
    stand_in_kernels.status.value = 0


def test_the_stand_in_has_cudas_rules():
    ones = torch.ones(3, device=CUDA)
    assert (ones + ones).tolist() == [2, 2, 2]
    assert not can_fork()
    with pytest.raises(RuntimeError, match="same device"):
        ones + torch.ones(3)
    with pytest.raises(RuntimeError, match="device-side assert"):
        ones[torch.tensor([3], device=CUDA)]
    with pytest.raises(RuntimeError, match="device-side assert"):
        torch.cuda.synchronize()


@pytest.mark.parametrize(("first", "second"), [(CPU, CUDA), (CUDA, CPU)])
def test_a_member_restarts_on_another_device(first, second, tmp_path):
    run = trial._trial_run("mask")
    crashing = trial._Node(run)
    crashing.crash_at = 1
    with suppress(InterruptedError):
        trial._train(first, run, crashing, tmp_path)
    resumed = trial._train(second, run, trial._Node(run, resume=crashing.state), tmp_path)
    expected = trial._train(CPU, run)
    torch.testing.assert_close(resumed.parameters_D, expected.parameters_D, atol=1e-4, rtol=0)


def gradients_of(model):
    return [each.grad for each in model.parameters() if each.grad is not None]


@pytest.mark.parametrize("is_referenced", [False, True])
def test_a_judge_leaves_the_loops_gradients_as_they_were(is_referenced):
    """The loop reads its gradients in the next step, perhaps through references of its own."""
    run = local_run(
        training={"rounds": 2, "inner_steps": 2}, data={"mode": "private"}, screening={}
    )
    model, node = small_model().to(CUDA), JudgingNode(run)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    swarm = torchbft.join(run, model, optimizer, link=node, private=True)
    swarm.score_with(loss_of)
    expected, references = [], []
    for batch in swarm.batches(DATA):
        gradients = references or gradients_of(model)
        assert len(gradients) == len(expected)
        assert all(map(torch.equal, expected, (each.cpu() for each in gradients), strict=True))
        del gradients
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
        expected = [each.cpu() for each in gradients_of(model)]
        references = gradients_of(model) if is_referenced else []
    assert (len(node.dropped), node.causes) == (2, [])


# --- Errors in kernels ----------------------------------------------------------------------------


class ShortPolicy(nn.Module):
    def __init__(self, is_embedded):
        super().__init__()
        self.tokens, self.places = nn.Embedding(4, 4), nn.Embedding(6, 4)
        self.look_up = self.places if is_embedded else lambda at: self.places.weight[at]

    def forward(self, ids):
        return self.tokens(ids) + self.look_up(torch.arange(ids.shape[1], device=ids.device))


class LongAnswers(torchbft.rl.Task):
    tokenizer, prompts, max_new_tokens = Characters("abc"), ("a", "ab", "c"), 16

    def build_model(self):
        raise NotImplementedError

    def encode(self, prompt):
        return [99] if prompt == "c" else super().encode(prompt)

    def reward(self, prompt, completion):
        return float(len(completion))


@pytest.mark.parametrize("is_embedded", [True, False])
def test_the_context_length_and_bad_prompts_are_found_without_harm(is_embedded):
    policy = ShortPolicy(is_embedded)
    expected = LongAnswers().evaluate(policy)
    assert LongAnswers().evaluate(policy.to(CUDA)) == expected


class Permuting(Classify):
    """Its model has a buffer of indices, which is part of an opened state."""

    def build_model(self):
        model = super().build_model()
        model.register_buffer("order", torch.arange(8, device=self.device))
        return model

    def loss(self, model, batch, rng):
        return loss_of(model, [each.to(self.device)[model.order] for each in batch])


@pytest.fixture
def trapped(tmp_path, monkeypatch):
    """Return a judge on the GPU, an honest round, and one with bad indices after its first step."""
    run = small_run(tables={"audit": {"rate": 1.0}}, inner_steps=5)
    cheater, honest = (SoloMember(Permuting(CPU), run, tmp_path) for _ in range(2))
    clean = honest.present(honest.train())
    work = cheater.audits.replica.work
    snapshot = work.snapshot

    def forged():
        state = snapshot()
        is_forged = work.steps_done == 1
        return state | {"buffer/order": torch.full((8,), 99)} if is_forged else state

    claim = cheater.train()
    monkeypatch.setattr(work, "snapshot", forged)
    monkeypatch.setattr(cheater.audits, "_state_at_low", lambda task: {})
    trap = cheater.present(claim)
    auditor = MemberAudits(Permuting(CUDA), run, "auditor", tmp_path)

    def judge(presented, *task):
        return run_to_end(auditor.run_task(presented.task(*task), tmp_path))

    return judge, clean, trap


def test_a_state_that_trips_an_assertion_fails_its_member_and_no_other(trapped):
    judge, clean, trap = trapped
    assert not judge(clean, Duty.JUDGE, 2).is_failure
    assert judge(trap, Duty.JUDGE, 2).is_failure
    assert stand_in_kernels.status.value
    with pytest.raises(RuntimeError, match="device-side assert"):
        judge(clean, Duty.JUDGE, 2)


def test_a_bisection_names_the_half_that_trips_an_assertion(trapped):
    judge, _, trap = trapped
    assert judge(trap, Duty.LOCATE, 3, 1, 5).step == 3


# --- Settings that audits depend on ---------------------------------------------------------------


def test_settings_that_break_audits_are_named(monkeypatch):
    def warnings(model, tolerance=2e-4):
        return " ".join(device_warnings(model, tolerance))

    linear, convolution = nn.Linear(2, 2).to(CUDA), nn.Conv1d(2, 2, 1).to(CUDA)
    assert not warnings(nn.Conv1d(2, 2, 1))
    assert "use_deterministic_algorithms" in warnings(linear)
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: True)
    assert not warnings(linear)
    assert "cudnn.allow_tf32 = False" in warnings(convolution)
    assert not warnings(convolution, 1e-2)
    torch.set_float32_matmul_precision("high")
    assert "matmul.allow_tf32 = False" in warnings(linear)
    torch.set_float32_matmul_precision("highest")
    with torch.backends.cudnn.flags(benchmark=True):
        assert "cudnn.benchmark = False" in warnings(linear)
    monkeypatch.setattr(torch, "is_deterministic_algorithms_warn_only_enabled", lambda: True)
    assert "warn_only" in warnings(linear)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ('"cuda" if torch.cuda.is_available() else "cpu"', ""),
        ('"cuda"', "No CUDA GPUs"),
        ('"cuda", 0.5', "draws random numbers on cuda"),
    ],
)
def test_a_gpu_task_is_calibrated_against_the_cpu(arguments, reason, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("torchbft.features.audit.calibration.available_widths", lambda: ["default"])
    (tmp_path / "task.py").write_text(
        "import torch, device_tasks\n"
        "class Mine(device_tasks.Classify):\n"
        f"    def __init__(self): super().__init__({arguments})\n"
    )
    settings = f"{tmp_path / 'task.py'}:Mine", 1, 2, 8, print
    if reason:
        with pytest.raises(ConfigError, match=reason):
            calibrate_audit(*settings)
        return
    with caplog.at_level(logging.WARNING):
        assert calibrate_audit(*settings).device == "cuda"
    assert "use_deterministic_algorithms" in caplog.text


# --- Offloading -----------------------------------------------------------------------------------


def test_offloaded_shards_stay_on_the_cpu_and_the_gpus_generator_is_seeded():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with torch.device("meta"):
            model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        mesh = init_device_mesh("cuda", (1,))
        fully_shard(model[0], mesh=mesh, offload_policy=CPUOffloadPolicy(pin_memory=False))
        fully_shard(model[1], mesh=mesh)
        run = small_run(tables={"task": {"start_root": "00" * 32}})
        materialize_(ModelInventory.of(model), run)
        assert [each.weight.to_local().device for each in model] == [CPU, CUDA]

        def draw(number):
            RoundRandomness(model[0]).seed(b"key", "round", number)
            return torch.rand(4, device=CUDA).tolist()

        assert draw(1) == draw(1) != draw(2)
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("offloads_gradients", [False, True])
def test_torchaos_offloading_optimizer_steps_the_agreed_model(offloads_gradients):
    from torchao.optim import CPUOffloadOptimizer

    def train(make_optimizer):
        model, run = small_model().to(CUDA), small_run(tables={"outer": {}})
        optimizer = make_optimizer(model.parameters())
        swarm = torchbft.join(run, model, optimizer, link=SoloNode(run, void=[1]))
        for batch in swarm.batches(DATA):
            loss_of(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
        return swarm.state.parameters_D

    options = {"offload_gradients": offloads_gradients, "minimal_size": 0, "lr": 0.01}
    torch.manual_seed(0)
    offloaded_D = train(lambda x: CPUOffloadOptimizer(x, torch.optim.AdamW, **options))
    torch.manual_seed(0)
    torch.testing.assert_close(offloaded_D, train(lambda x: torch.optim.AdamW(x, lr=0.01)))


def test_a_model_that_accelerate_has_offloaded_gets_advice_that_works():
    import accelerate

    model = nn.Sequential(nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters())
    accelerate.cpu_offload(model, CUDA)
    run = small_run(tables={"task": {"start_root": "00" * 32}})
    with raises(MisuseError, "uninitialized-tensor") as caught:
        torchbft.join(run, model, optimizer, link=SoloNode(run))
    assert "device_map" in caught.value.hint


@pytest.mark.parametrize(
    ("ranks", "wanted", "device"),
    [(1, None, CUDA), (2, None, CPU), (1, "cpu", CPU), (2, "cuda", None), (1, "xpu", None)],
)
def test_the_pretraining_example_gives_each_rank_a_device(ranks, wanted, device, monkeypatch):
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "pretrain.py"))
    for name, value in {
        "RANK": ranks - 1,
        "LOCAL_RANK": ranks - 1,
        "LOCAL_WORLD_SIZE": ranks,
    }.items():
        monkeypatch.setenv(name, str(value))
    arguments = ["--save-start", "unused", *(["--device", wanted] if wanted else [])]
    if device is None:
        with pytest.raises(SystemExit):
            example["parse"](arguments)
    else:
        assert example["parse"](arguments).device == device


# --- doctor, which changes torch's settings and so comes last -------------------------------------


@pytest.mark.parametrize(
    "planned", [["two bits"], further(["compact", "two bits"])], ids=" and ".join
)
def test_doctor_passes_the_gpu(planned, capsys, monkeypatch):
    monkeypatch.setattr(trial, "PLANNED_CODECS", {x: trial.PLANNED_CODECS[x] for x in planned})
    assert main(["doctor", "--device", "--json"]) == 0
    findings = {each["check"]: each for each in json.loads(capsys.readouterr().out)["findings"]}
    assert {each["state"] for each in findings.values()} == {"ok"}
    assert "stand-in" in findings["device"]["detail"]
    assert {"codec mask", "restart", "repeat", "gradients in tf32"} <= findings.keys()
    assert "the peak of memory is" in findings["planned run with two bits"]["detail"]


@pytest.mark.parametrize(
    "check",
    [
        "codec float32",
        further("planned run with compact"),
        "repeat",
        "restart",
        "gradients in float32",
    ],
)
def test_each_check_finds_a_broken_kernel(check, monkeypatch):
    correct, noise = stand_in_kernels.run_on_cpu, torch.Generator().manual_seed(0)

    def broken(operator, *arguments):
        result = correct(operator, *arguments)
        if operator._opname != "embedding_dense_backward":
            return result
        return torch.randn(result.shape, generator=noise)

    monkeypatch.setattr(stand_in_kernels, "run_on_cpu", broken)
    with pytest.raises(trial.DeviceError):
        trial.DeviceTrial().checks()[check]()


def test_doctor_finds_a_download_that_is_not_awaited(monkeypatch):
    monkeypatch.setattr(trial.transfer._Download, "finish", lambda self: self.target_B.zero_())
    with pytest.raises(trial.DeviceError):
        trial.DeviceTrial().checks()["transfer"]()


def judge_reversed_update(folder, loss):
    """Train a probability upwards from 0.01. With the reversed update, it gets less far."""
    run = local_run(
        training={"rounds": 1, "inner_steps": 1}, data={"mode": "private"}, screening={}
    )
    model = nn.Linear(1, 1, bias=False, device=CUDA)
    nn.init.constant_(model.weight, 0.01)
    optimizer = torch.optim.SGD(model.parameters(), 0.8)
    node = JudgingNode(run)
    swarm = Swarm(run, node, model, [optimizer], private=True, residual_folder=folder)
    swarm.score_with(loss)
    with suppress(RuntimeError):
        for batch in swarm.batches(torch.ones(64, 1)):
            (-model(batch.to(CUDA)).mean()).backward()
            optimizer.step()
    has_tripped = bool(stand_in_kernels.status.value)
    stand_in_kernels.status.value = 0  # as a restart does
    return node, has_tripped


def test_a_candidate_that_trips_an_assertion_is_rejected_and_does_not_trip_another(tmp_path):
    def loss(model, batch):
        output = model(batch)  # the loop moves the batch, so the judge has to
        is_halfway = (output - 0.4).abs() < 0.25
        return nn.functional.binary_cross_entropy(output - is_halfway.float(), batch)

    node, has_tripped = judge_reversed_update(tmp_path, loss)
    assert (has_tripped, node.dropped, node.causes) == (True, [tuple("abcd")], ["device"])
    node, has_tripped = judge_reversed_update(tmp_path, loss)
    assert (has_tripped, node.dropped, node.causes) == (False, [("c",)], [])


def test_a_judge_rests_after_a_second_assertion_from_an_unknown_kernel(tmp_path):
    def loss(model, batch):
        value = -model(batch).mean().item()
        stand_in_kernels.status.value = stand_in_kernels.ERROR_ASSERT * (-0.6 < value < -0.2)
        return value

    assert [judge_reversed_update(tmp_path, loss)[1] for _ in range(3)] == [True, True, False]


def test_tensor_parallelism_runs_on_cuda(tmp_path, monkeypatch):
    covered = partial(
        ThreadPoolExecutor, initializer=lambda: stand_in_kernels.Kernels().__enter__()
    )
    monkeypatch.setattr("torchbft.inference.tensor_parallel.parallel.ThreadPoolExecutor", covered)
    check_generate("Llama", CUDA)
    check_shards_from_files(CUDA, tmp_path)


def test_tensor_parallelism_rejects_what_would_make_honest_ranks_differ(request):
    parallel = torchbft.parallelize(tiny_models.build("GPT2").to(CUDA), 4)
    with raises(PreconditionError, "cannot-generate"):
        parallel.generate(inputs_embeds=torch.ones(1, 2, 32, device=CUDA), do_sample=True)
    matmul = torch.backends.cuda.matmul
    request.addfinalizer(partial(setattr, matmul, "fp32_precision", matmul.fp32_precision))
    matmul.fp32_precision = "tf32"
    with raises(PreconditionError, "low-matmul-precision"):
        parallel(torch.ones(1, 2, dtype=torch.int64, device=CUDA))
