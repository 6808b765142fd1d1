"""A feature names its parts by strings, which no type checker follows."""

import inspect
from dataclasses import replace
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

import torchbft.features
from torchbft.features.gossip.node.host import GossipHost
from torchbft.features.screening import SCREENING
from torchbft.features.screening.in_process import InProcessScreening
from torchbft.node.feature_service import FeatureService
from torchbft.primitives.features import Layer, LayerName, features
from torchbft.protocols.round.ledger.rules import FeatureRules
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.pytorch.extensions.base import TrainerExtension
from torchbft.sim.round.harness import FeaturePart
from torchbft.verify.feature_log import FeatureLog

INTERFACES = {
    "ledger": FeatureRules,
    "role": FeatureRole,
    "host": GossipHost,
    "node": FeatureService,
    "trainer": TrainerExtension,
    "in_process": InProcessScreening,
    "verifier": FeatureLog,
    "simulator": FeaturePart,
}


def has_its_layers_type(feature, layer):
    part = Layer(layer).part_of(feature)
    if layer == "ledger":
        return isinstance(part, FeatureRules)
    created = get_type_hints(part)["return"] if inspect.isfunction(part) else part
    return issubclass(created, INTERFACES[layer])


@pytest.mark.parametrize("layer", get_args(LayerName))
def test_every_part_has_the_type_of_its_layer(layer):
    having = Layer(layer).features()
    assert having
    assert [x.name for x in having if not has_its_layers_type(x, layer)] == []


def test_a_part_in_the_wrong_layer_is_detected():
    swapped = replace(SCREENING, parts={"node": SCREENING.parts["role"]})
    assert not has_its_layers_type(swapped, "node")


def test_all_parts_of_a_feature_are_in_one_directory():
    directories = {x.name: {part.split(".")[2] for part in x.parts.values()} for x in features()}
    assert directories["audits"] == {"audit"}
    assert {name: found for name, found in directories.items() if len(found) > 1} == {}


def test_no_module_lies_beside_the_features_directories():
    """The import contracts would not see it."""
    modules = Path(torchbft.features.__file__).parent.glob("*.py")
    assert {path.stem for path in modules} == {"__init__", "core_settings"}
