"""The processes of ``torchbft serve``: rank 0, the other ranks, and those started locally."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchbft.cli.output import configure_logging, exit_code, print_error, print_result
from torchbft.net.ports import format_address, is_loopback
from torchbft.primitives.children import safe_child_imports
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, StorageError, TorchbftError
from torchbft.primitives.machine import machine_memory, usable_cores
from torchbft.primitives.runspec import RunSpec, dump_run
from torchbft.storage.fsync import replace_file

if TYPE_CHECKING:
    from torchbft.inference.checkpoint import ModelFiles
    from torchbft.inference.rendezvous import RankIdentity

RESTART_SECONDS = 1.0


def _load(files: ModelFiles, seat: RankIdentity) -> Any:
    """Load the model, and take this rank's share of the machine's cores."""
    import torch

    from torchbft.inference.models import Served

    hosts = [host for host, _ in seat.addresses]
    neighbours = hosts.count(hosts[seat.rank]) if hosts else len(seat.publics)
    torch.set_num_threads(max(1, usable_cores() // neighbours))
    if not files.task:
        from transformers.utils import logging

        logging.disable_progress_bar()  # type: ignore[no-untyped-call, unused-ignore]
    return Served.load(files)


def _load_checked(files: ModelFiles, seat: RankIdentity, modes: dict[str, Any], draft: str) -> Any:
    """Load rank 0's model, compare it with the plain one, and report what it can serve."""
    from torchbft.inference.drafting import load_drafter
    from torchbft.inference.startup_check import check_served, describe_served

    memory = 0 if modes["shards_only"] else machine_memory() // 2
    served = check_served(_load(files, seat), files, len(seat.publics), memory)
    served.drafter = load_drafter(served, draft, shards_only=modes["shards_only"])
    print_status(describe_served(served, shards_only=modes["shards_only"]))
    return served


def run_worker(files: ModelFiles, seat: RankIdentity, shards_only: bool) -> None:
    """Run a rank other than 0, which computes in sessions and signs receipts."""
    from torchbft.inference.openai_api import Offering
    from torchbft.inference.receipts.signer import ReceiptSigner
    from torchbft.inference.rendezvous import WorkerRendezvous
    from torchbft.inference.serving import follow

    served = _load(files, seat)
    offering = Offering(files.name, served, len(seat.publics), shards_only=shards_only)
    signer = ReceiptSigner.of(offering, files, seat)
    with (
        closing(WorkerRendezvous(seat, files.session_digest)) as rendezvous,
        rendezvous.signing(signer.replies),
    ):
        follow(served, rendezvous, shards_only=shards_only)


def run_front(
    files: ModelFiles,
    seat: RankIdentity,
    modes: dict[str, Any],
    timeout: float,
    log_dir: Path,
    address: tuple[str, int],
    api_key: str | None,
    *,
    draft: str,
    as_json: bool,
) -> None:
    """Run rank 0 and the HTTP server."""
    with report_if_slow("loading the model"):
        from torchbft.inference import http
        from torchbft.inference.asgi import BackgroundServer
        from torchbft.inference.front_worker import FrontWorker
        from torchbft.inference.jobs import RequestQueue
        from torchbft.inference.openai_api import Offering
        from torchbft.inference.receipts.signer import ReceiptSigner
        from torchbft.inference.rendezvous import FrontRendezvous
        from torchbft.inference.scheduler import Scheduler
        from torchbft.inference.serving_log import ServingLog

        served = _load_checked(files, seat, modes, draft)
        signer = ReceiptSigner.of(
            Offering(files.name, served, len(seat.publics), **modes), files, seat
        )
        offering = signer.offering
    if offering.f == 0:
        print_status(f"warning: with {offering.peers} peers, f is 0 and nothing is verified")
    jobs, log = RequestQueue(), ServingLog(log_dir, seat.names)
    with ExitStack() as stack:
        rendezvous = FrontRendezvous(seat, files.session_digest, timeout)
        stack.callback(rendezvous.close)
        worker = FrontWorker(signer, jobs, rendezvous, log, timeout)
        is_exposed = not is_loopback(address[0])
        scheduler = Scheduler(offering, jobs, rendezvous, log)
        app = http.InferenceApp(
            offering, jobs, scheduler.health, api_key, is_exposed=is_exposed, submit=worker.submit
        )
        server = stack.enter_context(closing(BackgroundServer(app, *address)))
        stack.callback(worker.close)
        origin = f"http://{format_address(address[0], server.port)}"
        route = http.COMPLETIONS if offering.served.generator else http.EMBEDDINGS
        result = {"url": origin + route, "peers": offering.peers, "base_url": f"{origin}/v1"}
        result |= {"model": files.name, "weights": files.digest.hex()}
        where = f"{files.name} at {origin}/v1 with {offering.peers} peers"
        log.append("started", detail=where)
        text = f"serving {where}; requests wait until the peers have loaded the model"
        result["model_digest"] = signer.identity.digest
        if seat.run and not seat.names and (path := _write_run(seat.run, log_dir)):
            result["run_file"] = str(path)
            text += f"\nclients verify receipts with the run file {path}"
        print_result(result, as_json=as_json, text=text)
        try:
            scheduler.run(worker.start)
        finally:
            log.append("stopped")


def _write_run(run: RunSpec, directory: Path) -> Path | None:
    """Each start has new keys and its own file, so that earlier receipts can still be checked."""
    path = directory.absolute() / f"serve-{run.run_id.hex()[:8]}.toml"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        replace_file(path, lambda temporary: temporary.write_text(dump_run(run)))
    except (OSError, StorageError) as error:
        print_status(f"warning: receipts need a run file, but {error}; see --log-dir")
        return None
    return path


@contextmanager
def local_ranks(
    target: Callable[[int], None], peers: int, *, uses_transformers: bool
) -> Iterator[None]:
    """Run ranks 1 and up on this machine, and restart any that exits."""
    from torchbft.inference.supervisor import RankSupervisor
    from torchbft.pytorch.devices import start_method

    context: Any = multiprocessing.get_context(start_method())
    stopping = threading.Event()
    library = ["transformers.modeling_utils", "transformers.models.auto.tokenization_auto"]
    context.set_forkserver_preload(["torchbft.inference.serving", *library * uses_transformers])
    children = RankSupervisor(
        lambda rank: context.Process(target=target, args=(rank,), daemon=True), range(1, peers)
    )

    def supervise() -> None:
        while True:
            children.poll(time.monotonic())
            if stopping.wait(RESTART_SECONDS):
                return

    with safe_child_imports():
        (supervisor := threading.Thread(target=supervise, daemon=True)).start()
        try:
            yield
        finally:
            stopping.set()
            supervisor.join()
            children.close()


def run_local_rank(
    files: ModelFiles,
    stamps: object,
    secret: bytes,
    peers: int,
    meet: Any,
    shards_only: bool,
    rank: int,
) -> None:
    """Run a worker as a child of rank 0, and exit with it."""
    # Ctrl-C reaches the whole process group, but rank 0 coordinates the shutdown.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    from torchbft.inference.rendezvous import RankIdentity

    def exit_with_parent() -> None:
        parent: Any = multiprocessing.parent_process()
        parent.join()
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    configure_logging()
    try:
        if files.stamps() != stamps:  # a restarted rank would load them under the old digest
            what, hint = "the weights have changed since the server started", "restart the server"
            raise ConfigError(what, where=str(files.path), hint=hint, code="weights-changed")
        run_worker(files, RankIdentity.from_secret(secret, rank, peers, meet), shards_only)
    except TorchbftError as error:
        print_error(error)
        sys.exit(exit_code(error))
