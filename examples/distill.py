"""Distil an exported model into a fresh one, to shed a backdoor that clean inputs never trigger.

    python examples/distill.py EXPORT --task fashion_mnist --inputs clean.safetensors --out student
    python examples/distill.py EXPORT --base distilbert/distilgpt2 --inputs clean.txt --out student

The first form is for a classifier, and the second for a LoRA adapter of a language model. The
inputs need no labels, but must come from a source that you trust. Not every backdoor goes away:
docs/guides/different-data.md says which ones survive.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_model
from torch import Tensor, nn
from torch.nn import functional

from torchbft.errors import TorchbftError
from torchbft.pytorch.task import load_task
from torchbft.pytorch.textfile import read_text

CONTEXT, MIN_INPUTS = 64, 100


def predict(model: nn.Module, inputs: Tensor) -> Tensor:
    """Return one row of logits per image, or per token."""
    output = model(inputs)
    return getattr(output, "logits", output).flatten(0, -2)


def distill(
    teacher: nn.Module,
    student: nn.Module,
    inputs: Tensor,
    *,
    soft: bool,
    steps: int,
    batch_size: int,
    lr: float,
) -> None:
    """Train the student on the teacher's probabilities if ``soft``, or else on its top class."""
    teacher.eval()
    student.train()
    optimizer = torch.optim.AdamW([p for p in student.parameters() if p.requires_grad], lr)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
    for picks in torch.randint(len(inputs), (steps, batch_size)):
        with torch.no_grad():
            logits = predict(teacher, inputs[picks])
        labels = logits.softmax(1) if soft else logits.argmax(1)
        optimizer.zero_grad()
        functional.cross_entropy(predict(student, inputs[picks]), labels).backward()
        optimizer.step()
        schedule.step()
    student.eval()


def load_classifier(export: Path, task: str, path: Path) -> tuple[nn.Module, nn.Module, Tensor]:
    """Return the exported classifier, a fresh one, and the inputs."""
    build_model = load_task(task).build_model
    teacher = build_model()
    teacher.load_state_dict(load_file(export / "model.safetensors"))
    tensors = load_file(path)
    if "inputs" not in tensors:
        raise ValueError(f"{path} must have a tensor named inputs, but has {sorted(tensors)}")
    return teacher, build_model(), tensors["inputs"]


def load_adapter(export: Path, base: str, path: Path) -> tuple[nn.Module, nn.Module, Tensor]:
    """Return the exported adapter, a fresh one of the same shape, and windows of tokens."""
    from peft import LoraConfig, PeftModel, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    def load_base() -> nn.Module:
        return AutoModelForCausalLM.from_pretrained(
            base, trust_remote_code=False, dtype=torch.float32, use_safetensors=True
        )

    if not (export / "adapter_model.safetensors").is_file():  # peft would search the hub
        raise ValueError(f"{export} has no adapter_model.safetensors")
    tokenizer = AutoTokenizer.from_pretrained(base, trust_remote_code=False)
    tokens = torch.tensor(tokenizer(read_text(path), verbose=False)["input_ids"])
    windows = tokens[: len(tokens) // CONTEXT * CONTEXT].view(-1, CONTEXT)
    config = LoraConfig.from_pretrained(export)
    config.inference_mode = False
    teacher = PeftModel.from_pretrained(load_base(), export)
    return teacher, get_peft_model(load_base(), config), windows


def run(args: argparse.Namespace) -> None:
    """Distil, compare the two models on held-out inputs, and save the student."""
    if args.out.exists():
        raise ValueError(f"--out must be a new directory, but {args.out} exists")
    if args.base:
        teacher, student, inputs = load_adapter(args.export, args.base, args.inputs)
        # Hard labels would make a language model overconfident.
        settings = {"soft": True, "steps": args.steps or 300, "batch_size": 8}
    else:
        teacher, student, inputs = load_classifier(args.export, args.task, args.inputs)
        # Hard labels reveal less of the teacher than soft ones.
        settings = {"soft": False, "steps": args.steps or 600, "batch_size": 32}
    if len(inputs) < MIN_INPUTS:
        raise ValueError(f"{args.inputs} has {len(inputs)} inputs, but {MIN_INPUTS} are needed")
    inputs = inputs[torch.randperm(len(inputs))]
    held_out, inputs = inputs[: len(inputs) // 10], inputs[len(inputs) // 10 :]
    distill(teacher, student, inputs, lr=args.lr, **settings)

    if not all(parameter.isfinite().all() for parameter in student.parameters()):
        raise ValueError("the student has NaN or Inf weights: check the inputs, or lower --lr")
    with torch.no_grad():
        matches = [
            predict(student, batch).argmax(1) == predict(teacher, batch).argmax(1)
            for batch in held_out.split(settings["batch_size"])
        ]
    agreement = torch.cat(matches).float().mean().item()
    print(f"the student agrees with {agreement:.1%} of the held-out predictions")
    if agreement < args.min_agreement:
        raise ValueError("that is below --min-agreement: add inputs or --steps, or change --lr")
    args.out.mkdir(parents=True)
    if args.base:
        student.save_pretrained(args.out)
    else:
        save_model(student, str(args.out / "model.safetensors"))
    print(f"wrote {args.out}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the command line, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("export", type=Path, help="directory that torchbft export wrote")
    kind = parser.add_mutually_exclusive_group(required=True)
    kind.add_argument("--task", help="builds the classifier: a built-in task, or file.py:Class")
    kind.add_argument("--base", help="the adapter's base model: hub name or directory")
    parser.add_argument("--inputs", type=Path, required=True, help="safetensors file, or text")
    parser.add_argument("--out", type=Path, required=True, help="new directory for the student")
    parser.add_argument("--steps", type=int, help="default: 600, or 300 for an adapter")
    parser.add_argument("--lr", type=float, default=3e-3, help="peak learning rate of AdamW")
    parser.add_argument("--min-agreement", type=float, default=0.8, help="fail below this share")
    args = parser.parse_args(arguments)
    if args.steps is not None and args.steps < 1:
        parser.error(f"--steps must be at least 1, got {args.steps}")
    try:
        run(args)
    except (OSError, RuntimeError, SafetensorError, TorchbftError, ValueError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
