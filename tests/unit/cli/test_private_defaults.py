"""The defaults for private data, and the advice for members whose data differs."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from torchbft.cli import up_script
from torchbft.local.scripts.launcher import Script
from torchbft.net.ports import free_ports
from torchbft.node.telemetry.health import Finding
from torchbft.primitives.diversity import DEFAULT_RULES, GUIDE, PRIVATE_RULE, corrections_advice
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.solo import local_run
from torchbft.runfile.new_run import DEFAULT_RULE
from torchbft.tensors import aggregation


@pytest.fixture
def new_run(tmp_path, torchbft):
    def create(options):
        path = tmp_path / "run.toml"
        torchbft("init", path, "--name", "a", "--port", *free_ports(1), *options.split())
        return load_run(path)

    return create


@pytest.mark.parametrize(
    ("options", "rule", "excuses_dilution"),
    [
        ("--samples 100", DEFAULT_RULE, False),
        (f"--samples 100 --rule {PRIVATE_RULE}", PRIVATE_RULE, False),
        ("--private", PRIVATE_RULE, True),
        ("--private --topology ring", PRIVATE_RULE, True),
        (f"--private --rule {DEFAULT_RULE}", DEFAULT_RULE, True),
        ("--private --codec sparseloco", "norm_clipping+mean", True),
    ],
)
def test_the_data_decides_the_rule_unless_one_is_given(new_run, options, rule, excuses_dilution):
    run = new_run(options)
    assert run.aggregation.rule == rule
    assert (run.screening.excuse_dilution is True) == excuses_dilution


def test_an_in_process_run_has_the_same_rule():
    assert local_run(4, data={"mode": "private"}).aggregation.rule == PRIVATE_RULE
    assert local_run(4).aggregation.rule == DEFAULT_RULE


@pytest.mark.parametrize("name", DEFAULT_RULES)
def test_a_default_rule_has_no_state_and_works_with_any_members(name):
    rule = aggregation.get(name)
    assert not rule.init(0)
    assert all(rule.withstands(n=2 * f + 1, f=f) for f in range(40))


@pytest.mark.parametrize(("options", "is_advised"), [("", True), ("--preset fedavg", False)])
def test_plain_averaging_is_advised_for_corrected_gradients(new_run, options, is_advised):
    assert ("--preset fedavg" in corrections_advice(new_run(f"--private {options}"))) == is_advised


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
    assert ["(greek)" in note and GUIDE in note for note in notes] == [True] * count
