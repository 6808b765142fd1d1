"""The calls that macOS lacks, and a way to take them away from a process."""

import errno
import importlib
import os
import re
import sys

LINUX_ONLY = {
    "os": "fdatasync|memfd_create|MFD_.*|pidfd_open|P_PIDFD|sched_[gs]etaffinity|posix_fadvise"
    "|POSIX_FADV_.*|posix_fallocate|copy_file_range|splice|eventfd|pipe2|getrandom|.*xattr"
    "|O_(DIRECT|TMPFILE|PATH|NOATIME)|RWF_.*|waitid",
    "socket": "TCP_(INFO|CONGESTION|DEFER_ACCEPT|KEEPIDLE|USER_TIMEOUT|QUICKACK|CORK)"
    "|SO_(PEERCRED|PASSCRED|PROTOCOL|DOMAIN)|SOCK_(SEQPACKET|CLOEXEC|NONBLOCK)"
    "|MSG_(NOSIGNAL|MORE|CMSG_CLOEXEC)",
    "mmap": "MADV_.*|MAP_POPULATE",
    "select": "e?poll|EPOLL.*",
    "signal": "pidfd_send_signal|sigtimedwait|sigwaitinfo|SIGRT.*",
    "fcntl": "F_(ADD_SEALS|SEAL_.*|SETPIPE_SZ|OFD_.*)",
    "resource": "prlimit",
}
"""Patterns of attribute names, by module. A few exist in some builds of Python for macOS."""


def remove() -> None:
    """Delete these attributes, and hide ``/proc`` and ``/sys`` from Python code."""
    for name, pattern in LINUX_ONLY.items():
        module = importlib.import_module(name)
        for attribute in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, attribute)
    os.process_cpu_count = os.cpu_count
    importlib.reload(importlib.import_module("selectors"))  # it chooses a call when imported

    def hide(path: object) -> None:
        if isinstance(path, str | os.PathLike) and re.match(r"/(proc|sys)(/|$)", str(path)):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))

    def on_event(event: str, arguments: tuple[object, ...]) -> None:
        if event in ("open", "os.listdir", "os.scandir"):
            hide(arguments[0])

    def stat(path, *arguments, real=os.stat, **options):
        hide(path)
        return real(path, *arguments, **options)

    sys.addaudithook(on_event)
    os.stat = stat
