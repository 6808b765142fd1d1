"""One of four ranks that generate together: ``drafting_ranks.py DIRECTORY``.

It saves {case: (whether the text is the plain model's, number of passes)} in ``DIRECTORY/RANK.pt``.
"""

import os
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import torchbft

RANKS, TOKENS = 4, 16
DRAFTS = {
    "honest": lambda draft: draft,
    "wrong": lambda draft: (draft + 1) % 256,
    "not tokens": lambda draft: draft + 10**9,
}

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1] / "support"))
    import tiny_models

    directory, rank, results = sys.argv[1], int(os.environ["RANK"]), {}
    store = f"file://{directory}/store"
    dist.init_process_group("torchbft", store, timedelta(seconds=60), RANKS, rank)
    model = tiny_models.build("Llama")
    options = {"input_ids": torch.tensor([[1, 2, 30]]), "max_new_tokens": TOKENS, "do_sample": True}
    torch.manual_seed(3)
    expected = model.generate(**options)
    for case, change in DRAFTS.items():
        lies = {
            0: lambda kind, tensor, change=change: change(tensor) if kind == "draft" else tensor
        }
        parallel, passes = torchbft.parallelize(model, lies=lies), []
        parallel.register_forward_pre_hook(lambda *_, passes=passes: passes.append(1))
        found = parallel.generate(**options, seed=3, assistant_model=model)
        results[case] = torch.equal(found, expected) and not parallel.excluded, len(passes)
    dist.destroy_process_group()
    torch.save(results, f"{directory}/{rank}.pt")
