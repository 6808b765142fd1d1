"""A quorum signs one configuration of the model, and a member with another does not train."""

import pytest
from msgspec.structs import replace

from torchbft.features.configuration.ledger.forms import ExportForms
from torchbft.features.configuration.ledger.rules import signed_configuration
from torchbft.features.configuration.role import Configured
from torchbft.features.configuration.simulator import HONEST, SimulatedConfigurations, form_of
from torchbft.primitives.configuration import entries_of
from torchbft.primitives.runspec import Aggregation
from torchbft.protocols.round.ledger.state import extension
from torchbft.sim.round.harness import RoundHarness, simulated_run

OTHER = HONEST | {"alpha": "64"}


def play(*configurations):
    own = dict(zip("abcdefg", configurations, strict=False))
    part = SimulatedConfigurations(own)
    harness = RoundHarness(simulated_run([*own], rounds=2), parts=[part])
    harness.start()
    harness.cluster.run(90.0, lambda: len(harness.finished) == len(own))
    return harness, part


@pytest.mark.parametrize("odd", range(4))
def test_the_member_that_differs_is_shown_both_values_and_never_contributes(odd):
    harness, part = play(*(OTHER if index == odd else HONEST for index in range(4)))
    name = "abcd"[odd]
    assert signed_configuration(harness.state) == entries_of(HONEST)
    assert [*part.rejected] == [name]
    assert all(word in part.rejected[name] for word in ("alpha", "64", "16"))
    assert {*harness.sets.decided[0]} == {*"abcd"} - {name}


@pytest.mark.parametrize("first", [{}, {"rank": "8"}, HONEST | {"new": "true"}])
def test_one_member_neither_adds_nor_removes_a_setting(first):
    harness, part = play(first, HONEST, HONEST, HONEST)
    assert signed_configuration(harness.state) == entries_of(HONEST)
    assert (part.rejected, len(harness.finished)) == ({}, 4)


@pytest.mark.parametrize("half", [1, 2])
def test_without_a_majority_nobody_trains_until_one_side_is_corrected(half):
    harness, part = play(*[HONEST, OTHER] * half)
    assert (len(part.rejected), harness.sets.decided) == (2 * half, {})
    for name in harness.names:
        harness.cluster.feed(name, Configured(HONEST))
    assert harness.cluster.run(60.0, lambda: signed_configuration(harness.state) is not None)
    assert signed_configuration(harness.state) == entries_of(HONEST)


def test_a_majority_of_light_members_cannot_overrule_the_committee():
    light = "tuvwxyz"
    own = dict.fromkeys("abc", HONEST) | dict.fromkeys("d" + light, OTHER)
    part = SimulatedConfigurations(own)
    run = simulated_run(own, rounds=2, validators=4)
    harness = RoundHarness(replace(run, aggregation=Aggregation(aggregate_bits=4)), parts=[part])
    harness.start()
    harness.cluster.run(20.0, lambda: len(part.rejected) > len(light))
    assert signed_configuration(harness.state) == entries_of(HONEST)
    assert {*part.rejected} == {"d", *light}


def test_plain_modules_sign_nothing():
    harness, _ = play({}, {}, {}, {})
    assert (signed_configuration(harness.state), len(harness.finished)) == (None, 4)


def test_the_simulator_notices_a_wrong_signed_configuration():
    _, part = play(OTHER, OTHER, OTHER, HONEST)
    assert len({*part.violations}) == 3, "the settings, the export form and d's rejection"


@pytest.mark.parametrize("others", [1, 2])
def test_an_export_form_is_agreed_once_more_than_f_members_have_it(others):
    other = {"rank": "8"}
    harness, part = play(*[other] * others, *[HONEST] * (4 - others))
    forms = extension(harness.state, ExportForms)
    assert forms.of("a") == form_of(other)
    assert form_of(HONEST).files in forms.files
    assert (form_of(other).files in forms.files) == (others > 1)
    assert any("export form" in text for text in part.violations) == (others > 1)


def test_one_of_three_members_gets_no_export_form_agreed():
    harness, _ = play({"rank": "8"}, HONEST, HONEST)
    assert extension(harness.state, ExportForms).tensors == (form_of(HONEST).tensors,)
