"""Open ``torchbft dashboard`` in headless Chromium."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from warm_python import warm_python

MILLISECONDS = 300_000
CHROMIUM = (
    os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("chromium-browser")
)
needs_chromium = pytest.mark.skipif(not CHROMIUM, reason="needs chromium on the PATH or $CHROMIUM")


@contextmanager
def dashboard_page(run_dir: Path, **options: Any) -> Iterator[Any]:
    """Yield a Playwright page. Fail if it had a script error or asked any other server."""
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=MILLISECONDS)
    command = [*warm_python(), "-m", "torchbft.cli.main", "dashboard", str(run_dir), "--port", "0"]
    with ExitStack() as stack:
        server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(server.terminate)
        browser = stack.enter_context(sync_playwright()).chromium.launch(
            executable_path=CHROMIUM, args=["--disable-gpu", "--disable-quic"]
        )
        stack.callback(browser.close)
        page = browser.new_page(**{"viewport": {"width": 1360, "height": 900}, **options})
        page.set_default_timeout(MILLISECONDS)
        url = server.stdout.readline().strip()
        problems: list[str] = []
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", lambda line: line.type == "error" and problems.append(line.text))
        page.on("request", lambda sent: sent.url.startswith(url) or problems.append(sent.url))
        page.goto(url)
        expect(page.locator("#connection")).to_have_text("connected")
        yield page
        assert problems == []
    assert server.returncode == 0
