"""A member keeps the best round and those that it asks for, within its budget."""

import pytest

from checks import raises
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.site_metrics import CountedSites, SiteReport, add_record
from torchbft.pytorch.solo import local_run
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.metrics_file import METRICS_FILE, MetricsReader, append_record
from torchbft.storage.retention import (
    POLICY_FILE,
    Retention,
    load_policy,
    rank_rounds,
    update_policy,
)

RUN = local_run()
LOSSES = [9.0, 5.0, 2.0, 3.0, 4.0, 8.0, 6.0, 7.0, 7.5, 7.7]
SIZE = 100


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "a").mkdir()
    return tmp_path / "a"


def own(number):
    return [SiteReport(number, "a", {"eval_loss": LOSSES[number], "dice": LOSSES[number]})]


def retained_rounds(folder, records=own):
    """Return the rounds that are kept besides the last three, and the warning."""
    warning = ""
    for number in range(len(LOSSES)):
        retention = Retention(RUN, folder)  # as after a restart
        store = CheckpointStore(folder / "checkpoints", choose=retention.choose)
        store.save(number + 1, bytes(SIZE))
        warning = retention.take_warning() or warning
        for record in records(number):
            append_record(folder, record)
    assert store.rounds()[-3:] == [8, 9, 10]
    return [number - 1 for number in store.rounds()[:-3]], warning


@pytest.mark.parametrize(
    ("policy", "kept"),
    [
        ({}, [2]),
        ({"best": ""}, []),
        ({"best": "dice"}, [0]),
        ({"best": "dice", "mode": "min"}, [2]),
        ({"rounds": [4, 99]}, [2, 4]),
        ({"every": 2}, [1, 2, 3, 5]),
    ],
    ids=str,
)
def test_the_policy_decides_which_rounds_stay(folder, policy, kept):
    update_policy(folder, RUN, **policy)
    assert retained_rounds(folder) == (kept, "")


def test_the_budget_goes_to_the_best_and_then_the_named_rounds(folder):
    update_policy(folder, RUN, rounds=[0], every=1, budget_bytes=3 * SIZE + 1)
    kept, warning = retained_rounds(folder)
    assert kept == [0, 2, 6]
    assert "--budget" in warning


def test_a_byzantine_site_cannot_choose_the_best_round(folder):
    def shared(number):
        losses = dict.fromkeys("abc", LOSSES[number]) | {"d": -1e100 if number == 5 else 1e100}
        reports = [SiteReport(number, site, {"loss": x}) for site, x in losses.items()]
        return [CountedSites(number, tuple("abcd"), 1), *reports]

    assert retained_rounds(folder, shared) == ([2], "")


def test_a_byzantine_site_cannot_choose_the_best_round_by_withholding_summaries(folder):
    def shared(number):
        sites = "abd" if number == 5 else "ab"  # c is honest, but shares nothing
        reports = [SiteReport(number, site, {"loss": LOSSES[number]}) for site in sites]
        return [CountedSites(number, tuple("abcd"), 1), *reports]

    assert retained_rounds(folder, shared) == ([2], "")


def test_a_round_without_a_summary_does_not_win_because_this_site_is_easier(folder):
    def shared(number):
        losses = {"a": LOSSES[number] / 100} | dict.fromkeys("bcd" * (number != 5), LOSSES[number])
        reports = [SiteReport(number, site, {"loss": x}) for site, x in losses.items()]
        return [CountedSites(number, tuple("abcd"), 1), *reports]

    assert retained_rounds(folder, shared) == ([2], "")


def test_a_metric_that_nobody_reports_gives_a_warning(folder):
    update_policy(folder, RUN, best="dize")
    assert "'dize'" in retained_rounds(folder)[1]


def test_a_damaged_policy_deletes_nothing_that_was_kept(folder):
    update_policy(folder, RUN, every=2)
    retained_rounds(folder)
    (folder / POLICY_FILE).write_text("every = [")
    store = CheckpointStore(folder / "checkpoints", choose=Retention(RUN, folder).choose)
    store.save(11, bytes(SIZE))
    assert store.rounds() == [2, 3, 4, 6, 9, 10, 11]
    with raises(ConfigError, "bad-keep-policy"):
        load_policy(folder, RUN)


def test_only_the_named_rounds_belong_to_one_run(folder):
    update_policy(folder, RUN, best="dice", rounds=[4])
    policy = load_policy(folder, local_run(seed=1))
    assert (policy.best, policy.rounds) == ("dice", ())


def test_a_torn_or_overlong_line_costs_no_other_record(folder):
    (folder / METRICS_FILE).write_bytes(b"x" * 100_000 + b'\n{"type":"report","rou')
    reader = MetricsReader()
    assert reader.refresh(folder) == {}
    append_record(folder, *own(3))
    assert list(reader.refresh(folder)) == [3]


def test_both_extremes_of_an_unknown_metric_are_kept(folder):
    update_policy(folder, RUN, best="score")
    kept, _ = retained_rounds(folder, lambda x: [SiteReport(x, "a", {"score": LOSSES[x]})])
    assert kept == [0, 2]


def test_sites_with_and_without_an_auc_choose_the_same_round():
    rounds = {}
    for number, aucs in enumerate([(0.9, 0.5), (0.8, 0.8), (0.5, 0.9)]):
        add_record(rounds, CountedSites(number, tuple("abcd"), 1))
        for site, auc in zip("abcd", (*aucs, None, None), strict=True):
            add_record(rounds, SiteReport(number, site, {"auc": auc}))
    for site in "abcd":
        ranking = rank_rounds(rounds, site, "auc", "max")
        assert next(iter(ranking.values)) == 1
        assert "NaN or infinite at c, d" in ranking.describe(1)
        assert "could falsify" in ranking.describe(1)


def test_an_attacker_cannot_make_a_diverged_round_the_best():
    rounds = {}
    for number, losses in enumerate([(1.0, 1.0, 1.0, 1.0), (None, None, None, 0.0)]):
        add_record(rounds, CountedSites(number, tuple("abcd"), 1))
        for site, loss in zip("abcd", losses, strict=True):
            add_record(rounds, SiteReport(number, site, {"loss": loss}))
    assert rank_rounds(rounds, "a", "loss", "min").values == {0: 1.0}


@pytest.mark.parametrize(
    ("values", "summary"),
    [((0.5, 0.6, None, 1e9), 0.6), ((0.5, 0.7, None), 0.6), ((1e9, None), None)],
)
def test_a_summary_needs_answers_from_2f_plus_1_sites(values, summary):
    rounds = {}
    add_record(rounds, CountedSites(0, tuple("abcd"), 1))
    for site, value in zip("abcd", values, strict=False):
        add_record(rounds, SiteReport(0, site, {"auc": value}))
    assert rounds[0].summary.get("auc") == summary
