"""Check the gossip logs of a run: every signature, and whether anyone announced two models."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast

from torchbft.features.gossip.protocol import messages as m
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Gossip, RunSpec
from torchbft.verify.feature_log import FeatureLog
from torchbft.verify.findings import Findings, LedgerFault
from torchbft.verify.logs import log_records
from torchbft.verify.run_directory import member_name

UNCHECKED = (
    "this is a gossip run.\n"
    "  Checked: the closing round in full, and the signatures in the gossip logs here.\n"
    "  Not checked: that a member trained, mixed as agreed, or closed with its gossiped model.\n"
    "  Two models for one step are found only if the logs here hold both"
)


class GossipLog(FeatureLog):
    """Only the closing round is on the ledger, and the other rounds are in the gossip logs."""

    unchecked = UNCHECKED

    @staticmethod
    def describe_no_blocks(run: RunSpec, folders: Sequence[Path]) -> str:
        return _describe_unclosed(run, folders)

    def compare_directories(self, run: RunSpec, folders: Sequence[Path]) -> list[LedgerFault]:
        return _check_gossip(run, folders, self.findings)


def _describe_unclosed(run: RunSpec, folders: Sequence[Path]) -> str:
    """Return how far a run without a finalized block has come, and how to finish it."""
    steps, reached = cast(Gossip, run.gossip).steps, [0]
    for folder in folders:
        for record in log_records(folder / f"{m.LOG}.log", Findings()):
            with suppress(DecodeError):  # ``_check_gossip`` reports damage
                found = getattr(m.decode_record(record.data), "statement", None)
                if isinstance(found, m.Announcement) and found.author == member_name(folder):
                    reached.append(found.step // steps + 1)
    return (
        "the closing round of this gossip run has not begun, so no model is signed yet: the members"
        f" here have trained up to {max(reached)} of {run.training.rounds} rounds; if they have"
        " stopped, resume the run with torchbft join at each member"
    )


def _check_gossip(run: RunSpec, folders: Sequence[Path], findings: Findings) -> list[LedgerFault]:
    """Check the gossip logs in these peer directories, and return the proven equivocations."""
    run_id, steps = run.run_id, cast(Gossip, run.gossip).steps
    keys = {PeerId(member.name): bytes.fromhex(member.voting) for member in run.members}
    first: dict[tuple[str, int], bytes] = {}
    conflicts: set[tuple[str, int]] = set()
    for record in (r for folder in folders for r in log_records(folder / f"{m.LOG}.log", findings)):
        try:
            entry = m.decode_record(record.data)
        except DecodeError as error:
            findings.problem(record.place, f"not a gossip record: {error.what}")
            continue
        if isinstance(entry, m.GossipDone):
            continue
        if isinstance(entry, m.TwoModels) and not m.proven_conflict(entry, run_id, keys):
            findings.problem(record.place, "the evidence of two models is invalid")
            continue
        for signed in (entry.first, entry.second) if isinstance(entry, m.TwoModels) else (entry,):
            found = signed.statement
            if not m.is_authentic(signed, run_id, keys):
                findings.problem(record.place, f"{found.author} did not sign this for this run")
                continue
            findings.count("gossip signatures")
            if not isinstance(found, m.Announcement):
                continue
            if first.setdefault((found.author, found.step), found.model) != found.model:
                conflicts.add((found.author, found.step // steps))
    fault = str(Fault.EQUIVOCATION)
    return [
        LedgerFault(name, fault, number, True, m.TWO_MODELS) for name, number in sorted(conflicts)
    ]
