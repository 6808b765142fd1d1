"""Explain what a run's member weights do, before anybody signs them."""

from __future__ import annotations

from torchbft.primitives.faults import FaultModel
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.shares import shares

SHOWN_MEMBERS = 6


def _expected_members(run: RunSpec) -> tuple[list[str], int]:
    """Return the contributors and their f. A founder's draft will gain the listed ones."""
    names = [member.name for member in run.contributors]
    if len(run.members) == 1:
        names = sorted({*names, *(run.aggregation.member_weights or ())})
    return names, FaultModel(len(names), run.f).f


def _format(by_name: dict[str, float]) -> str:
    largest = sorted(by_name.items(), key=lambda item: -item[1])[:SHOWN_MEMBERS]
    text = ", ".join(f"{name} {100 * share:.3g} %" for name, share in largest)
    return text + (", …" if len(by_name) > SHOWN_MEMBERS else "")


def describe_shares(run: RunSpec) -> str:
    """Return the members' shares of the aggregate, or ``""`` if the run has no weights."""
    listed = run.aggregation.member_weights
    return _format(shares(listed, *_expected_members(run))) if listed else ""


def weight_warnings(run: RunSpec) -> list[str]:
    """Return how the members' shares differ from what the listed weights suggest."""
    if not (listed := run.aggregation.member_weights):
        return []
    warnings = []
    names, f = _expected_members(run)
    if unlisted := [name for name in names if name not in listed]:
        absent = sorted(listed.keys() - {*names})
        warnings.append(
            f"member_weights has no entry for {', '.join(unlisted[:SHOWN_MEMBERS])}, which"
            f" therefore get the smallest weight, {min(listed.values()):,}"
            + (f"; it lists {', '.join(absent[:SHOWN_MEMBERS])} instead" if absent else "")
        )
    wanted, capped = shares(listed, names, 0), shares(listed, names, f)
    if wanted != capped:
        warnings.append(
            f"with f = {f}, weights are capped so that Byzantine members cannot outweigh the"
            f" others: the shares are {_format(capped)}, and not {_format(wanted)}. Keep that"
            " to tolerate Byzantine members, lower f in the run file to loosen the cap, or trust"
            " everyone and get the full weights with f = 0 (torchbft init --trust-all, or"
            " --preset fedavg)"
        )
    return warnings
