"""What ``init``, ``up`` and ``demo`` do for ``--topology``. It loads no torch for ``--help``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any, get_args

import msgspec
import typer
from msgspec.structs import replace

from torchbft.cli.options import DEFAULT_CODEC, check_choice
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Gossip, Outer, RunSpec, TopologyName
from torchbft.report.formatting import format_bytes
from torchbft.report.gossip import gossip_view
from torchbft.report.run_view import DOWN_WEIGHT_THRESHOLD, RunView

if TYPE_CHECKING:
    from torchbft.attacks.oracle import Oracle

TOPOLOGIES = tuple(name for name in get_args(TopologyName) if name != "edges")

TopologyOption = Annotated[
    str,
    typer.Option(
        metavar="NAME",
        help="Average with neighbours in a graph, without a ledger until the last round:"
        f" {', '.join(TOPOLOGIES)}. Default: every round is on the ledger.",
    ),
]


def parse_topology(name: str) -> Gossip | None:
    """Return the table for ``--topology``, or None without the option. Raises ConfigError."""
    if not name:
        return None
    check_choice("--topology", name, TOPOLOGIES)
    return msgspec.convert({"topology": name}, Gossip)


def with_gossip(run: RunSpec, settings: Gossip) -> RunSpec:
    """Return an unsigned gossip run. A member's local steps apply to its model as they are."""
    run = replace(run, gossip=settings, outer=Outer(1.0, 0.0, nesterov=False))
    if run.aggregation.codec == DEFAULT_CODEC:
        return run
    from torchbft.tensors.compression import get_codec

    try:
        codec = get_codec(run.aggregation.codec)
    except PreconditionError:  # reported when the run is checked
        return run
    return replace(run, aggregation=replace(run.aggregation, codec=codec.name))


def check_attack(
    settings: Gossip | None, names: Sequence[str], seed: int, kind: str, attackers: Sequence[PeerId]
) -> None:
    """Raise ConfigError unless a demo's graph can tolerate its attackers, of this attack kind."""
    if settings is None:
        if kind == "gossip":
            what, hint = "this attack works only in gossip runs", "add --topology exponential"
            raise ConfigError(what, where="--attack", code="unsupported-attack", hint=hint)
        return
    from torchbft.protocols.gossip.topology import build_topology

    topology = build_topology(settings, names, seed)
    honest = (others for name, others in topology.neighbours.items() if name not in attackers)
    try:
        topology.check_bound(max((len({*others} & {*attackers}) for others in honest), default=0))
    except ConfigError as error:
        hint = "use fewer attackers, --attack none, or a denser --topology such as exponential"
        raise ConfigError(error.what, where="--byzantine", code=error.code, hint=hint) from None


def oracle_for(run: RunSpec, attacker: PeerId, oracle: Oracle | None) -> Oracle | None:
    """Return an attacker's oracle. In gossip it shows the updates of its own honest neighbours."""
    if oracle is None or not run.is_gossip:
        return oracle
    from torchbft.protocols.gossip.topology import topology_of

    return type(oracle)(oracle.folder, {*oracle.honest} & {*topology_of(run).neighbours[attacker]})


def gossip_results(
    view: RunView, attackers: Sequence[PeerId], result: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the keys that a gossip run adds to, or changes in, the ``result`` of a local run."""
    if (gossip := gossip_view(view, attackers)) is None:
        return {}
    low = {name for name, share in gossip.relative_weights.items() if share < DOWN_WEIGHT_THRESHOLD}
    return {
        "topology": gossip.topology,
        "consensus_distance": next((far for _, far in reversed(gossip.consensus_distance)), None),
        "rounds_counted": result["rounds_counted"] and gossip.rounds,
        "down_weighted": sorted(low),
        "gossip": {k: v for k, v in asdict(gossip).items() if not isinstance(v, list | dict)},
    }


def gossip_summary(result: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the labelled lines that describe a gossip run, or none for another run."""
    if (gossip := result.get("gossip")) is None:
        return []
    distance = result["consensus_distance"]
    spread = "not measured" if distance is None else f"{distance:.3g}"
    return [
        ("gossip:", gossip["description"]),
        ("", f"{format_bytes(gossip['sent_bytes'] or 0)} sent per peer and round"),
        ("", f"consensus distance before the closing round: {spread}"),
        ("", f"mixing rule: {gossip['rule']}; a baseline's plain mean is over all peers at once"),
    ]
