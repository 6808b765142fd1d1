"""Members name what differs between them, disclose no name unasked, and cannot be misled."""

import sys
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from checks import raises
from torchbft.node.differences import AnnouncedLists, AnnouncedModel, DifferenceWatch
from torchbft.primitives.configuration import ACCEPT_VARIABLE, load_configuration
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.site_lists import MAX_LISTED, SiteList
from torchbft.primitives.wire import encode
from torchbft.pytorch.export.configuration import save_configuration
from torchbft.pytorch.joining.meanings import declared_lists, found_lists, save_found_lists
from torchbft.pytorch.solo import local_run
from torchbft.tensors.model_difference import is_adoptable
from torchbft.tensors.state import AgreedState

RUN = local_run(4)


def dataset(**attributes):
    data = TensorDataset(torch.zeros(2))
    vars(data).update(attributes)
    return data


def layout(seed=0, width=2, **buffers):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.utils.spectral_norm(nn.Linear(3, width)), nn.BatchNorm1d(width))
    for name, value in buffers.items():
        model.register_buffer(name, value)
    return AgreedState.initial(model, version=RUN.version).layout


@pytest.fixture
def sites(tmp_path):
    """Connect members with these declarations, datasets and layouts, and return their watches."""

    def connect(**setups):
        watches, sent = {}, []
        for name, setup in setups.items():
            folder = tmp_path / name
            folder.mkdir()
            declared = declared_lists(setup.get("same"))
            save_configuration(nn.Identity(), None, folder, declared=declared)
            save_found_lists(folder, setup.get("data"))
            watches[name] = DifferenceWatch(RUN, lambda *to, name=name: sent.append((name, *to)))
            watches[name].announce(folder)
            watches[name].announce_model(setup.get("layout") or layout())
            for peer in setups.keys() - {name}:
                watches[name].on_connected(peer)
        for sender, receiver, message in sent:  # it grows meanwhile
            assert watches[receiver].on_message(sender, message[1:])
        return SimpleNamespace(**watches, traffic=b"".join(message for *_, message in sent))

    return connect


def test_shifted_classes_are_named_but_never_sent(sites):
    whole = {"data": dataset(classes=["asthma", "gout", "mumps"])}
    found = sites(a=whole, b=whole, c={"data": dataset(classes=["asthma", "mumps"])})
    (at_a,), (at_c,) = found.a.new_warnings(), found.c.new_warnings()
    assert 'entry 1 is "gout" here, but "mumps" at c' in at_a
    assert 'entry 1 is "mumps" here, but another name at a, b' in at_c
    assert b"mumps" not in found.traffic
    assert found.a.new_warnings() == []


@pytest.mark.parametrize(
    "other", [{"classes": ["x", "y"]}, {"class_to_idx": {"x": 0, "z": 2}, "classes": ["x", "z"]}]
)
def test_a_missing_class_that_shifts_no_other_is_no_difference(sites, other):
    found = sites(a={"data": dataset(classes=["x", "y", "z"])}, b={"data": dataset(**other)})
    assert found.a.new_warnings() == found.b.new_warnings() == []


@pytest.mark.parametrize(
    ("own", "other", "text"),
    [
        ({"classes": ["x", "y"]}, {"class_to_idx": {"x": 0, "y": np.int64(2)}}, 'entry 1 is "y"'),
        ({"columns": ["id", "age"]}, {"columns": ["age"]}, '("id") are here, but not at b'),
    ],
)
def test_a_moved_class_and_an_extra_column_are_named(sites, own, other, text):
    found = sites(a={"data": dataset(**own)}, b={"data": dataset(**other)})
    assert text in found.a.new_warnings()[0]


def test_a_difference_beyond_the_listed_entries_is_noticed(sites):
    names = [*map(str, range(MAX_LISTED))]
    found = sites(**{x: {"data": dataset(feature_names=[*names, x])} for x in "ab"})
    assert "after the first" in found.a.new_warnings()[0]


def test_lists_are_found_in_the_libraries_objects_and_through_wrappers():
    import datasets
    import pandas as pd
    from sklearn import compose, preprocessing

    table = pd.DataFrame({"ward": ["b", "a"], "classes": ["private", "values"]})
    labels = datasets.Features({"label": datasets.ClassLabel(names=["no", "yes"])})
    encoded = preprocessing.OneHotEncoder(), ["ward"]
    data = dataset(
        table=table,
        labels=preprocessing.LabelEncoder().fit(["n", "m"]),
        wards=preprocessing.OneHotEncoder().fit(table[["ward"]].to_numpy()),
        inputs=compose.make_column_transformer(encoded, verbose_feature_names_out=False).fit(table),
        dataset=datasets.Dataset.from_dict({"label": [0]}, labels),
        classes=[0, 1, 1],
    )
    found = found_lists(DataLoader(ConcatDataset([Subset(data, [0])])))
    assert {each.key: each.entries for each in found} == {
        "table.columns": ('"ward"', '"classes"'),
        "labels.classes_": ('"m"', '"n"'),
        "wards.categories_": ('"a"', '"b"'),
        "inputs.feature_names_in_": ('"ward"', '"classes"'),
        "inputs.feature_names_out": ('"ward_a"', '"ward_b"'),
        "column_names": ('"label"',),
        "label.names": ('"no"', '"yes"'),
    }


def test_class_labels_are_found_at_any_depth():
    import datasets

    label = datasets.ClassLabel(names=["cat", "dog"])
    features = datasets.Features({"objects": {"category": [label]}, "spans": [{"tags": [label]}]})
    data = datasets.Dataset.from_dict({"objects": [], "spans": []}, features)
    found = {each.key for each in found_lists(data) if each.kind == "classes"}
    assert found == {"objects.category.names", "spans.tags.names"}


def test_a_scripts_own_module_called_datasets_is_not_taken_for_the_library(monkeypatch):
    monkeypatch.setitem(sys.modules, "datasets", ModuleType("datasets"))
    own = type("Scans", (), {"__module__": "datasets.scans", "classes": ["cat", "dog"]})
    assert [each.key for each in found_lists(own())] == ["classes"]


def test_an_accepted_or_failing_attribute_is_not_compared(monkeypatch):
    class Failing:
        classes = property(lambda self: 1 / 0)

    monkeypatch.setenv(ACCEPT_VARIABLE, "columns")
    assert found_lists(Failing()) == found_lists(dataset(columns=["x"])) == ()
    assert declared_lists({"columns": ["x"]})


def dismissal(watch, others, f=1, has_closed_round=False):
    port = Mock(has_closed_round=has_closed_round)
    watch.inform(port, others, f)
    return port.dismiss.call_args.args[0].what if port.dismiss.called else None


def test_a_declared_difference_stops_only_the_odd_member(sites, tmp_path):
    usual = {"same": {"unit": "mg/dL"}}
    found = sites(a=usual, b=usual, c={}, d={"same": {"unit": "mmol/L"}})
    assert dismissal(found.d, "abc", has_closed_round=True) is None
    assert 'unit: it is "mmol/L" here, but "mg/dL" at a, b' in dismissal(found.d, "abc")
    assert dismissal(found.a, "bcd") is None
    differing, undeclared = found.a.new_warnings()
    assert ("at d" in differing, "not declared at c" in undeclared) == (True, True)
    assert load_configuration(tmp_path / "d") == {"same: unit": '"mmol/L"'}  # for the ledger


@pytest.mark.parametrize(
    ("attribute", "odd", "stops"),
    [
        ("classes", ["x", "z"], True),
        ("classes", ["y", "x", "z"], True),
        ("classes", ["x", "y"], False),
        ("columns", ["y", "x", "z"], True),
        ("columns", ["id", "z", "y", "x"], True),
        ("columns", ["id", "x", "y", "z"], False),
        ("columns", ["y", "z", "w"], True),
        ("columns", ["x", "y", "w"], False),
    ],
)
def test_names_in_other_places_stop_only_the_odd_member(sites, attribute, odd, stops):
    usual = {"data": dataset(**{attribute: ["x", "y", "z"]})}
    found = sites(a=usual, b=usual, c=usual, d={"data": dataset(**{attribute: odd})})
    assert (dismissal(found.d, "abc") is not None) == stops
    assert dismissal(found.a, "bcd") is None, "so one attacker stops nobody"


@pytest.mark.parametrize(
    ("attribute", "kind", "stops"),
    [("classes", int, False), ("classes", str, True), ("classes_", int, True)],
)
def test_a_site_may_list_the_labels_that_it_has(sites, attribute, kind, stops):
    usual, odd = ({"data": dataset(**{attribute: [*map(kind, x)]})} for x in ("012", "02"))
    found = sites(a=usual, b=usual, c=usual, d=odd)
    assert (dismissal(found.d, "abc") is not None) == stops


def test_sites_with_their_own_heads_may_have_their_own_classes(sites):
    found = sites(**{name: {"data": dataset(classes=[name])} for name in "ab"})
    assert dismissal(found.a, "b", f=0) is not None
    found.b._run = local_run(training={"local": ["head"]})
    assert dismissal(found.b, "a", f=0) is None


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ([1, 2], np.array([1.0, 2.0]), True),
        (torch.eye(2), ((1, 0), (0, 1)), True),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, True),
        ({"a", "b"}, ["a", "b"], True),
        (["a", "b"], ["b", "a"], False),
        ("é" * 99 + "a", "é" * 99 + "b", False),
        ("\udc80", "\udc81", False),
        (b"one", b"other", False),
        ({"a": 0, "b": 1}.keys(), {"b": 0, "a": 1}.keys(), False),
    ],
)
def test_declared_values_are_compared_by_content(one, other, is_same):
    assert (declared_lists({"x": one}) == declared_lists({"x": other})) == is_same


@pytest.mark.parametrize(
    "same",
    ["unit", {1: 2}, {"x": object()}, {"x": range(10**9)}, dict.fromkeys("abcdefghijklmnopq")],
)
def test_a_bad_declaration_is_rejected(same):
    with raises(MisuseError, "bad-declaration"):
        declared_lists(same)


def test_a_peers_text_cannot_reach_the_terminal_or_flood_it(sites):
    watch = sites(a={"same": {"unit": "kg"}}).a
    warnings = []
    for number in range(3):
        forged = SiteList("declared", "unit", 1, "", (f"\x1b[2J\nerror: {number}",))
        watch.on_message("b", encode(AnnouncedLists((forged,))))
        watch.on_message("b", encode(AnnouncedModel(bytes([number] * 32), "[7,[")))
        warnings += watch.new_warnings()
    assert [text.isprintable() for text in warnings] == [True]


def test_another_shape_is_named_with_its_member(sites):
    (warning,) = sites(a={}, b={"layout": layout(width=4)}).a.new_warnings()
    assert "0.bias is a float32[2] parameter here, but a float32[4] parameter at b" in warning


@pytest.mark.parametrize(
    ("seed", "shape", "is_adopted"),
    [(0, (), False), (0, (2, 2), False), (1, (1, 3, 1, 1), False), (1, (2, 2), True)],
)
def test_only_a_buffer_that_a_seed_may_have_drawn_is_adopted(seed, shape, is_adopted):
    own = layout(extra=torch.zeros(shape))
    assert is_adoptable(own, layout(seed, extra=torch.ones(shape))) == is_adopted
