"""What the offline verifier found: counts of what held, and the places of what did not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

MAX_PROBLEMS_PER_FILE = 5
"""One false record can break everything after it; the first few say what to look at."""


@dataclass(frozen=True, slots=True)
class Problem:
    """What is wrong, and the file (and byte, block or round) where."""

    where: str
    what: str


@dataclass(frozen=True, slots=True)
class MemberResult:
    """How a member's contribution to a round ended, and the kind of its proof, off the ledger."""

    peer: str
    outcome: str
    reason: str
    proof: str
    detail: str = ""
    """Of a malformed payload: what the verifier found in it."""


@dataclass(frozen=True, slots=True)
class VerifiedRound:
    """One round as the ledger decides it. ``root`` is empty until a quorum signed it."""

    round: int
    void: bool
    reason: str
    accepted: tuple[str, ...]
    results: tuple[MemberResult, ...]
    root: str = ""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The verifier's answer. ``rounds`` and ``convicted`` are read off the ledger alone."""

    checked: dict[str, int]
    problems: tuple[Problem, ...] = ()
    rounds: tuple[VerifiedRound, ...] = ()
    convicted: tuple[str, ...] = ()
    head: str = ""
    """HEIGHT:HASH of CometBFT's last block, for ``torchbft join --head``; else empty."""
    not_replayed: tuple[int, ...] = ()
    """Rounds with a signed root that were not aggregated again: the folders at hand lack payloads,
    or the state before. That is no fault of a member that was away."""
    run_id: str = ""
    """In hexadecimal digits; empty without a sound run file. Anybody can make up a whole run, so
    this is what to compare with the id that its members tell."""
    pruned: tuple[int, ...] = ()
    """The rounds of ``not_replayed`` whose payloads were deleted under the run's disk budget. The
    quorum's signatures on their roots cover them."""

    @property
    def ok(self) -> bool:
        """True if something was checked and nothing was wrong."""
        return not self.problems and self.checked.get("blocks", 0) > 0

    @property
    def left_out(self) -> str:
        """What was not replayed, why, and how it could be, in words; empty if everything was."""
        if not self.not_replayed:
            return ""
        if self.pruned:
            others = sorted({*self.not_replayed} - {*self.pruned})
            also = f" Also {_rounds(others)}, which cannot be replayed without the state before."
            return (
                f"{_rounds(self.pruned)} pruned under the disk budget and covered by signatures:"
                " blocks, accepted sets and signed roots were checked, the aggregation was not"
                f" repeated.{also if others else ''} A run made with torchbft init --archive keeps"
                " every round replayable"
            )
        return (
            f"{_rounds(self.not_replayed)} not aggregated again: the folders at hand lack payloads,"
            " or the state before. Checked there: blocks, accepted sets, signed roots. To replay"
            " them, put the folder of a member that took part under peers/"
        )


def _rounds(numbers: Sequence[int]) -> str:
    """Rounds in ascending order, with runs of them as a span."""
    spans: list[list[int]] = []
    for number in numbers:
        if spans and number == spans[-1][-1] + 1:
            spans[-1][1:] = [number]
        else:
            spans.append([number])
    told = ", ".join(" to ".join(map(str, span)) for span in spans)
    return f"round{'s' if len(numbers) > 1 else ''} {told}"


@dataclass(slots=True)
class Findings:
    """Collects the verdict while the verifier goes along."""

    checked: Counter[str] = field(default_factory=Counter)
    problems: list[Problem] = field(default_factory=list)
    not_replayed: list[int] = field(default_factory=list)
    pruned: list[int] = field(default_factory=list)
    _told: Counter[str] = field(default_factory=Counter)

    def count(self, what: str, number: int = 1) -> None:
        self.checked[what] += number

    def problem(self, where: str, what: str) -> None:
        file = where.split(", record")[0]
        self._told[file] += 1
        if self._told[file] <= MAX_PROBLEMS_PER_FILE:
            self.problems.append(Problem(where, what))
