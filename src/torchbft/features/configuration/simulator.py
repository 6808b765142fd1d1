"""Give the simulated models a configuration, which attackers change, pad or leave out."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random

from torchbft.features.configuration.ledger.forms import ExportForms
from torchbft.features.configuration.ledger.rules import signed_configuration
from torchbft.features.configuration.role import (
    ConfigurationAwaited,
    ConfigurationRejected,
    Configured,
)
from torchbft.primitives.configuration import Configuration, ExportForm, entries_of
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.state import LedgerState, extension
from torchbft.sim.round.harness import FeaturePart

HONEST = {"alpha": "16", "rank": "8"}
FORGED: tuple[dict[str, str], ...] = (
    HONEST,
    {"alpha": "64", "rank": "8"},
    {"rank": "8", "scale": "2"},
    {},
)


def form_of(own: Configuration) -> ExportForm:
    """Return the digests of a simulated model."""
    digest = sha256("sim/form", encode(entries_of(own)))
    return ExportForm(digest, digest, digest)


class SimulatedConfigurations(FeaturePart):
    """Checks that only the honest configuration is signed, and that none who has it is rejected.

    Attributes:
        own: Each peer's configuration, which it states after every start.
        rejected: What the rejected peers were shown.
    """

    def __init__(self, own: Mapping[str, Configuration] | None = None) -> None:
        super().__init__()
        self.own = dict(own or {})
        self.rejected: dict[str, str] = {}

    def disturb(self, random: Random) -> None:
        """In every other run, the models are plain modules."""
        if random.random() < 0.5:
            self.own = dict.fromkeys(self.harness.honest, HONEST)
            self.own |= {name: random.choice(FORGED) for name in self.harness.byzantine}

    def on_start(self, peer: PeerId) -> None:
        """Attach its trainer."""
        if peer in self.own:
            self.harness.cluster.feed(peer, Configured(self.own[peer]))
        if self.own.get(peer):
            self.harness.cluster.feed(peer, form_of(self.own[peer]))

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """Note a rejection."""
        if isinstance(effect, ConfigurationRejected):
            self.rejected[peer] = effect.differences
            if peer in self.harness.byzantine:  # it trains anyway
                self.harness.cluster.feed(peer, Configured({}))
            elif self.own[peer] == HONEST:
                self.violations.append(f"{peer} is rejected: {effect.differences}")
        return isinstance(effect, ConfigurationAwaited | ConfigurationRejected)

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check the signed configuration."""
        if signed_configuration(state) not in (None, entries_of(HONEST)):
            self.violations.append("the signed configuration is not the honest one")
        forms = extension(state, ExportForms)
        if {*forms.tensors, *forms.files, *forms.bases} - {form_of(HONEST).files}:
            self.violations.append("an agreed export form is not the honest one")
