"""Gossip averaging: members mix models with their neighbours in a graph, without a ledger.

``node/host.py`` stands behind the trainer's socket. After the last step it starts an ordinary node
in the same process, and acts as its trainer for one ledgered round. Start with
``protocol/machine.py``. ``docs/protocol/gossip.md`` has the guarantees and limits.
"""

from __future__ import annotations

from msgspec import UNSET

from torchbft.primitives.features import Conflict, Feature
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import RunSpec, invalid_setting

_NO_LEDGER = "gossip has no ledger until its closing round"
_USE_STALENESS = "set staleness under [gossip] instead"


def check_gossip(run: RunSpec) -> None:
    """Raise ConfigError if the keys of ``[gossip]`` conflict. The graph is checked at the start."""
    assert run.gossip is not UNSET
    if run.gossip.staleness and run.gossip.steps > 1:
        what = "[gossip] does not work with staleness and steps > 1"
        raise invalid_setting(what, "set steps = 1", code="gossip-unsupported")
    if run.gossip.edges and run.gossip.topology != "edges":
        what = f'[gossip] does not work with edges and topology = "{run.gossip.topology}"'
        raise invalid_setting(
            what, 'set topology = "edges", or edges = []', code="gossip-unsupported"
        )


def _check_graph(run: RunSpec) -> None:
    from torchbft.features.gossip.protocol.topology import topology_of  # networkx is slow to import

    topology_of(run)


GOSSIP = Feature(
    "gossip",
    "[gossip] (--topology)",
    lambda run: run.is_gossip,
    needs=Format.has_gossip,
    check=check_gossip,
    check_start=_check_graph,
    conflicts=(
        *(
            Conflict(x, _NO_LEDGER, code="gossip-unsupported")
            for x in ("audits", "stake", "credit")
        ),
        *(
            Conflict(x, _NO_LEDGER, code="gossip-unsupported", hint=_USE_STALENESS)
            for x in ("overlap", "adaptive_steps")
        ),
        Conflict("adaptive_outer", "a member sees only its own update", code="gossip-unsupported"),
        Conflict(
            "nat",
            "neighbours dial each other, without relays",
            code="gossip-unsupported",
            hint="give them a host and a port",
            is_inherent=False,
        ),
        Conflict(
            "non_contributors",
            "every member is a node of the graph",
            code="gossip-unsupported",
            hint="set contributor = true",
            is_inherent=False,
        ),
    ),
    parts={
        "host": f"{__name__}.node.host:GossipHost",
        "node": f"{__name__}.node.service:ClosingService",
        "verifier": f"{__name__}.verifier:GossipLog",
    },
)
GOSSIP_SCREENING = Feature(
    "gossip_screening",
    "[screening] in a gossip run",
    lambda run: run.is_gossip and run.screening is not UNSET,
    needs=Format.screens_gossip,
    parts={
        "trainer": f"{__name__}.trainer:GossipScreeningExtension",
    },
)
