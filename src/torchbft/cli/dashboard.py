"""``torchbft dashboard``: serve a live page about a run on this machine."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import print_result
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.verify.run_directory import check_files, check_holds_run

HOST, DEFAULT_PORT = "127.0.0.1", 8770


def dashboard(
    run_dir: RunDirectory = Path(),
    port: Annotated[
        int | None,
        typer.Option(
            help=f"Loopback port; 0 for any. Default: {DEFAULT_PORT} if it is free.",
            min=0,
            max=65_535,
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Serve a live, read-only web page about a run.

    The page shows loss, the outcome of every update, what the round is waiting for, latency and
    traffic, and the gossip graph, audits and accounts of runs that have them. It works during a run
    and afterwards. All of it comes from unsigned traces; torchbft report checks the ledger.

    It listens on loopback only and loads nothing from elsewhere. To watch another machine, forward
    the port with ssh -L. Press Ctrl-C to stop.

    Example: torchbft dashboard ./run
    """
    check_files(run_dir)
    check_holds_run(run_dir)
    with report_if_slow("loading the dashboard"):
        from torchbft.inference.asgi import BackgroundServer
        from torchbft.report.dashboard.app import create_app
        from torchbft.report.dashboard.monitor import RunMonitor

    monitor, stop = RunMonitor(run_dir), threading.Event()
    app = create_app(monitor, stop)
    try:
        server = BackgroundServer(app, HOST, DEFAULT_PORT if port is None else port)
    except ConfigError as error:
        if port is not None:
            hint = "choose another --port, or omit it"
            raise ConfigError(error.what, code=error.code, where=error.where, hint=hint) from None
        server = BackgroundServer(app, HOST, 0)
    try:
        with sigterm_interrupts(), suppress(KeyboardInterrupt):
            url = f"http://{HOST}:{server.port}/"
            print_status(f"serving the dashboard of {run_dir}; press Ctrl-C to stop")
            print_result({"url": url, "port": server.port}, as_json=as_json, text=url)
            monitor.follow(stop)
    finally:
        stop.set()
        server.close()
