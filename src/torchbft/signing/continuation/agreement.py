"""Let the user agree to a continued run, and collect the other members' signatures on it."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.console import print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.signing.changes import changed_settings
from torchbft.signing.continuation.exchange import ProposalExchange, with_signatures
from torchbft.signing.continuation.proposal import Proposal, check_offer, describe
from torchbft.signing.prompts import is_confirmed
from torchbft.verify.signed_ledger import SignedLedger

POLL_SECONDS = 0.1


@dataclass(frozen=True)
class Signer:
    """One member's side of the agreement.

    Attributes:
        ledger: The parent's.
        directory: The member's.
        yes: Sign without asking.
        abandoned: An earlier continuation of the same parent, which has no signed round.
    """

    ledger: SignedLedger
    directory: Path
    yes: bool
    abandoned: RunSpec | None = None

    def agrees(self, proposal: Proposal) -> bool:
        """Show a proposal, and return whether the user wants to sign it."""
        if self.abandoned and proposal.run.run_id == self.abandoned.run_id:
            print_status("this member has already started that run")
            return False
        print_status(describe(proposal.run, self.ledger))
        return self.yes or is_confirmed("Sign this run?", proposal.run)

    def await_proposal(self, exchange: ProposalExchange, proposer: str) -> Proposal:
        """Return the first proposal, of ``proposer`` if given, that is valid and is accepted."""
        waiting = (
            f"waiting for a proposal from {proposer or 'another member'}; to make one, pass an"
            " option such as --rounds. If the others are done, pass a copy of their run.toml with"
            " --file"
        )
        print_status(waiting)
        seen: set[bytes] = set()
        while True:
            for sender, run in exchange.offers().items():
                if proposer not in ("", sender) or run.run_id in seen:
                    continue
                seen.add(run.run_id)
                print_status(f"{sender} proposes a run, signed by {_names(run)}")
                try:
                    proposal = check_offer(run, self.ledger, self.directory)
                except TorchbftError as error:
                    print_status(f"warning: cannot sign it: {error}\nhint: {error.hint}")
                else:
                    if self.agrees(proposal):
                        return proposal
                print_status(waiting)
            time.sleep(POLL_SECONDS)


def _names(run: RunSpec) -> str:
    return ", ".join(run.countersigned_by())


def has_quorum(run: RunSpec) -> bool:
    """Return whether a run whose signatures are all valid has enough of them."""
    return len(run.signatures) >= FaultModel(len(run.members)).quorum


def collect_signatures(exchange: ProposalExchange, run: RunSpec, grace: float) -> RunSpec:
    """Return ``run`` once all members have signed, or ``grace`` seconds after a quorum has."""
    exchange.own = run
    offers: dict[PeerId, RunSpec] = {}
    shown, deadline = "", None
    while len(run.signatures) < len(run.members):
        new = {name: x for name, x in exchange.offers().items() if offers.get(name) is not x}
        for name, other in new.items():
            if other.run_id != run.run_id and name not in offers:
                _warn_of_rival(name, run, other)
        offers |= new
        if new:
            exchange.own = run = with_signatures(run, [*new.values()])
        if deadline is None and has_quorum(run):
            deadline = time.monotonic() + grace
        if deadline is not None and time.monotonic() >= deadline:
            break
        signers = {item.member for item in run.signatures}
        missing = ", ".join(member.name for member in run.members if member.name not in signers)
        if missing not in (shown, ""):
            limit = "" if deadline is None else f" up to {deadline - time.monotonic():.0f} s"
            print_status(f"waiting{limit} for {missing} to run torchbft continue and sign")
            shown = missing
        time.sleep(POLL_SECONDS)
    return run


def _warn_of_rival(name: str, run: RunSpec, other: RunSpec) -> None:
    keys = ", ".join(change.key for change in changed_settings(run, other)[:8])
    print_status(
        f"warning: {name} has signed another run, which differs in {keys}; to see that one, press"
        f" Ctrl-C and run torchbft continue --from {name}"
    )
