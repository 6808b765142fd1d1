"""Who is blamed for a kernel's assertion, which CUDA reports late and only for its own device."""

from types import SimpleNamespace

import pytest
import torch

from checks import raises
from torchbft.primitives.errors import DecodeError
from torchbft.pytorch.extensions.attribution import blaming_sender
from torchbft.pytorch.extensions.checked_indices import checking_indices

ASSERTION = "CUDA error: device-side assert triggered"
LIBRARY_ERRORS = [
    "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasSgemm`",
    "cuDNN error: CUDNN_STATUS_EXECUTION_FAILED",
]


@pytest.fixture
def gpus(monkeypatch):
    """Two GPUs. The model is on the second, and the first is the current one."""
    found = SimpleNamespace(has_failed=False, synchronized=set())

    def synchronize(index=0):
        found.synchronized.add(index)
        if index == 1 and found.has_failed:
            raise RuntimeError(ASSERTION)

    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "synchronize", synchronize)
    monkeypatch.setattr(torch._C, "_cuda_hasPrimaryContext", lambda at: at == 1, raising=False)
    return found


def evaluate(gpus, message, *, trips):
    with blaming_sender("its data", code="bad-data"):
        gpus.has_failed |= trips
        raise RuntimeError(message)


@pytest.mark.parametrize("message", LIBRARY_ERRORS)
def test_a_library_error_is_the_senders_only_after_an_assertion(gpus, message):
    with pytest.raises(RuntimeError, match="EXECUTION_FAILED"):
        evaluate(gpus, message, trips=False)
    with raises(DecodeError, "bad-data"):
        evaluate(gpus, message, trips=True)


def test_the_next_sender_is_not_blamed_for_a_disabled_gpu(gpus):
    with raises(DecodeError, "bad-data"):
        evaluate(gpus, ASSERTION, trips=True)
    with pytest.raises(RuntimeError, match="device-side assert"):
        evaluate(gpus, ASSERTION, trips=False)
    assert gpus.synchronized == {1}  # waiting for an unused GPU would take memory on it


def test_a_compiled_models_indices_are_checked_without_compiling():
    graphs = []
    model = torch.compile(torch.nn.Embedding(4, 4), backend=lambda x, _: graphs.append(x) or x)
    with checking_indices(), pytest.raises(IndexError, match="index of embedding"):
        model(torch.tensor([4]))
    assert not graphs
    model(torch.tensor([3]))
    assert graphs
