"""Shifts the wall clock of one running CometBFT child, without affecting other processes.

Linux time namespaces do not cover the wall clock, and Go calls no library that could be replaced.
It calls the vDSO through a pointer variable. That pointer is redirected to a few instructions which
call the vDSO and subtract an offset; they overwrite code that runs only at startup. See Go's
``runtime/time_linux_amd64.s`` and the System V ABI for x86-64.
"""

from __future__ import annotations

import os
import platform
import struct
import sys
from functools import cache
from pathlib import Path

CLOCK, AT_START = b"runtime.vdsoClockgettimeSym", b"runtime.rt0_go.abi0"
SYMBOLS = 2
"""The ELF section type of the symbol table."""


def unsupported_reason() -> str:
    """Return why the clock cannot be set on this platform, or an empty string."""
    if sys.platform != "linux" or platform.machine() != "x86_64":
        return "setting an engine's clock needs Linux on x86-64"
    return ""


@cache
def symbol_addresses(binary: str) -> dict[bytes, int]:
    """Return the addresses of the two symbols. Go binaries are not relocated."""
    data = Path(binary).read_bytes()
    (table,) = struct.unpack_from("<Q", data, 0x28)
    size, count = struct.unpack_from("<HH", data, 0x3A)
    sections = [struct.unpack_from("<IIQQQQII", data, table + size * i) for i in range(count)]
    symbols = next(section for section in sections if section[1] == SYMBOLS)
    names = sections[symbols[6]][4]
    found: dict[bytes, int] = {}
    for at in range(symbols[4], symbols[4] + symbols[5], 24):
        name, _, _, _, value = struct.unpack_from("<IBBHQ", data, at)
        for wanted in (CLOCK, AT_START):
            if data.startswith(wanted + b"\0", names + name):
                found[wanted] = value
    return found


def set_back(pid: int, seconds: int) -> None:
    """Set a process's wall clock back by ``seconds``, or restore it with 0. Raises OSError."""
    at = symbol_addresses(os.readlink(f"/proc/{pid}/exe"))
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        memory.seek(at[CLOCK])
        (original,) = struct.unpack("<Q", memory.read(8))
        if original == at[AT_START]:
            memory.seek(original + 8)
            (original,) = struct.unpack("<Q", memory.read(8))
        code = (
            b"\x57\x56\x48\x83\xec\x08"  # save the arguments and align the stack
            + b"\x48\xb8" + struct.pack("<Q", original) + b"\xff\xd0"  # call the original
            + b"\x48\x83\xc4\x08\x5e\x5f\x85\xff\x75\x07"  # leave other clocks unchanged
            + b"\x48\x81\x2e" + struct.pack("<I", seconds) + b"\xc3"  # shift the wall clock
        )  # fmt: skip
        memory.seek(at[AT_START])
        memory.write(code)
        memory.seek(at[CLOCK])
        memory.write(struct.pack("<Q", at[AT_START]))
