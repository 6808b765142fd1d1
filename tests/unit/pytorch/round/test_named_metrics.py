"""What ``on_round`` may return, and what a script sees of the other sites."""

import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from checks import raises
from plain_member import train
from thread_swarm import train_members
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.round.measurement import Measurement, read_measured

BATCHES = [torch.ones(16, 2)] * 5


@pytest.mark.parametrize(
    ("returned", "values", "samples"),
    [
        (torch.tensor(0.5), {"loss": 0.5}, 0),
        ((0.5, None), {"loss": 0.5}, 0),
        ((0.5, 1), {"loss": 0.5, "accuracy": 1.0}, 0),
        ((0.5, np.int64(300)), {"loss": 0.5}, 300),
        ({"dice": np.float32(0.25)}, {"dice": 0.25}, 0),
        (({"dice": 0.25}, torch.tensor(7)), {"dice": 0.25}, 7),
        ((0.5, {"dice": 0.25}), {"loss": 0.5, "dice": 0.25}, 0),
        ((0.5, 7, {"dice": 0.25}), {"loss": 0.5, "dice": 0.25}, 7),
    ],
    ids=str,
)
def test_each_form_of_a_result_is_read(returned, values, samples):
    assert read_measured(returned, pytest.fail) == Measurement(values, samples)


@pytest.mark.parametrize(
    "returned", ["fine", (1, 2, 3), ({}, -1), ({}, 0.5), torch.ones(2)], ids=str
)
def test_any_other_result_is_rejected(returned):
    with raises(MisuseError, "bad-callback-result"):
        read_measured(returned, pytest.fail)


def test_what_does_not_fit_in_a_report_is_left_out_with_a_warning():
    warnings = []
    metrics = {"per_class": torch.ones(3), "a\nb": 1, "nan": math.nan}
    metrics |= {f"m{index}": index for index in range(40)}
    kept = read_measured(metrics, warnings.append).reportable(warnings.append)
    assert kept == {"nan": None} | {f"m{index}": index for index in range(31)}
    assert len(set(warnings)) == 4


def squared_output(model, x):
    return model(x).square().mean()


def metrics_seen(register, **tables):
    """Return what each of four sites sees after the run."""
    seen = {}

    def member(site, model, join):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        swarm = join(model, optimizer)
        register(swarm, site)
        train(swarm, model, optimizer, BATCHES, loss=squared_output, batched=True)
        seen[site] = swarm.site_metrics(timeout=60.0)

    train_members(member, [nn.Linear(2, 1) for _ in range(4)], rounds=2, **tables)
    return seen


def report_site(swarm, site):
    swarm.on_round(lambda number: ({"dice": [0.2, 0.4, 0.6, 99.0][site], "round": number}, 10))
    swarm.on_round(lambda number: 1.5)


def test_every_script_sees_all_sites_and_their_summary():
    seen = metrics_seen(report_site, metrics={"shared": True})
    assert all(each == seen[0] for each in seen.values())
    assert seen[0].sites["peer-03"] == {"dice": 99.0, "round": 1.0, "loss": 1.5}
    assert (seen[0].round, seen[0].summary["dice"], seen[0].missing) == (1, 0.5, [])


def test_metrics_stay_at_their_site_unless_the_run_file_shares_them():
    seen = metrics_seen(report_site)
    assert (list(seen[2].sites), seen[2].summary) == (["peer-02"], {})


@pytest.mark.slow
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_private_member_shares_only_what_it_declares_public(caplog):
    from opacus import PrivacyEngine

    seen = {}

    def member(site, model, join):
        model, optimizer, loader = PrivacyEngine(accountant="rdp").make_private(
            module=model,
            optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
            data_loader=DataLoader(TensorDataset(torch.ones(64, 2)), 16),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
        )
        swarm = join(model, optimizer)
        swarm.on_round(lambda _: {"secret": 1.0})
        swarm.on_round(lambda _: {"public": 2.0}, public=True)
        train(swarm, model, optimizer, loader, loss=lambda net, x: squared_output(net, *x))
        seen[site] = swarm.site_metrics(timeout=60.0)

    train_members(member, [nn.Linear(2, 1) for _ in range(4)], rounds=2, metrics={"shared": True})
    sites = seen[0].sites
    assert (sites["peer-00"].keys(), sites["peer-01"].keys()) == ({"secret", "public"}, {"public"})
    assert "does not share them" in caplog.text
