"""A trainer imports no engine or optional product, and an embedded run nothing of CometBFT."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from thinning import further
from torchbft.net.ports import free_ports
from warm_python import LIBRARIES, warm_python

sys.path.insert(0, str(Path(__file__).parent / "cometbft"))

from comet_swarm import needs_cometbft

SECONDS = 600.0
STORED_RUNS = Path(__file__).parents[1] / "compat" / "data"
COMETBFT = ("torchbft.cometbft", "torchbft.cometbft.protocol", "google.protobuf")
SHORT = ("--rounds", "2", "--inner-steps", "2")

# Every child inherits this, whether it is forked or spawned. It writes at once, because forked
# peers exit without running atexit handlers.
RECORDER = """
import os, sys

class Recorder:
    def find_spec(self, name, path=None, target=None):
        if name.startswith(("torchbft", "google")):
            with open(os.environ["IMPORT_LOG"], "a") as log:
                log.write(name + "\\n")

sys.meta_path.insert(0, Recorder())
"""

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("features")]


@dataclass
class RecordedCli:
    """Runs commands in a directory, and records what their processes import."""

    directory: Path
    site: Path

    def run(self, *arguments: str) -> None:
        search_path = [str(self.site), *filter(None, [os.environ.get("PYTHONPATH")])]
        variables = {"PYTHONPATH": os.pathsep.join(search_path)}
        python = warm_python(LIBRARIES, variables | {"IMPORT_LOG": str(self.site / "imports.log")})
        variables["IMPORT_LOG"] = str(self.directory / "imports.log")
        done = subprocess.run(
            [*python, "-m", "torchbft.cli.main", *arguments],
            capture_output=True,
            text=True,
            cwd=self.directory,
            env=os.environ | variables,
            timeout=SECONDS,
        )
        assert done.returncode == 0, done.stderr

    def join_alone(self, ledger: str) -> None:
        """Found a run of one member and train it. ``join`` starts the node as a command."""
        port, ledger_port = map(str, free_ports(2))
        address = ("--host", "127.0.0.1", "--port", port, "--ledger-port", ledger_port)
        self.run("init", "--name", "a", "--task", "digits", "--ledger", ledger, *address, *SHORT)
        self.run("join", "run.toml", "--listen", f"127.0.0.1:{port}", "--wait-for-node")

    @property
    def modules(self) -> set[str]:
        """The modules that the commands or their fork server imported."""
        logs = (folder / "imports.log" for folder in (self.directory, self.site))
        return {name for log in logs if log.exists() for name in log.read_text().split()}

    @property
    def cometbft_packages(self) -> set[str]:
        return self.modules.intersection(COMETBFT)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    (directory / "sitecustomize.py").write_text(RECORDER)
    return directory


@pytest.fixture
def cli(tmp_path: Path, site: Path) -> RecordedCli:
    return RecordedCli(tmp_path, site)


TRAINER = """
import sys, torch, torchbft
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
swarm = torchbft.join("run.toml", model, optimizer)
swarm.score_with(lambda model, batch: model(batch[0]).square().mean())
for (x,) in swarm.batches(torch.utils.data.TensorDataset(torch.randn(64, 4))):
    model(x).square().mean().backward()
    optimizer.step()
print(swarm.over.status, *sys.modules)
"""
NOT_FOR_A_TRAINER = (
    *(
        "protocols.pbft",
        "features.gossip.protocol",
        "net.effect_loop",
        "node.driver",
        "node.context",
    ),
    *(
        "distributed",
        "inference",
        "features.chain.contract",
        "cometbft",
        "sim",
        "exact",
        "report",
        "cli",
    ),
    *("features.audit.trainer", "features.rollouts.trainer", "features.credit.trainer"),
)


def test_a_default_trainer_loads_no_engine_and_no_optional_product(cli: RecordedCli) -> None:
    cli.run("init", "--name", "a", "--private", "--port", str(free_ports(2)[0]), *SHORT)
    command = [*warm_python(LIBRARIES), "-c", TRAINER]
    output = subprocess.check_output(command, cwd=cli.directory, text=True, timeout=SECONDS)
    status, *loaded = output.split()
    assert status == "finished"
    assert "torchbft.features.screening.trainer.judge" in loaded
    unwanted = [f"torchbft.{name}" for name in NOT_FOR_A_TRAINER]
    assert all(map(importlib.util.find_spec, unwanted)), "each name is that of a module"
    assert [name for name in unwanted if name in loaded] == []


@pytest.mark.slow
def test_an_embedded_member_and_the_views_of_its_run_load_no_cometbft(cli: RecordedCli) -> None:
    cli.join_alone("embedded")
    for command in ("verify", "report", "status"):
        cli.run(command, ".")
    assert {"torchbft.node.__main__", "torchbft.node.driver", "torchbft.verify.run"} <= cli.modules
    assert cli.cometbft_packages == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "host"),
    [
        (("up", "--task", "digits"), "torchbft.node.driver"),
        (("up", "--task", "digits", "--topology", "ring"), "torchbft.features.gossip.node.host"),
        further(("demo", "--byzantine", "1", "--no-references"), "torchbft.node.driver"),
    ],
    ids=["up", "gossip", "demo"],
)
def test_a_local_embedded_run_loads_no_cometbft(
    cli: RecordedCli, command: tuple[str, ...], host: str
) -> None:
    cli.run(*command, "--ledger", "embedded", "--peers", "4", "--out", "run", *SHORT)
    assert host in cli.modules
    assert cli.cometbft_packages == set()


@pytest.mark.slow
@needs_cometbft
def test_the_node_of_a_cometbft_run_loads_it(cli: RecordedCli) -> None:
    cli.join_alone("cometbft")
    assert "torchbft.cometbft.node" in cli.modules
    assert cli.cometbft_packages == set(COMETBFT)


@pytest.mark.slow
def test_verifying_a_cometbft_run_loads_it(cli: RecordedCli) -> None:
    with tarfile.open(STORED_RUNS / "cometbft-finished.tar.xz") as archive:
        archive.extractall(cli.directory, filter="tar")
    cli.run("verify", "cometbft-finished")
    assert "torchbft.cometbft.protocol" in cli.cometbft_packages
