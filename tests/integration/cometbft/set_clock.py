"""Sets the clock of one running engine, and of nobody else on the machine.

Linux has namespaces for clocks that only run forward, none for the time of day, and a Go program
asks no library that could be replaced. It asks the kernel's code in its own memory, whose address
stands in a variable. That is turned to a few instructions which ask there as before and then take
so many seconds off the time of day; they lie over code that runs at the start alone.
Source: Go's ``runtime/time_linux_amd64.s``; the System V ABI for x86-64.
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
"""Type of an ELF section."""


def no_clock() -> str:
    """Why no engine's clock can be set here; empty if it can."""
    if sys.platform != "linux" or platform.machine() != "x86_64":
        return "an engine's clock can be set on Linux on x86-64 alone"
    return ""


@cache
def places(binary: str) -> dict[bytes, int]:
    """Where the two symbols stand in memory; Go's programs are not moved."""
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
    """Have a process believe that it is so much earlier; 0 gives it the true time again. Raises
    OSError where the system refuses."""
    at = places(os.readlink(f"/proc/{pid}/exe"))
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        memory.seek(at[CLOCK])
        (asked,) = struct.unpack("<Q", memory.read(8))
        if asked == at[AT_START]:
            memory.seek(asked + 8)
            (asked,) = struct.unpack("<Q", memory.read(8))
        code = (
            b"\x57\x56\x48\x83\xec\x08"  # keep which clock and where to, and align the stack
            + b"\x48\xb8" + struct.pack("<Q", asked) + b"\xff\xd0"  # ask
            + b"\x48\x83\xc4\x08\x5e\x5f\x85\xff\x75\x07"  # another clock stays as it is
            + b"\x48\x81\x2e" + struct.pack("<I", seconds) + b"\xc3"  # the time of day does not
        )  # fmt: skip
        memory.seek(at[AT_START])
        memory.write(code)
        memory.seek(at[CLOCK])
        memory.write(struct.pack("<Q", at[AT_START]))
