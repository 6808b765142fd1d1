"""Fine-tune a pretrained language model with LoRA: transformers, peft and ``torchbft.join``.

python examples/finetune_lora.py                                   # alone, in this process
python examples/finetune_lora.py run.toml [NAME] --text mine.txt   # as a member of a run

Needs ``pip install '.[huggingface]'``. Each member trains on its own text, so create the run with
``torchbft init --private``; docs/tutorials/consortium.md has the commands.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import TensorDataset
from transformers import AutoModelForCausalLM, AutoTokenizer

import torchbft
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.lora import DEFAULT_TEXT
from torchbft.pytorch.textfile import read_text

CONTEXT, HELD_OUT = 64, 8

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("run", nargs="?", help="run file; without one, train alone")
parser.add_argument("name", nargs="?", help="this member, if the directory has keys of several")
parser.add_argument("--model", default="distilbert/distilgpt2", help="hub name or directory")
parser.add_argument("--text", type=Path, default=DEFAULT_TEXT, help="this member's text file")
parser.add_argument("--lr", type=float, default=2e-3, help="learning rate")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model, trust_remote_code=False)
tokens = tokenizer(read_text(args.text), verbose=False)["input_ids"]
if len(tokens) < (needed := 2 * HELD_OUT * CONTEXT):
    parser.error(f"{args.text} has {len(tokens)} tokens, but at least {needed} are needed")
windows = torch.tensor(tokens).unfold(0, CONTEXT, CONTEXT)
train_set, held_out = TensorDataset(windows[:-HELD_OUT]), windows[-HELD_OUT:]

torch.manual_seed(0)  # all members must start from the same adapter
device = "cuda" if torch.cuda.is_available() else "cpu"
base = AutoModelForCausalLM.from_pretrained(
    args.model, trust_remote_code=False, dtype=torch.float32, use_safetensors=True
)
lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
model = get_peft_model(base, lora).to(device)
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=args.lr)


def loss_of(batch: torch.Tensor) -> torch.Tensor:
    """Return the next-token loss on a batch of token windows."""
    batch = batch.to(device)
    return model(input_ids=batch, labels=batch, use_cache=False).loss


@torch.no_grad()
def held_out_loss() -> float:
    """Return the loss on the windows that are not trained on."""
    model.eval()
    loss = loss_of(held_out).item()
    model.train()
    return loss


print(f"base model: held-out loss {held_out_loss():.4f}")

run, link = args.run, None
if run is None:
    sizes = {"rounds": 4, "inner_steps": 5, "batch_size": 2}
    run = local_run(training=sizes, data={"mode": "private"})
    link = SoloNode(run)

swarm = torchbft.join(run, model, optimizer, private=True, link=link, name=args.name)
swarm.score_with(lambda _, batch: loss_of(batch[0]), train_set)


@swarm.on_round
def evaluate(round: int) -> tuple[dict[str, float], int]:
    """Evaluate the agreed adapter, which is loaded after each round."""
    loss = held_out_loss()
    print(f"round {round}: held-out loss {loss:.4f}")
    return {"loss": loss}, len(held_out)


for (batch,) in swarm.batches(train_set):
    optimizer.zero_grad()
    loss_of(batch).backward()
    optimizer.step()

print(f"{swarm.over.status}; agreed root {swarm.state.root().hex()}")
