"""``--preset diverse``, and the advice that leads to it."""

import pytest

from torchbft.cli.run_options import RunOptions
from torchbft.net.ports import free_ports
from torchbft.primitives.diversity import DIVERSE_RULE, different_data_advice
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.solo import local_run


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ([], "--preset diverse"),
        (["--no-screening"], "--preset diverse"),
        (["--rule", DIVERSE_RULE], "--preset diverse"),
        (["--preset", "diverse"], "--trust-all"),
    ],
)
def test_the_advice_is_a_remedy_that_the_run_lacks(options, remedy, tmp_path, torchbft):
    path = tmp_path / "run.toml"
    torchbft("init", path, "--name", "a", "--private", "--port", *free_ports(1), *options)
    assert remedy in different_data_advice(load_run(path))


def test_the_preset_is_rejected_in_a_gossip_run():
    with pytest.raises(ConfigError) as caught:
        RunOptions(preset="diverse", topology="ring").settings()
    assert caught.value.code == "conflicting-options"


def test_an_older_version_cannot_excuse_dilution():
    with pytest.raises(ConfigError) as caught:
        local_run(4, screening={"excuse_dilution": True}, version=5).check_training()
    assert caught.value.code == "needs-version-6"
