"""Check that the checkpoints in a run's contract are the settlements of its verified ledger."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torchbft.features.chain.contract.client import Contract, checksum
from torchbft.features.chain.contract.encoding import Checkpoint
from torchbft.features.credit.ledger.bridge import Settlement
from torchbft.verify.findings import MAX_PROBLEMS_PER_FILE, Problem


@dataclass(frozen=True, slots=True)
class AnchorVerdict:
    """The result of ``verify_anchors``.

    Attributes:
        contract: The contract's address.
        matched: How many anchored checkpoints equal the ledger's.
        ahead: How many are newer than the verified blocks, and so were not compared.
        round: The round of the newest one that matched, or None.
        root: Its model root in hex.
        is_current: Whether that is the ledger's newest settlement.
        problems: The checkpoints that differ, or the fact that none could be compared.
    """

    contract: str
    matched: int
    ahead: int
    round: int | None
    root: str
    is_current: bool
    problems: tuple[Problem, ...]

    @property
    def summary(self) -> str:
        """A sentence on what the contract vouches for."""
        text = f"anchored in {self.contract}: {self.matched} matching checkpoints"
        text += f", up to round {self.round} with root {self.root}"
        if self.ahead:
            return f"{text}; {self.ahead} more are newer than this directory"
        return text if self.is_current else f"{text}; later ones are not anchored yet"


def verify_anchors(contract: Contract, settlements: Sequence[Settlement]) -> AnchorVerdict:
    """Compare every anchored checkpoint with the settlement of the same number.

    The digests that are compared cover the model, the accepted contributions, the validators and
    every account. The contract's address covers its code and the run id.

    Args:
        contract: The run's contract. Its endpoint is trusted to report the chain correctly.
        settlements: From the verified ledger, ``Verdict.settlements``.

    Raises:
        ChainError: The endpoint failed, serves another chain, or has no such contract.
    """
    contract.check_chain()
    where, known = checksum(contract.deployment.address), {one.number: one for one in settlements}
    newest, count = max(known, default=0), contract.status().anchor_count
    matched: list[Settlement] = []
    problems: list[Problem] = []
    ahead = 0
    for index in range(count):
        number, digest = contract.read("anchors", index)
        own = known.get(number)
        if number > newest and not (newest and known[newest].final):
            ahead = count - index
            break
        if own is not None and contract.deployment.digest(Checkpoint.of(own).header) == digest:
            matched.append(own)
            continue
        problems.append(Problem(where, f"anchored checkpoint {number} differs from the ledger's"))
        if len(problems) == MAX_PROBLEMS_PER_FILE:
            break
    if not matched and not problems:
        what = "no checkpoint of these blocks is anchored; try torchbft chain anchor"
        problems.append(Problem(where, what))
    last = matched[-1] if matched else None
    return AnchorVerdict(
        contract=where,
        matched=len(matched),
        ahead=ahead,
        round=last.round if last else None,
        root=last.model_root.hex() if last else "",
        is_current=last is not None and last.number == newest,
        problems=tuple(problems),
    )
