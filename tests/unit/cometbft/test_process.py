"""The process supervisor: restarts, log forwarding, and no orphaned children."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from checks import raises
from fake_engine import turns
from torchbft.cometbft import process as supervisor
from torchbft.cometbft.process import EngineProcess, format_log_line, is_failure
from torchbft.cometbft.tcp_user_timeout import open_pidfd
from torchbft.primitives.errors import HaltError

LIMIT = 60.0
"""Timeout in seconds. It is generous even for a busy machine."""
LIVES = "import signal; print('up', flush=True); signal.pause()"
STUBBORN = (
    "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN);"
    "print('up', flush=True); [signal.pause() for _ in range(9)]"
)


class Notices:
    """Collects notices and lets a test wait for one."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._more = asyncio.Event()

    def __call__(self, line: str) -> None:
        self.lines.append(line)
        self._more.set()

    async def wait_for(self, words: str, times: int = 1) -> None:
        async with asyncio.timeout(LIMIT):
            while sum(words in line for line in self.lines) < times:
                self._more.clear()
                await self._more.wait()


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def supervise(
    directory: Path,
    programs: list[str],
    scenario: Callable[[EngineProcess, Notices], Awaitable[Any]],
) -> list[str]:
    """Run a scenario while the supervisor runs these programs in turn, repeating the last."""
    lines: list[str] = []

    async def main() -> None:
        notices = Notices()
        waiting = list(programs)

        async def prepare() -> list[str]:
            script = waiting.pop(0) if len(waiting) > 1 else waiting[0]
            return [sys.executable, "-c", script]

        process = EngineProcess(prepare, directory, notices)
        try:
            await process.start()
            await scenario(process, notices)
        finally:
            pid = process.pid
            await process.stop()
            assert pid is None or not alive(pid)
            lines.extend(notices.lines)

    asyncio.run(main())
    return lines


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "MIN_BACKOFF", 0.001)
    monkeypatch.setattr(supervisor, "MAX_BACKOFF", 0.004)


def test_the_process_runs_until_stopped(tmp_path: Path) -> None:
    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("CometBFT: up")
        assert process.pid is not None
        assert process.uptime > 0

    lines = supervise(tmp_path, [LIVES], scenario)
    assert lines == ["CometBFT: up"], "a requested stop is not a failure"


def test_restarts_continue_while_the_chain_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "MAX_EARLY_FAILURES", 2)
    heights = iter(range(1000))

    async def main() -> None:
        notices = Notices()

        async def prepare() -> list[str]:
            return [sys.executable, "-c", ""]

        process = EngineProcess(prepare, tmp_path, notices, lambda: next(heights))
        await process.start()
        try:
            await notices.wait_for("restarting in", times=6)
            assert not process.failed.done()
        finally:
            await process.stop()

    asyncio.run(main())


def test_a_process_that_ignores_sigterm_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STOP_GRACE", 0.01)
    supervise(tmp_path, [STUBBORN], lambda _, notices: notices.wait_for("up"))


@pytest.mark.parametrize(
    ("failing", "reason"),
    [
        ("import sys; sys.exit(0)", "exit code 0"),
        ("import sys; sys.exit(3)", "exit code 3"),
        ("import os; os.kill(os.getpid(), 9)", "exit code -9"),
        (
            'import signal; print(\'{"level":"error","module":"consensus","_msg":'
            '"CONSENSUS FAILURE!!!","err":"no way"}\', flush=True); signal.pause()',
            "CONSENSUS FAILURE!!! (err=no way)",
        ),
        ("import signal; print('panic: boom', flush=True); signal.pause()", "panic: boom"),
        (
            'import signal; print(\'{"level":"error","module":"proxy","_msg":"mempool connection'
            " terminated. Did the application crash? Please restart CometBFT\"}', flush=True);"
            " signal.pause()",
            "Did the application crash?",
        ),
    ],
)
def test_any_unrequested_exit_or_logged_failure_causes_a_restart(
    tmp_path: Path, failing: str, reason: str
) -> None:
    """CometBFT exits with 0 when its application dies, and lives on after a consensus failure."""

    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("CometBFT: up")
        assert process.restarts == 1

    lines = supervise(tmp_path, [failing, LIVES], scenario)
    assert any(reason in line and "restarting in" in line for line in lines)


def test_the_owner_can_request_a_restart(tmp_path: Path) -> None:
    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("CometBFT: up")
        first = process.pid
        process.restart("lost its peers")
        await notices.wait_for("CometBFT: up", times=2)
        assert process.pid != first
        assert first is not None
        assert not alive(first)

    assert any("lost its peers" in line for line in supervise(tmp_path, [LIVES], scenario))


def test_a_crash_loop_halts_the_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "MAX_EARLY_FAILURES", 2)

    async def scenario(process: EngineProcess, notices: Notices) -> None:
        async with asyncio.timeout(LIMIT):
            with raises(HaltError, "cometbft-crash-loop") as caught:
                await process.failed
        assert "3 times" in str(caught.value)
        assert "exit code 7" in str(caught.value)
        assert process.pid is None

    supervise(tmp_path, ["import sys; sys.exit(7)"], scenario)


def test_a_stable_run_resets_the_failure_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "MAX_EARLY_FAILURES", 1)
    monkeypatch.setattr(supervisor, "STABLE_SECONDS", -1.0)

    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("restarting in", times=4)
        assert not process.failed.done()

    supervise(tmp_path, ["raise SystemExit(1)"], scenario)


def test_a_failed_restart_is_logged_and_retried(tmp_path: Path) -> None:
    async def main() -> list[str]:
        notices, calls = Notices(), 0

        async def prepare() -> list[str]:
            nonlocal calls
            calls += 1
            if calls == 2:
                raise OSError(28, "No space left on device")
            return [sys.executable, "-c", LIVES if calls > 2 else "raise SystemExit(1)"]

        process = EngineProcess(prepare, tmp_path, notices)
        await process.start()
        await notices.wait_for("CometBFT: up")
        await process.stop()
        return notices.lines

    assert any("cannot start" in line for line in asyncio.run(main()))


def test_a_failed_first_start_raises(tmp_path: Path) -> None:
    async def main() -> None:
        async def prepare() -> list[str]:
            raise HaltError("no")

        process = EngineProcess(prepare, tmp_path, lambda _: None)
        with pytest.raises(HaltError):
            await process.start()
        await process.stop()

    asyncio.run(main())


def test_stop_works_while_the_old_log_is_draining(tmp_path: Path) -> None:
    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("up")
        drained = asyncio.Event()
        process._log_reader = asyncio.create_task(drained.wait())  # type: ignore[assignment]
        process.restart("requested")
        child = process._child
        assert child is not None
        await child.wait()
        await turns()  # until the supervisor waits for the rest of the log
        stopped = asyncio.create_task(process.stop())
        await turns()
        drained.set()
        await stopped

    supervise(tmp_path, [LIVES], scenario)


def test_stop_between_restarts_starts_no_process(tmp_path: Path) -> None:
    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("restarting in")

    supervise(tmp_path, ["raise SystemExit(1)"], scenario)


def test_a_flood_of_log_lines_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "LOG_BURST", 5)
    monkeypatch.setattr(supervisor, "LOG_WINDOW_SECONDS", 0.0)
    flood = (
        f"import signal; [print('x' * {supervisor.MAX_LINE_BYTES * 2}) for _ in range(3)];"
        "[print('line', i) for i in range(200)]; print('panic: end', flush=True); signal.pause()"
    )

    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("panic: end")

    lines = supervise(tmp_path, [flood, LIVES], scenario)
    assert all(len(line) < 2 * supervisor.MAX_TEXT for line in lines)


QUOTED = "panic: CONSENSUS FAILURE!!! proxy connection terminated. Did the application crash?"


@pytest.mark.parametrize(
    "fields",
    [
        {"_msg": "Peer sent us invalid block", "msg": f'block:<chain_id:"{QUOTED}" >'},
        {"_msg": f"Invalid evidence: no. Evidence: {QUOTED}"},
        {"_msg": "Error dialing peer", "err": QUOTED},
    ],
)
def test_failure_text_quoted_from_a_peer_is_ignored(fields: dict[str, str]) -> None:
    line = json.dumps({"level": "error", "module": "p2p", **fields}).encode() + b"\n"
    assert QUOTED in format_log_line(line)
    assert not is_failure(line)
    assert not is_failure(b"  " + QUOTED.encode())


def test_the_tail_of_an_overlong_line_is_discarded(tmp_path: Path) -> None:
    """Otherwise a peer that gets CometBFT to quote a block could forge any log line."""
    long = (
        f"import signal, sys; [sys.stdout.write('x' * {supervisor.MAX_LINE_BYTES * 2}) and"
        " sys.stdout.flush() for _ in range(3)]; print('panic: ' * 9000, flush=True);"
        " print('after', flush=True); signal.pause()"
    )

    async def scenario(process: EngineProcess, notices: Notices) -> None:
        await notices.wait_for("CometBFT: after")
        assert process.restarts == 0

    assert supervise(tmp_path, [long], scenario) == ["CometBFT: after"]


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (
            b'{"level":"error","module":"p2p","_msg":"no","peer":"ab","err":1,"ts":"t"}\n',
            "error in p2p: no (err=1 peer=ab)",
        ),
        (b'{"level":"info","_msg":"hello"}\n', "info in main: hello"),
        (b"goroutine 7 [running]:\n", "goroutine 7 [running]:"),
        (b'{"level":"error"}\n', '{"level":"error"}'),
        (b"[1]\n", "[1]"),
        (b"\xff\x1b[31m\n", "\ufffd [31m"),
        (b"y" * 5000, "y" * supervisor.MAX_TEXT),
    ],
)
def test_log_lines_become_bounded_printable_text(line: bytes, text: str) -> None:
    assert format_log_line(line) == text


# Dying with the parent

PARENT = """
import asyncio, sys
from pathlib import Path
from torchbft.cometbft.process import EngineProcess

async def main():
    async def prepare():
        return [sys.executable, "-c", "import signal; print('up', flush=True); signal.pause()"]
    process = EngineProcess(prepare, Path(sys.argv[1]), lambda line: print(line, flush=True))
    await process.start()
    print(process.pid, flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere it takes half a second longer")
def test_the_child_dies_with_a_killed_parent(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PARENT, str(tmp_path)], stdout=subprocess.PIPE
    ) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        assert b"up" in parent.stdout.readline(), (
            "before this, the wrapper checks the parent itself"
        )
        descriptor = open_pidfd(pid)
        try:
            assert alive(pid)
            parent.kill()
            parent.wait()
            gone = subprocess.run(
                [sys.executable, "-c", WAIT_FOR, str(descriptor)],
                pass_fds=[descriptor],
                timeout=LIMIT,
                check=False,
            )
            assert gone.returncode == 0
        finally:
            os.close(descriptor)


WAIT_FOR = textwrap.dedent(
    """
    import select, sys
    ready = select.select([int(sys.argv[1])], [], [], 50)[0]
    sys.exit(0 if ready else 1)
    """
)


def test_the_wrapper_does_not_exec_if_its_parent_is_gone() -> None:
    """The parent can die before the child has called prctl."""
    command = [
        sys.executable,
        "-I",
        "-S",
        str(supervisor.PDEATHSIG_SCRIPT),
        "1",
        "/bin/sh",
        "-c",
        "exit 0",
    ]
    assert subprocess.run(command, timeout=LIMIT, check=False).returncode == 1


@pytest.mark.slow
def test_the_fallback_watcher_kills_the_child_with_its_parent(tmp_path: Path) -> None:
    code = "import pdeathsig, sys; sys.exit(pdeathsig.watch(int(sys.argv[1]), sys.argv[2:]))"
    directory = supervisor.PDEATHSIG_SCRIPT.parent

    def run(parent: int, *command: str) -> int:
        arguments = [sys.executable, "-c", code, str(parent), *command]
        return subprocess.run(arguments, cwd=directory, timeout=LIMIT, check=False).returncode

    assert run(os.getpid(), "/bin/sh", "-c", "exit 5") == 5
    assert run(1, "/bin/sleep", "600") in (-signal.SIGKILL, 256 - signal.SIGKILL)
