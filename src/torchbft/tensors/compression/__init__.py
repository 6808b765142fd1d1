"""Codecs, which encode an update as a payload and validate the payloads of other peers.

A codec combines a selector (which values to send) with a quantiser (how to represent them). The
error-feedback residual stays with the sender. ``wire`` specifies the byte format.
"""

from torchbft.tensors.compression.base import BaseCodec
from torchbft.tensors.compression.codec import CODEC_NAMES, Codec, get_codec, max_payload_bytes
from torchbft.tensors.compression.residual import PendingResidual, Residual

__all__ = [
    "CODEC_NAMES",
    "BaseCodec",
    "Codec",
    "PendingResidual",
    "Residual",
    "get_codec",
    "max_payload_bytes",
]
