"""The names of the built-in tasks, which a run file may choose. This imports none of them."""

BUILTIN_TASKS = {
    "digits": "Digits",
    "fashion_mnist": "FashionMNIST",
    "kjv": "KingJamesBible",
    "lora": "LoraFineTuning",
    "rl": "Arithmetic",
}
"""The class of each task, by the name of its module in ``torchbft.pytorch.tasks``."""
DEFAULT_LANGUAGE_MODEL = "distilbert/distilgpt2"
"""Default model of the ``lora`` task: Apache-2.0, ungated, and small enough for a laptop CPU."""
DOWNLOADS = {"lora": f"the model {DEFAULT_LANGUAGE_MODEL} from the Hugging Face hub"}
"""What loading a built-in task downloads, unless it is cached."""


def names() -> tuple[str, ...]:
    """Return the names of the built-in tasks."""
    return tuple(BUILTIN_TASKS)
