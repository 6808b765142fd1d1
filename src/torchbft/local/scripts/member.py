"""Run the user's script as ``__main__``, with its ``join`` redirected to the local run."""

from __future__ import annotations

import os
import random
import runpy
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from torchbft.local.fit import Footprint
from torchbft.local.peer_process import reopen_run
from torchbft.local.swarm import Recipe
from torchbft.primitives.errors import ConfigError, UnfinishedError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.site_facts import SiteFacts

if TYPE_CHECKING:
    from torchbft.pytorch.loading.rehearsal import Rehearsal


RESULT_FILE = "script.json"
FOOTPRINT_FILE = "script-model.json"
POSITION_FILE = "script-position.json"
POSITION_SECONDS = 2.0
DIFFERENCE_ERRORS = (
    "configuration-differs",
    "frozen-tensor-mismatch",
    "initial-weights-mismatch",
    "model-mismatch",
)
_SEED_OFFSET = 0x70AC4BF7
"""Makes the seed one that no script would choose, so that it shows whether the script set one."""


class ScriptOrder(msgspec.Struct, frozen=True):
    """What one member's process does. ``part`` is as in ``Rehearsal``."""

    recipe: Recipe
    name: PeerId
    part: tuple[int, int] | None
    measures_site: bool = False
    stops_at_data: bool = False


class OptionError(msgspec.Struct, frozen=True):
    """A ``ConfigError`` about an option of ``up`` or different sites. It needs no traceback."""

    what: str
    code: str
    where: str
    hint: str


class ScriptResult(msgspec.Struct, frozen=True):
    """What the script has revealed, as in ``Rehearsal``, and how it failed."""

    has_joined: bool = False
    is_private: bool | None = None
    samples: int = 0
    is_seeded: bool = True
    crash: str = ""
    option_error: OptionError | None = None
    weight_sum: float = 0.0
    layout: str = ""
    rates: list[float] = []
    facts: SiteFacts = SiteFacts()
    optimizer: str = "adamw"


def output_directory(run_file: Path, name: str) -> Path:
    """Return a directory for one member's files in one run."""
    return run_file.parent / "outputs" / name


def load_result(folder: Path) -> ScriptResult:
    """Return what a member's script has left in its directory."""
    return read_published(folder / RESULT_FILE, ScriptResult) or ScriptResult()


def main(encoded_order: str, script: str, *arguments: str) -> int:
    """Run the script, leave its result in the member's directory, and return its exit code."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    threading.Thread(target=_interrupt_if_orphaned, args=[os.getppid()], daemon=True).start()
    import numpy as np
    import torch

    from torchbft.pytorch.loading.rehearsal import SPLIT_ERRORS, Rehearsal
    from torchbft.tensors.files.state_file import encode_layout

    order = decode_json(encoded_order, ScriptOrder)
    threads = torch.get_num_threads()
    local = reopen_run(order.recipe, with_task=False)
    torch.set_num_threads(threads)
    plan = local.plan
    hook = local.hooks.get(order.name)
    run_file = plan.out / "run.toml"
    outputs = output_directory(run_file, order.name)
    own = Rehearsal(run_file, order.name, order.part, plan.alpha, plan.seed, hook, outputs)
    own.stops_at_data = order.stops_at_data
    Rehearsal.active = own
    folder = local.peer_directory(order.name)
    own.on_model = lambda model: _publish(folder / FOOTPRINT_FILE, Footprint.of(model))
    threading.Thread(target=_publish_positions, args=[own, folder], daemon=True).start()
    seed = (plan.seed + _SEED_OFFSET) % 2**32
    for set_seed in (random.seed, np.random.seed, torch.manual_seed):
        set_seed(seed)
    sys.argv = [script, *arguments]
    sys.path.insert(0, str(Path(script).resolve().parent))
    crash = ""
    option_error = None
    facts = SiteFacts()
    try:
        _run(script)
        if order.measures_site:
            facts = own.measure()
    except Exception as error:  # noqa: BLE001  (the launcher prints it, once for all members)
        crash = _own_traceback(error, script)
        if isinstance(error, ConfigError) and error.code in (*SPLIT_ERRORS, *DIFFERENCE_ERRORS):
            option_error = OptionError(error.what, error.code, error.where, error.hint)
    finally:
        result = ScriptResult(
            has_joined=own.has_joined,
            is_private=own.is_private,
            samples=own.samples,
            is_seeded=own.torch_seed != seed,
            crash=crash,
            option_error=option_error,
            weight_sum=own.weight_sum,
            layout=encode_layout(own.layout) if own.layout else "",
            rates=own.rates,
            optimizer=own.optimizer,
            facts=facts,
        )
        (folder / RESULT_FILE).write_bytes(msgspec.json.encode(result))
    return 1 if crash else 0


def _run(script: str) -> None:
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as end:
        if end.code:
            raise
    except UnfinishedError as error:  # no fault of the script; ``up`` reports how the run ended
        print(*traceback.format_exception_only(error), sep="", end="", file=sys.stderr)


def _own_traceback(error: Exception, script: str) -> str:
    """Format an exception as ``python SCRIPT`` would, without the frames that started it."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename != script:
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    return text.encode(errors="replace").decode()


def read_published[T](path: Path, kind: type[T]) -> T | None:
    """Return what a member's script has published while it runs, if it has."""
    with suppress(OSError, msgspec.DecodeError):
        return decode_json(path.read_bytes(), kind)
    return None


def _publish(path: Path, value: object) -> None:
    with suppress(OSError):  # it only serves the display
        path.write_bytes(msgspec.json.encode(value))


def _publish_positions(rehearsal: Rehearsal, folder: Path) -> None:
    while True:
        time.sleep(POSITION_SECONDS)
        _publish(folder / POSITION_FILE, rehearsal.position())


def _interrupt_if_orphaned(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(1)
    os.kill(os.getpid(), signal.SIGINT)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
