"""The public API. Every other name in the package is private, and may change in any release.

The manual and the examples use only these names, which ``tests/docs/test_public_names.py`` checks.
"""

from importlib import import_module

API = {
    "Training": {
        "torchbft": "join Swarm RunOver ClassPrior is_judging save_weights Task train",
        "torchbft.pytorch.solo": "local_run SoloNode",
        "torchbft.primitives.site_metrics": "RoundMetrics",
        "torchbft.pytorch.tuning.own_model": "OwnModel",
    },
    "Framework callbacks": {
        "torchbft.integrations.huggingface": "SwarmCallback",
        "torchbft.integrations.lightning": "SwarmCallback",
    },
    "Aggregation": {
        "torchbft.robust": "get aggregate aggregate_sparse pre_aggregate stream describe"
        " rules_that_fit Rule SpanRule CoordinateRule Compose Rows",
        "torchbft.tensors.compression": "get_codec",
    },
    "Collective calls": {
        "torchbft": "all_reduce robust_hook",
        "torchbft.distributed.process_group": "GroupOptions Result UnprotectedSumWarning"
        " DroppedGradientWarning",
    },
    "Exact arithmetic": {"torchbft.exact": "convert arithmetic is_converted"},
    "Reinforcement learning": {"torchbft.rl": "Task Group grpo_loss"},
    "Inference": {"torchbft": "parallelize vote vote_among_ranks verify_receipt ReceiptError"},
    "Stored runs": {
        "torchbft.primitives.runspec": "load_run",
        "torchbft.tensors.state": "AgreedState",
        "torchbft.verify.run": "verify",
    },
    "Errors": {
        "torchbft.errors": "TorchbftError ConfigError MisuseError PreconditionError"
        " DecodeError StorageError HaltError UnfinishedError UserCodeError"
    },
}
"""The names that have an entry in the reference, by its headings."""

OTHERS = {
    "torchbft": "__version__",
    "torchbft.attacks": "get VectorView",
    "torchbft.attacks.parts": "one_element",
    "torchbft.exact": "VERSION",
    "torchbft.inference.checkpoint": "load_model locate",
    "torchbft.inference.tensor_parallel.sharding": "Column Row",
    "torchbft.inference.verification.tolerance": "Tolerance",
    "torchbft.primitives.digests": "payload_root sha256",
    "torchbft.primitives.errors": API["Errors"]["torchbft.errors"],
    "torchbft.primitives.faults": "FaultModel",
    "torchbft.primitives.ids": "PeerId",
    "torchbft.primitives.keys": "SigningKey verify",
    "torchbft.primitives.runspec": "RunSpec",
    "torchbft.primitives.telemetry": "read_trace",
    "torchbft.primitives.wire": "decode encode",
    "torchbft.pytorch.task": "Task evaluate load_task start_state",
    "torchbft.pytorch.tasks": "get_task",
    "torchbft.pytorch.tasks.digits": "Digits load_digits",
    "torchbft.pytorch.tasks.kjv": "GPT HEADS KingJamesBible",
    "torchbft.pytorch.tasks.lora": "DEFAULT_TEXT",
    "torchbft.pytorch.tasks.rl": "Characters",
    "torchbft.pytorch.textfile": "MAX_TEXT_BYTES read_text",
    "torchbft.pytorch.train": "train_with",
    "torchbft.robust": " ".join(import_module("torchbft.robust").__all__),
    "torchbft.tensors.advance": "LedgerFields advance",
    "torchbft.tensors.compression": "Residual",
    "torchbft.tensors.outer": "DILOCO",
    "torchbft.tensors.update": "Update difference",
}
"""The names that only guides and examples show. Signed task files import some of them."""


def public_names() -> dict[str, list[str]]:
    """Return the public names of each public module."""
    found: dict[str, set[str]] = {}
    for modules in (*API.values(), OTHERS):
        for module, names in modules.items():
            found.setdefault(module, set()).update(names.split())
    return {module: sorted(found[module]) for module in sorted(found)}
