"""The inputs on which an exported model is compared with the trained one."""

from types import SimpleNamespace

import torch

from torchbft.primitives import formats
from torchbft.verify import signed_checkpoint as signed

TOKENS = torch.randint(1, 300, (8, 12), generator=torch.Generator().manual_seed(0))


def outputs(model):
    with torch.no_grad():
        result = model.eval()(TOKENS)
    return getattr(result, "logits", result)


def export_last_round(directory):
    """Return the command that exports the last signed round, also of a run that was stopped."""
    return ["export", str(directory), "--round", str(max(signed.read_ledger(directory).rounds))]


def pretend_signed(monkeypatch, checkpoint):
    """Make a checkpoint the newest signed one, without a ledger.

    So no config is signed, and it gets the checks of a run of version 5.
    """
    state = SimpleNamespace(genesis=SimpleNamespace(format=formats.of(5)))
    ledger = SimpleNamespace(state=state, is_finished=True, model_warnings=lambda number: [])
    monkeypatch.setattr(signed, "read_ledger", lambda *_: ledger)
    monkeypatch.setattr(signed, "checkpoint_of", lambda *_: checkpoint)
