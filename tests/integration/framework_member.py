"""One member's script: ``framework_member.py FRAMEWORK [RUN_FILE NAME]``.

With a run file, the script is a member with a real node. Without one, the processes of a DDP job
are the only member of a run in each data mode, and print how far they end from a single process.
"""

import contextlib
import dataclasses
import json
import os
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import torch

import framework_members as members
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.solo import SoloNode


def as_ddp_job(framework: str, mode: str) -> dict[str, object]:
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    os.environ |= {"TORCHELASTIC_RUN_ID": "test", "LOCAL_WORLD_SIZE": str(ranks)}  # as torchrun
    run = members.make_run(private=mode == "private")
    reference = members.plain(members.FrameworkMember(run, members.tiny_gpt2(dropout=0)))
    options = {"link": SoloNode(run) if rank == 0 else None}
    member = members.FrameworkMember(
        run, members.tiny_gpt2(dropout=0), batch_size=members.BATCH // ranks, options=options
    )
    if framework == "with_trainer":
        members.hf_trainer(member).train()
    else:
        if mode == "private":  # keeps the reference's order; Lightning's own sampler shuffles
            member = dataclasses.replace(member, data=members.SAMPLES[rank::ranks])
        trainer = members.lightning_trainer(
            member,
            strategy="ddp",
            devices=ranks,
            use_distributed_sampler=False,
        )
        trainer.fit(members.Module(member))
    distance = (member.weights() - reference.weights()).abs().max().item()
    return {"exchanges": member.exchanges, "distance": distance}


def with_node(framework: str, run_file: str, name: str) -> dict[str, object]:
    member = members.FrameworkMember(
        load_run(Path(run_file)), run_file=run_file, options={"name": name}
    )
    print("ready", flush=True)
    sys.stdin.read()  # all members start together, however long their imports took
    getattr(members, framework)(member)
    swarm = member.swarm or member.callback.swarm
    return {
        "status": swarm.over.status,
        "root": swarm.state.root().hex(),
        "agreed": member.holds_agreed_model(),
        "exchanges": member.exchanges,
    }


if __name__ == "__main__":
    if len(sys.argv) == 2:
        with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
            results = [as_ddp_job(sys.argv[1], mode) for mode in ("assigned", "private")]
        torch.distributed.destroy_process_group()
    else:
        results = [with_node(*sys.argv[1:])]
    sys.stdout.write("".join(f"\nRESULT {json.dumps(each)}\n" for each in results))
