"""``--preset diverse``, and the advice that leads to it."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from torchbft.cli import up_script
from torchbft.cli.run_options import RunOptions
from torchbft.local.scripts.launcher import Script
from torchbft.net.ports import free_ports
from torchbft.node.telemetry.health import Finding
from torchbft.primitives.diversity import DIVERSE_RULE, different_data_advice
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.solo import local_run


@pytest.mark.parametrize(
    "options", [[], ["--no-screening"], ["--rule", DIVERSE_RULE], ["--preset", "diverse"]]
)
def test_the_preset_is_advised_unless_the_run_has_it(options, tmp_path, torchbft):
    path = tmp_path / "run.toml"
    torchbft("init", path, "--name", "a", "--private", "--port", *free_ports(1), *options)
    assert ("--preset diverse" in different_data_advice(load_run(path))) != ("diverse" in options)


@pytest.mark.parametrize("options", [{"topology": "ring"}, {"screening": False}])
def test_the_preset_needs_screened_rounds(options):
    with pytest.raises(ConfigError) as caught:
        RunOptions(preset="diverse", **options).settings()
    assert caught.value.code == "conflicting-options"


def test_an_older_version_cannot_excuse_dilution():
    with pytest.raises(ConfigError) as caught:
        local_run(4, screening={"excuse_dilution": True}, version=5).check_training()
    assert caught.value.code == "needs-version-6"


@pytest.mark.parametrize(("code", "count"), [("different", 1), ("harmful", 1), ("slow", 0)])
def test_a_rehearsal_names_the_data_of_a_member_that_hardly_counts(code, count, monkeypatch):
    run = local_run(4, data={"mode": "private"}, screening={})
    names = [member.name for member in run.members]
    health = SimpleNamespace(findings=[Finding(code, "", names[3])])
    monkeypatch.setattr(up_script, "health_of", lambda view: health)
    script = Script(Path("train.py"), ["{each}"], ["a", "b", "c", "greek"])
    rehearsal = SimpleNamespace(local=SimpleNamespace(run=run, names=names), view=None)
    notes = [*up_script._left_out_notes(script, rehearsal)]
    assert ["(greek)" in note and "--preset diverse" in note for note in notes] == [True] * count
