"""A sharded job in each framework, on the CPU with gloo, trains as the same script does alone."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import re
import runpy
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import accelerate
import lightning
import peft
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint.state_dict  # imported once, before the ranks are forked
import transformers
from accelerate.state import AcceleratorState, GradientState
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from msgspec.structs import replace
from safetensors.torch import save_file
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader
from transformers.distributed import DistributedConfig

import small_runs
import torchbft
from checks import raises
from framework_members import BATCH, SAMPLES, STEPS, TOKENS
from rank_processes import run_ranks
from torchbft.integrations import huggingface
from torchbft.integrations import lightning as lightning_integration
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.export.model_config import load_model_config, save_model_config
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.tensors.layout import named_tensors

pytestmark = pytest.mark.slow

ROUNDS, ACCUMULATE = 2, 2
EXAMPLE = Path(__file__).parents[3] / "examples" / "accelerate_loop.py"


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=50, num_hidden_layers=1, **sizes)
    return transformers.LlamaForCausalLM(config)


def lora():
    config = peft.LoraConfig(task_type="CAUSAL_LM", r=2, modules_to_save=["input_layernorm"])
    return peft.get_peft_model(llama(), config)


run_of = partial(
    small_runs.run_of, samples=len(SAMPLES), rounds=ROUNDS, inner_steps=STEPS, batch_size=BATCH,
    accumulate=ACCUMULATE,
)  # fmt: skip


def is_first():
    return not dist.is_initialized() or dist.get_rank() == 0


def link_for(run):
    return SoloNode(run) if is_first() else None


def whole_weights(model):
    tensors = named_tensors(model).items()
    return {
        name: (x.full_tensor() if isinstance(x, DTensor) else x).detach().clone()
        for name, x in tensors
    }


def launch(count, function, **environment):
    """Run ``function()`` in ranks that look as if a launcher had started them on accelerators."""

    def main(rank):
        os.environ.update(environment, ACCELERATE_USE_CPU="true", MASTER_ADDR="127.0.0.1")
        os.environ.update(dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank)))
        os.environ.update(dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(count)))
        # AcceleratorState enables FSDP for a list of device types without the CPU.
        kinds = dict(accelerate.DistributedType.__members__)
        accelerate.state.DistributedType = SimpleNamespace(
            **kinds | {"MULTI_MLU": kinds["MULTI_CPU"]}
        )
        reset_accelerate()
        return function()

    return run_ranks(count, main)


def reset_accelerate():
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


class Record:
    """What one process saw while it trained."""

    def __init__(self):
        self.batches, self.losses, self.agreed, self.weights = [], [], [], {}
        self.is_sharded = False

    def watch(self, callback):
        @callback.on_round
        def keep_agreed(_):
            if is_first():
                state = callback.swarm.state.state_dict()
                self.agreed.append({name: x.clone() for name, x in state.items()})

    def finish(self, model):
        self.is_sharded = any(isinstance(x, DTensor) for x in model.parameters())
        self.weights = whole_weights(model)
        return self


def assert_trains_as(jobs, alone, shares, *, tolerance=1e-4):
    """Compare the ranks of a job with one process. Adjacent ranks may share their samples."""
    alike = len(jobs) // shares
    assert len(alone.losses) == len(jobs[0].agreed) == ROUNDS
    for rank, job in enumerate(jobs):
        assert job.is_sharded
        assert job.batches == jobs[rank - rank % alike].batches
        assert job.losses == pytest.approx(alone.losses, rel=tolerance)
        torch.testing.assert_close(job.weights, jobs[0].agreed[-1], atol=0, rtol=0)
    for start in range(0, ROUNDS * STEPS * ACCUMULATE, ACCUMULATE):

        def samples(records, step=slice(start, start + ACCUMULATE)):
            return sorted(x for each in records for batch in each.batches[step] for x in batch)

        assert samples(jobs[::alike]) == samples([alone])
    # Where a value is near zero, rounding decides the sign that a mask or Adam takes.
    found, expected = (
        torch.cat([x.flatten() for _, x in sorted(each.weights.items())])
        for each in (jobs[0], alone)
    )
    assert found.isclose(expected, atol=tolerance).float().mean() > 0.99


def loss_of(weights, make=llama):
    model = make()
    model.load_state_dict(weights)
    with torch.no_grad():
        return float(model(TOKENS, labels=TOKENS).loss)


def with_trainer(run, model, shares=1, out="out", **settings):
    record, callback = Record(), huggingface.SwarmCallback(run, link=link_for(run))
    record.watch(callback)

    class Watched(transformers.Trainer):
        def training_step(self, model, inputs, *rest):
            record.batches.append(inputs["input_ids"].tolist())
            return super().training_step(model, inputs, *rest)

    defaults = {
        "per_device_train_batch_size": BATCH // shares,
        "per_device_eval_batch_size": len(SAMPLES) // shares,
        "gradient_accumulation_steps": ACCUMULATE,
        "train_sampling_strategy": "sequential",
        "optim": "sgd",
        "learning_rate": 0.5,
        "max_grad_norm": 0.5,
        "eval_strategy": "epoch",
        "save_strategy": "no",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    os.environ.pop("ACCELERATE_USE_FSDP", None)  # an earlier Trainer sets it
    args = transformers.TrainingArguments(out, **defaults | settings)
    trainer = Watched(model, args, None, SAMPLES, SAMPLES, callbacks=[callback])
    trainer.train()
    record.losses = [row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row]
    return record.finish(model)


def fsdp2(**config):
    return {"fsdp": True, "fsdp_config": {"version": 2, **config}}


def test_the_trainer_trains_evaluates_and_saves_with_fsdp2():
    adam = {"optim": "adamw_torch", "learning_rate": 0.01}
    saving = {"save_strategy": "epoch"}
    cases = {
        "mask": (run_of(codec="mask"), llama, saving, {"cpu_ram_efficient_loading": True}),
        "private": (run_of(private=True), llama, adam, {}),
        "lora": (run_of(), lora, adam | saving, {"activation_checkpointing": True}),
    }

    def job():
        found = {
            name: with_trainer(run, make(), 2, name, **settings, **fsdp2(**config))
            for name, (run, make, settings, config) in cases.items()
        }
        found["tensor"] = with_tensor_parallel_trainer(run_of(private=True), 1, **adam)
        with raises(ConfigError, "conflicting-setting") as caught:
            with_trainer(run_of(), llama(), **fsdp2(version=1, sync_module_states=False))
        assert "FSDP2" in caught.value.hint
        return found

    alone = {name: with_trainer(case[0], case[1](), **case[2]) for name, case in cases.items()}
    llama().save_pretrained("base")
    jobs = launch(2, job)
    assert_trains_as([each["tensor"] for each in jobs], alone["private"], 1)
    for name in cases:
        assert_trains_as([each[name] for each in jobs], alone[name], 2)
    first = jobs[0]["mask"]
    assert first.losses == pytest.approx([loss_of(each) for each in first.agreed])
    for count, agreed in enumerate(first.agreed, 1):
        saved = transformers.LlamaForCausalLM.from_pretrained(f"mask/checkpoint-{count * STEPS}")
        torch.testing.assert_close(dict(saved.state_dict()), agreed, atol=0, rtol=0)
    saved = peft.PeftModel.from_pretrained(llama(), f"lora/checkpoint-{ROUNDS * STEPS}")
    torch.testing.assert_close(dict(saved.state_dict()), jobs[0]["lora"].weights)


def with_tensor_parallel_trainer(run, shares, **settings):
    accelerate.Accelerator.multi_device = True  # the device check for tensor parallelism
    config = DistributedConfig(tp_size=2, fsdp_size=shares)
    model = transformers.LlamaForCausalLM.from_pretrained("base", distributed_config=config)
    return with_trainer(run, model, shares, **settings)


def test_context_parallel_ranks_take_the_same_samples():
    """PyTorch has no context-parallel attention for the CPU, so nothing is trained here."""

    def share(rank, **sizes):
        config = accelerate.ParallelismConfig(dp_shard_size=2, **sizes)
        args = SimpleNamespace(process_index=rank, world_size=config.total_size)
        accelerator = SimpleNamespace(parallelism_config=config)
        return huggingface._data_share(SimpleNamespace(args=args, accelerator=accelerator))

    assert [share(rank, cp_size=2, tp_size=2) for rank in range(8)] == [(0, 2)] * 4 + [(1, 2)] * 4
    assert [share(rank, dp_replicate_size=2) for rank in range(4)] == [(n, 4) for n in range(4)]


def test_the_accelerate_example_trains_under_an_fsdp2_config(monkeypatch):
    monkeypatch.setattr(sys, "argv", [str(EXAMPLE)])
    short = {"rounds": ROUNDS, "inner_steps": 4}
    monkeypatch.setattr(
        "torchbft.pytorch.solo.local_run", lambda training: local_run(training=training | short)
    )

    def example():
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            names = runpy.run_path(str(EXAMPLE))
        record = Record().finish(names["model"])
        record.agreed = [names["swarm"].state.state_dict()] if is_first() else []
        return record, re.findall(r"finished; accuracy \S+;", printed.getvalue())

    alone, expected = example()
    # What accelerate launch exports for a config with fsdp_version: 2.
    config = {"VERSION": "2", "AUTO_WRAP_POLICY": "SIZE_BASED_WRAP", "MIN_NUM_PARAMS": "100"}
    config |= {"CPU_RAM_EFFICIENT_LOADING": "true", "RESHARD_AFTER_FORWARD": "true"}
    environment = {f"FSDP_{key}": value for key, value in config.items()}
    (first, printed), (second, _) = launch(2, example, ACCELERATE_USE_FSDP="true", **environment)
    assert printed == expected != []
    for job in (first, second):
        assert job.is_sharded
        torch.testing.assert_close(job.weights, first.agreed[0], atol=0, rtol=0)
        torch.testing.assert_close(job.weights, alone.weights, atol=1e-4, rtol=0)


class Parallel(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.record = llama(), Record()

    def configure_model(self):
        if (mesh := self.device_mesh) is None:
            return
        (layer,) = self.net.model.layers
        if mesh["tensor_parallel"].size() > 1:
            plan = {"gate_proj": ColwiseParallel(), "up_proj": ColwiseParallel()}
            plan["down_proj"] = RowwiseParallel()
            parallelize_module(layer.mlp, mesh["tensor_parallel"], plan)
        if mesh["data_parallel"].size() > 1:
            for module in (layer, self.net):
                fully_shard(module, mesh=mesh["data_parallel"])

    def training_step(self, batch):
        self.record.batches.append(batch["input_ids"].tolist())
        return self.net(**batch).loss

    def validation_step(self, batch):
        if not self.trainer.sanity_checking:
            self.record.losses.append(float(self.net(TOKENS, labels=TOKENS).loss))
        else:
            self.net(**batch)  # leaves the root's parameters gathered before the member joins

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5, momentum=0.5)


def with_lightning(run, shares=1, alike=1, out="out", resume=None):
    module, callback = Parallel(), lightning_integration.SwarmCallback(run, link=link_for(run))
    module.record.watch(callback)
    strategy = ModelParallelStrategy(shares, alike, save_distributed_checkpoint=False)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=shares * alike,
        strategy=strategy if dist.is_initialized() else "auto",
        callbacks=[callback, ModelCheckpoint(out, "{epoch}", save_top_k=-1)],
        accumulate_grad_batches=ACCUMULATE,
        max_epochs=-1,
        **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False),
    )
    # Lightning shuffles private data only in a job, so each step takes all of it.
    data = SAMPLES[: BATCH * ACCUMULATE] if run.data.mode == "private" else SAMPLES
    trainer.fit(
        module, DataLoader(data, BATCH // shares), DataLoader(SAMPLES[:shares]), None, resume
    )
    return module.record.finish(module)


def test_lightning_trains_validates_and_saves_with_fsdp2_or_tensor_parallelism():
    runs = {"mask": run_of(codec="mask"), "private": run_of(private=True)}
    cases = [("mask", 2, 1), ("private", 2, 1), ("private", 1, 2)]
    alone = {name: with_lightning(run, out=name) for name, run in runs.items()}

    def job():
        return [with_lightning(runs[name], dp, tp, f"{name}{dp}") for name, dp, tp in cases]

    for (name, shares, _), *jobs in zip(cases, *launch(2, job), strict=True):
        assert_trains_as(jobs, alone[name], shares)
        assert_epochs_end_agreed(jobs[0], f"{name}{shares}")


def test_every_rank_continues_after_a_restart(tmp_path, monkeypatch):
    def restarted(script, **resuming):
        node = SoloNode(run)
        node.leave = lambda: None
        monkeypatch.setitem(globals(), "link_for", lambda _: node if is_first() else None)
        with monkeypatch.context() as patch, contextlib.suppress(InterruptedError):
            patch.setattr(Swarm, "record", crash)
            script()
        dist.barrier()
        return script(**resuming)

    def crash(swarm, loss):
        if swarm.round:
            raise InterruptedError

    def job():
        swarm = functools.partial(Swarm, residual_folder=tmp_path if is_first() else None)
        monkeypatch.setattr("torchbft.pytorch.session.Swarm", swarm)
        trainer = restarted(lambda: with_trainer(run, llama(), 2, "job", **worst, **fsdp2()))
        fit = functools.partial(with_lightning, run, 2, 1, "fit")
        return trainer, restarted(fit, resume="fit/epoch=0.ckpt")

    run = run_of()  # a reset would return to any momentum that was loaded from the checkpoint
    run = replace(run, training=replace(run.training, inner_state="reset", inner_steps=1))
    worst = {"load_best_model_at_end": True, "greater_is_better": True, "save_strategy": "epoch"}
    alone = with_trainer(run, llama(), **worst), with_lightning(run)
    for trainer, fit in launch(2, job):
        assert trainer.losses == pytest.approx(alone[0].losses, rel=1e-4)
        assert loss_of(trainer.weights) == pytest.approx(trainer.losses[0])
        torch.testing.assert_close(fit.weights, alone[1].weights, atol=1e-4, rtol=0)


def assert_epochs_end_agreed(record, folder):
    for epoch, agreed in enumerate(record.agreed):
        saved = torch.load(f"{folder}/epoch={epoch}.ckpt")["state_dict"]
        torch.testing.assert_close(dict(saved), agreed, atol=0, rtol=0)
        weights = {key.removeprefix("net."): x for key, x in agreed.items()}
        assert record.losses[epoch] == pytest.approx(loss_of(weights))


def test_with_fsdp2_and_tensor_parallelism_only_the_data_parallel_ranks_divide_a_batch():
    run = run_of(codec="mask")
    llama().save_pretrained("base")

    def job():
        # This batch size does not fit, so the callback divides the run's.
        trainer = with_tensor_parallel_trainer(run, 2, per_device_train_batch_size=1)
        return trainer, with_lightning(run, 2, 2, "job")

    alone = with_trainer(run, llama()), with_lightning(run)
    results = list(zip(*launch(4, job), strict=True))
    for jobs, expected in zip(results, alone, strict=True):
        assert_trains_as(jobs, expected, 2)
    assert_epochs_end_agreed(results[1][0], "job")


def with_plain_loop(make, folder):
    """Train with checkpointed, compiled and sharded layers in a job, and store the config."""
    model, run, group = make(), run_of(), dist.group.WORLD
    if group is not None:
        mesh, layers = init_device_mesh("cpu", (2,)), model.get_decoder().layers
        layers[0].self_attn = torch.compile(layers[0].self_attn, backend="eager")
        layers[0] = fully_shard(checkpoint_wrapper(layers[0]), mesh=mesh)
        fully_shard(model, mesh=mesh)
    optimizer = torch.optim.SGD([x for x in model.parameters() if x.requires_grad], lr=0.5)
    swarm = torchbft.join(run, model, optimizer, link=link_for(run), process_group=group)
    if is_first():  # as join does with a member's directory
        folder.mkdir()
        save_model_config(model, folder)
    with torch.compiler.set_stance("force_eager"):
        for count, batch in enumerate(swarm.batches(SAMPLES), 1):
            model(**batch, use_cache=False).loss.backward()
            if count % ACCUMULATE == 0:
                optimizer.step()
                optimizer.zero_grad()
    return whole_weights(model), swarm.state.state_dict() if is_first() else None


def test_a_sharded_model_stores_the_config_that_its_library_loads(tmp_path, caplog):
    def job(_):
        prompted = peft.get_peft_model(
            llama(), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
        )
        fully_shard(prompted, mesh=init_device_mesh("cpu", (2,)))
        if is_first():
            save_model_config(prompted, tmp_path)
            assert "needs every rank" in caplog.text
        return [with_plain_loop(make, tmp_path / make.__name__) for make in (llama, lora)]

    alone = [with_plain_loop(make, tmp_path / f"{make.__name__}0")[0] for make in (llama, lora)]
    for make, expected, (first, agreed), (second, _) in zip(
        (llama, lora), alone, *run_ranks(2, job), strict=True
    ):
        torch.testing.assert_close([first, second], [agreed, agreed], atol=0, rtol=0)
        torch.testing.assert_close(agreed, expected)
        assert loss_of(agreed, make) != loss_of(make().state_dict(), make)
        folder = tmp_path / make.__name__
        config = load_model_config(folder)
        assert config == load_model_config(tmp_path / f"{make.__name__}0")
        for name, content in config.files.items():
            (folder / name).write_text(content)
        if make is llama:
            save_file(agreed, folder / "model.safetensors")
            loaded = transformers.AutoModelForCausalLM.from_pretrained(folder)
        else:
            adapter = {key: agreed[name] for key, name in config.adapter_keys.items()}
            save_file(adapter, folder / "adapter_model.safetensors")
            loaded = peft.PeftModel.from_pretrained(llama(), folder)
        torch.testing.assert_close(dict(loaded.state_dict()), agreed, atol=0, rtol=0)
