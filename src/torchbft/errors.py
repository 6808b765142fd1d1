"""The exceptions that torchbft raises. ``docs/reference/errors.md`` lists their codes."""

from torchbft.primitives.errors import (
    ConfigError,
    DecodeError,
    HaltError,
    MisuseError,
    PreconditionError,
    ReceiptError,
    StorageError,
    TorchbftError,
    UnfinishedError,
    UserCodeError,
)

__all__ = [
    "ConfigError",
    "DecodeError",
    "HaltError",
    "MisuseError",
    "PreconditionError",
    "ReceiptError",
    "StorageError",
    "TorchbftError",
    "UnfinishedError",
    "UserCodeError",
]
