"""The table of conflicts is well formed, and validation follows exactly that table."""

from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace

from checks import raises
from torchbft.primitives import features as registry
from torchbft.primitives import formats
from torchbft.primitives.errors import ConfigError

FEATURES = {feature.name: feature for feature in registry.features()}
CONFLICTS = [(feature, one) for feature in FEATURES.values() for one in feature.conflicts]


def test_each_conflict_names_a_feature_and_is_listed_once():
    pairs = [frozenset((feature.name, one.other)) for feature, one in CONFLICTS]
    assert len(set(pairs)) == len(pairs)
    assert all(len(pair) == 2 and pair <= FEATURES.keys() for pair in pairs)


def test_a_pair_is_rejected_exactly_if_the_table_lists_it(monkeypatch):
    listed = {frozenset((x.name, one.other)): (x, one) for x, one in CONFLICTS}
    table = [replace(x, is_enabled=lambda run, x=x: x.name in run.on) for x in FEATURES.values()]
    monkeypatch.setattr(registry, "features", lambda: table)
    for pair in combinations(FEATURES, 2):
        run = SimpleNamespace(format=formats.of(formats.LATEST_VERSION), on=pair)
        feature, one = listed.get(frozenset(pair), (None, None))
        if one is None or not one.in_drafts:
            registry.check_conflicts(run, is_draft=one is not None)
        if one is not None:
            with raises(ConfigError, one.code) as caught:
                registry.check_conflicts(run, is_draft=False)
            for text in (feature.setting, FEATURES[one.other].setting, one.reason):
                assert text in str(caught.value)
