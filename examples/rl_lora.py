r"""Reinforcement learning on a Hugging Face model with LoRA: reward the right sum of two digits.

torchbft up --task examples/rl_lora.py:Sums --peers 2 --workers 1 \
    --rounds 12 --inner-steps 4 --batch-size 4 --max-staleness 1

Needs ``pip install '.[huggingface]'``. docs/guides/reinforcement-learning.md explains the task,
and how to run it on several machines.
"""

from __future__ import annotations

import os
import random
import re

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import torchbft

MODEL = os.environ.get("RL_MODEL", "HuggingFaceTB/SmolLM2-135M-Instruct")
"""A hub name or a directory. The run file pins the weights, so all members need the same."""


class Sums(torchbft.rl.Task):
    """Continue ``3 + 4 =`` with the number 7."""

    group_size, max_new_tokens, prompts_per_pass, lr = 4, 3, 16, 1e-3

    def __init__(self) -> None:
        self.tokenizer = AutoTokenizer.from_pretrained(MODEL)
        sums = [{"prompt": f"{a} + {b} =", "answer": a + b} for a in range(10) for b in range(10)]
        random.Random(0).shuffle(sums)
        self.eval_prompts, self.prompts = sums[:25] * 2, sums[25:]

    def build_model(self) -> torch.nn.Module:
        """Return the pretrained model with a new adapter."""
        base = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
        return get_peft_model(base, lora)

    def reward(self, prompt: dict, completion: str) -> float:
        """Return 1 for the right number, less the further off it is, and 0 for no number."""
        if (number := re.match(r"\s*([0-9]+)", completion)) is None:
            return 0.0
        return 1 / (1 + abs(int(number[1]) - prompt["answer"]))
