"""The ranks of a member are audited, and audit, together."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import torchbft
from audit_tasks import Plain, tiny_run
from audited_loops import AuditedNode, all_pass, keeping_files_in
from rank_processes import run_ranks
from thinning import further

DATA = Plain().train_set


def audited_run(kind, run, folder, *, audits, dropout=0.0, scale=1.0):
    """Return rank 0's verdicts, final root and fingerprints."""

    def train_step(model, optimizer, batch):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(batch[0] * scale), batch[1]).backward()
        if kind != "tp":
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()

    def main(rank):
        torch.manual_seed(0)
        block = nn.Sequential(nn.Linear(6, 10), nn.Tanh(), nn.Linear(10, 7))
        model = nn.Sequential(block, nn.Dropout(dropout), nn.Linear(7, 3))
        model[2].bias.requires_grad_(False)
        if kind == "ddp":
            model = DistributedDataParallel(model)
        elif kind == "tp":
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(block, init_device_mesh("cpu", (2,)), plan)
        for module in (block, model) if kind == "fsdp" else ():
            fully_shard(module, mesh=init_device_mesh("cpu", (2,)))
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, foreach=False)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        node = None if rank else AuditedNode(run, folder, audits=audits)
        group = None if kind == "single" else dist.group.WORLD
        with keeping_files_in(folder):
            swarm = torchbft.join(run, model, optimizer, scheduler, link=node, process_group=group)
        swarm.audit_with(train_step, DATA)
        swarm.on_round(torch.no_grad()(lambda _: float(model(DATA.tensors[0]).mean())))
        for batch in swarm.batches(DATA):
            train_step(model, optimizer, batch)
            scheduler.step()
        return node and (node.verdicts, swarm.state.root(), node.setup)

    return main(0) if kind == "single" else run_ranks(2, main)[0]


@pytest.mark.parametrize(
    ("member", "auditor", "settings"),
    [
        ("fsdp", "single", {}),
        pytest.param("single", "fsdp", {"overlap": True}, marks=pytest.mark.slow),
        further("ddp", "tp", {}),
        further("fsdp", "ddp", {"overlap": True}),
    ],
)
def test_members_of_any_layout_pass_each_others_audits(member, auditor, settings, tmp_path):
    run = tiny_run("mask", rounds=2, inner_steps=2, inner_state="keep", **settings)
    audited_run(member, run, tmp_path, audits=False)
    verdicts, _, _ = audited_run(auditor, run, tmp_path, audits=True)
    assert len(verdicts) == 2
    assert all_pass(verdicts) == (auditor != "tp"), "that script does not clip"


@pytest.mark.slow
def test_dropout_replays_with_as_many_ranks_and_leaves_no_trace(tmp_path):
    run = tiny_run("mask", rounds=2, inner_steps=2, inner_state="keep")
    _, root, setup = audited_run("fsdp", run, tmp_path, audits=False, dropout=0.25)
    verdicts, own_root, _ = audited_run("fsdp", run, tmp_path, audits=True, dropout=0.25)
    assert (len(verdicts), all_pass(verdicts), own_root) == (2, True, root)
    assert (
        audited_run("single", run, tmp_path, audits=False, dropout=0.25)[2]["step"] != setup["step"]
    )


@pytest.mark.slow
def test_a_sharded_auditor_fails_a_cheater(tmp_path):
    run = tiny_run("mask", rounds=2, inner_steps=2, inner_state="keep")
    audited_run("single", run, tmp_path, audits=False, scale=1.01)
    verdicts, _, _ = audited_run("fsdp", run, tmp_path, audits=True)
    assert [found[:3] for found in verdicts] == [[True] * 3] * 2
