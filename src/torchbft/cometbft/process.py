"""Supervises CometBFT as a child process: forwards its log, restarts it, and never orphans it.

CometBFT reports its failures poorly. After a consensus panic the process lives on and its RPC still
responds. When the application disconnects, it exits with code 0 or hangs. So a failure is any
unrequested exit, certain log messages, or a call to ``restart``.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

from torchbft.primitives.errors import HaltError, TorchbftError
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.redaction import MASK
from torchbft.storage.fsync import storage_error

MIN_BACKOFF, MAX_BACKOFF = 0.1, 10.0
"""Seconds before a restart, doubled after each consecutive early failure."""
STABLE_SECONDS = 20.0
"""A failure is early unless the process ran this long or the chain grew. Replay can take several
seconds.
"""
MAX_EARLY_FAILURES = 10
"""Consecutive early failures after which restarting is given up."""
STOP_GRACE = 5.0
"""Seconds between SIGTERM and SIGKILL."""
MIN_FREE_BYTES = 1 << 20
"""With less free space, repeated failures are attributed to the disk."""
MAX_LINE_BYTES = 1 << 16
"""Longer log lines are discarded. Goroutine stack dumps consist of short lines."""
MAX_TEXT = 400
"""Characters of a line that are forwarded to our log."""
LOG_BURST, LOG_WINDOW_SECONDS = 20, 10.0
"""Lines forwarded per time window. The rest are only counted."""
FAILURE = re.compile(r"CONSENSUS FAILURE|\w+ connection terminated\. Did the application crash\?")
"""Log messages that signal a failure. After the second, CometBFT should exit but sometimes hangs.
Only the start of a message is matched, because the rest and its fields can contain text from other
peers.
"""
PANIC = "panic: "
"""The start of a Go runtime panic."""
_PROXY_URL = re.compile(r"(http://[\d.:]+/)[0-9a-f]{32}")
"""The URL of an ``RpcProxy``, whose path is a secret. The light client's errors quote it."""
PDEATHSIG_SCRIPT = Path(__file__).with_name("pdeathsig.py")


class EngineProcess:
    """Keeps one process running between ``start`` and ``stop``.

    Args:
        prepare: Awaited before each start. Returns the command line.
        cwd: The working directory, also used as ``HOME``.
        notice: Receives lines for the node's log.
        height: Returns the chain's height, to tell whether the process made progress.

    Attributes:
        failed: Gets a HaltError when restarting does not help, or a StorageError on a full disk.
        restarts: The number of restarts so far.
    """

    def __init__(
        self,
        prepare: Callable[[], Awaitable[list[str]]],
        cwd: Path,
        notice: Callable[[str], None],
        height: Callable[[], int] = lambda: 0,
    ) -> None:
        self._prepare, self._cwd, self._notice = prepare, cwd, notice
        self._height = height
        self._loop = asyncio.get_running_loop()
        self._child: asyncio.subprocess.Process | None = None
        self._task: asyncio.Task[None] | None = None
        self._failure: asyncio.Future[str] = self._loop.create_future()
        self._log_budget, self._suppressed, self._window_end = LOG_BURST, 0, 0.0
        self._stopping = False
        self.failed: asyncio.Future[None] = self._loop.create_future()
        self.restarts = 0

    @property
    def pid(self) -> int | None:
        """The process ID, or None while it is not running."""
        return self._child.pid if self._child and self._child.returncode is None else None

    @property
    def uptime(self) -> float:
        """Seconds since the last start, or 0 while it is not running."""
        return self._loop.time() - self._started if self.pid is not None else 0.0

    async def start(self) -> None:
        """Start the process. Errors from this first start propagate to the caller."""
        await self._spawn()
        self._task = asyncio.create_task(self._supervise())

    async def stop(self) -> None:
        """Stop the process and wait for it to exit. Idempotent, and safe without ``start``."""
        self._stopping = True  # its shutdown messages are noise
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
            self._task = None
        await self._terminate()
        if not self.failed.done():
            self.failed.cancel()

    def restart(self, reason: str) -> None:
        """Treat the current process as failed, so that it is stopped and started again."""
        if not self._failure.done():
            self._failure.set_result(reason)

    async def _supervise(self) -> None:
        backoff, early_failures = MIN_BACKOFF, 0
        while True:
            before = self._height()
            reason = await self._wait_for_failure()
            uptime = self._loop.time() - self._started
            await self._terminate()
            was_stable = uptime > STABLE_SECONDS or self._height() > before
            early_failures = 0 if was_stable else early_failures + 1
            if early_failures > MAX_EARLY_FAILURES:
                self.fail(self._crash_loop_error(early_failures, reason))
                return
            backoff = MIN_BACKOFF if early_failures <= 1 else min(2 * backoff, MAX_BACKOFF)
            self._notice(f"CometBFT failed: {reason}; restarting in {backoff:g} s")
            await asyncio.sleep(backoff)
            self.restarts += 1
            try:
                await self._spawn()
            except Exception as error:  # such as a full disk or a deleted binary
                self._failure.set_result(f"cannot start it ({error})")

    def _crash_loop_error(self, failures: int, reason: str) -> TorchbftError:
        with contextlib.suppress(OSError):
            if shutil.disk_usage(self._cwd).free < MIN_FREE_BYTES:
                full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                return storage_error(full, self._cwd, "running CometBFT")
        what = f"CometBFT failed {failures} times in a row: {reason}"
        hint = "see its last lines in this peer's log, or run `torchbft doctor`"
        return HaltError(what, where="ledger", code="cometbft-crash-loop", hint=hint)

    def fail(self, error: TorchbftError) -> None:
        """Report a permanent failure to the owner through ``failed``."""
        if not self.failed.done():
            self.failed.set_exception(error)

    async def _spawn(self) -> None:
        self._failure = self._loop.create_future()
        self._started = self._loop.time()
        command = await self._prepare()
        wrapper = [sys.executable, "-I", "-S", str(PDEATHSIG_SCRIPT), str(os.getpid())]
        self._child = await asyncio.create_subprocess_exec(
            *wrapper,
            *command,
            cwd=self._cwd,
            # Inherited CMT_* variables would silently override the configuration.
            env={"HOME": str(self._cwd), "PATH": os.environ.get("PATH", os.defpath)},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            limit=MAX_LINE_BYTES,
            start_new_session=True,  # Ctrl-C reaches only the node, which stops its child
        )
        self._log_reader = asyncio.create_task(self._forward_log(self._child))

    async def _wait_for_failure(self) -> str:
        """Wait until the current process fails, and return the reason."""
        child = self._child
        if child is None or self._failure.done():
            return await self._failure
        ended: asyncio.Future[Any] = asyncio.ensure_future(child.wait())
        first: set[asyncio.Future[Any]] = {ended, self._failure}
        try:
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
        finally:
            ended.cancel()
        if self._failure.done():
            return self._failure.result()
        return f"unexpected exit code {child.returncode}"

    async def _terminate(self) -> None:
        """Send SIGTERM, then SIGKILL if necessary, and wait until the process has exited."""
        child = self._child
        if child is None:
            return
        # Outside Linux the child is a watcher, which cannot forward SIGKILL to its own child.
        steps = ((os.kill, signal.SIGTERM, STOP_GRACE), (os.killpg, signal.SIGKILL, None))
        for send, number, grace in steps:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    send(child.pid, number)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(grace):
                        await child.wait()
        await asyncio.shield(self._log_reader)  # shared with a concurrent stop()
        self._child = None

    async def _forward_log(self, child: asyncio.subprocess.Process) -> None:
        """Forward the child's output until it closes, and watch it for failures."""
        assert child.stdout is not None
        async for line in _read_lines(child.stdout):
            if self._stopping:
                continue
            text = format_log_line(line)
            self._log(text)
            if is_failure(line):
                self.restart(text)

    def _log(self, text: str) -> None:
        now = self._loop.time()
        if now > self._window_end:
            if self._suppressed:
                self._notice(f"CometBFT: {self._suppressed} lines suppressed")
            self._log_budget, self._suppressed = LOG_BURST, 0
            self._window_end = now + LOG_WINDOW_SECONDS
        if self._log_budget:
            self._log_budget -= 1
            self._notice(f"CometBFT: {text}")
        else:
            self._suppressed += 1


async def _read_lines(stream: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield a stream's lines, skipping all of any line that exceeds its limit."""
    is_complete = True
    while True:
        try:
            line = await stream.readuntil()
        except asyncio.LimitOverrunError as error:
            await stream.readexactly(error.consumed)
            is_complete = False
            continue
        except asyncio.IncompleteReadError as error:
            if error.partial and is_complete:
                yield error.partial
            return
        if is_complete:
            yield line
        is_complete = True


def _parse_log_line(line: bytes) -> dict[str, Any] | None:
    """Return the fields of a structured log line, or None for any other line."""
    try:
        fields = decode_json(line, dict[str, Any])
    except msgspec.DecodeError:
        return None
    return fields if {"level", "_msg"} <= fields.keys() else None


def is_failure(line: bytes) -> bool:
    """Whether a log line reports a failure. Text quoted from other peers does not count."""
    fields = _parse_log_line(line)
    if fields is None:
        return line.decode("utf-8", "replace").startswith(PANIC)
    return FAILURE.match(str(fields["_msg"])) is not None


def format_log_line(line: bytes) -> str:
    """Convert a log line to bounded, printable text.

    Example:
        >>> format_log_line(b'{"level": "error", "module": "p2p", "_msg": "no route", "id": 1}')
        'error in p2p: no route (id=1)'
    """
    fields = _parse_log_line(line)
    if fields is None:
        text = line.decode("utf-8", "replace").rstrip()
    else:
        level, message, module = (fields.pop(k, "main") for k in ("level", "_msg", "module"))
        fields.pop("ts", None)
        extra = " ".join(f"{key}={value}" for key, value in sorted(fields.items()))
        text = f"{level} in {module}: {message}" + (f" ({extra})" if extra else "")
    text = _PROXY_URL.sub(rf"\1{MASK}", text)
    printable = "".join(char if char.isprintable() else " " for char in text)
    return printable[:MAX_TEXT]
