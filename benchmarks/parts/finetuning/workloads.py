"""Pretrained models, each with its data.

The texts are those of Debian's ``fortunes``, whose files give the topics.

Shape suffixes: S samples, T tokens.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from parts.arena.workloads import Workload, load
from torchbft.pytorch.tasks import get_task

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
GPT = "distilbert/distilgpt2"
FORTUNES = Path("/usr/share/games/fortunes")
TOPICS = (
    *("art", "computers", "definitions", "knghtbrd", "men-women"),
    *("politics", "science", "songs-poems", "work", "zippy"),
)
TOKENS = 16
SCHEDULE = {"rounds": 6, "inner_steps": 20}


def resnet(samples: int = 20_000) -> Workload:
    """Train all of ResNet-18 on Fashion-MNIST."""
    import timm

    def normalize(_: nn.Module, inputs: tuple[Tensor]) -> Tensor:
        padded = functional.pad(inputs[0].view(-1, 1, 28, 28), [2] * 4)
        return ((padded / 255 - 0.286) / 0.353).repeat(1, 3, 1, 1)

    def build() -> nn.Module:
        model = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)
        model.register_forward_pre_hook(normalize)
        return model

    task = get_task("fashion_mnist")
    images, labels_S = task.train_set[:samples]
    data = TensorDataset(images, labels_S), labels_S, task.test_set[:1_000]
    return Workload(build, *data, is_accuracy=True, batch_size=32, learning_rate=1e-3, **SCHEDULE)


def long_resnet() -> Workload:
    """The same for 1,000 steps on all the images. torchbft plans its own rounds for them."""
    return replace(resnet(60_000), rounds=10, inner_steps=100)


class TopicClassifier(nn.Module):
    """MiniLM with a new head."""

    def __init__(self) -> None:
        from transformers import AutoModelForSequenceClassification

        super().__init__()
        pretrained = AutoModelForSequenceClassification.from_pretrained
        self.encoder = pretrained(MINILM, num_labels=len(TOPICS))

    def forward(self, tokens_ST: Tensor) -> Tensor:
        """Return the logits."""
        return self.encoder(tokens_ST, attention_mask=tokens_ST != 0).logits


def minilm() -> Workload:
    """Train all of MiniLM to find a text's topic from its beginning."""
    tokens_ST, topics_S = _texts(MINILM, TOKENS, pads=True)
    held = 600
    train_set = TensorDataset(tokens_ST[held:], topics_S[held:])
    data = train_set, topics_S[held:], (tokens_ST[:held], topics_S[:held])
    return Workload(
        TopicClassifier, *data, is_accuracy=True, batch_size=16, learning_rate=1e-4, **SCHEDULE
    )


def lora() -> Workload:
    """Train a LoRA adapter of distilgpt2 to continue the texts.

    The base is bfloat16 if the CPU has instructions for that. Without them, float32 is faster.
    """
    import peft
    from transformers import AutoModelForCausalLM

    def build() -> nn.Module:
        config = peft.LoraConfig(r=8, lora_alpha=16, fan_in_fan_out=True, task_type="CAUSAL_LM")
        dtype = torch.bfloat16 if torch.cpu._is_avx512_bf16_supported() else torch.float32
        base = AutoModelForCausalLM.from_pretrained(GPT, dtype=dtype)
        return peft.get_peft_model(base, config)

    tokens_ST, topics_S = _texts(GPT, TOKENS + 1, pads=False)
    held = 128
    pairs = TensorDataset(tokens_ST[:, :-1], tokens_ST[:, 1:])
    data = TensorDataset(*pairs[held:]), topics_S[held:], pairs[:held]
    return Workload(build, *data, is_accuracy=False, batch_size=4, learning_rate=2e-3, **SCHEDULE)


def _texts(model: str, length: int, *, pads: bool) -> tuple[Tensor, Tensor]:
    """Return each distinct text's first tokens and its topic, shuffled."""
    from transformers import AutoTokenizer

    if not (FORTUNES / TOPICS[0]).exists():
        raise SystemExit(f"{FORTUNES} lacks the texts; install Debian's package fortunes")
    topics = {}
    for number, topic in enumerate(TOPICS):
        texts = (FORTUNES / topic).read_text("latin1").split("\n%\n")
        topics |= dict.fromkeys(filter(str.strip, texts), number)
    tokenizer = AutoTokenizer.from_pretrained(model)
    encoded = tokenizer([*topics], max_length=length, truncation=True, padding=pads).input_ids
    pairs = zip(encoded, topics.values(), strict=True)
    rows = torch.tensor([[*tokens, topic] for tokens, topic in pairs if len(tokens) == length])
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[:, :-1], rows[:, -1]


def perceptron() -> Workload:
    """Train a small model from scratch, with steps that are as short on a CPU as on a GPU."""

    def build() -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 10))

    return replace(load("mlp"), build_model=build, batch_size=32)


PRETRAINED = {"resnet": resnet, "minilm": minilm, "lora": lora, "resnet-long": long_resnet}
JOBS = {"resnet-long": ("--parameters", "11.2M", "--step-time", "0.25", "--link", "1000")}
"""What a user would state to ``torchbft init``, besides the steps."""
WORKLOADS = PRETRAINED | {"perceptron": perceptron}
