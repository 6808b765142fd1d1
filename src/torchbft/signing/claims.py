"""Sign a member's claim to an address on a chain, or to a seat in a run with stake."""

from __future__ import annotations

from pathlib import Path

from torchbft.features.credit.ledger.claims import sign_claim
from torchbft.features.credit.ledger.records import SeatClaim
from torchbft.primitives import wire
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import VOTED_DOMAIN, RunSpec, load_run, voted_body
from torchbft.protocols.round.ledger.changes import Admit
from torchbft.signing.member_files import find_member
from torchbft.storage import keystore
from torchbft.storage.peer_keys import PeerKeys


def own_claim(run_file: Path, name: str, address: bytes, *, applies: bool = True) -> bytes:
    """Return the encoded claim that goes with this member's deposit on a chain.

    Args:
        run_file: Path of the run file.
        name: The value of ``--name``.
        address: The 20-byte address that deposits.
        applies: Also apply for a contributor's seat, if stake buys one and the run file does not
            list this member. False is for a newcomer that wants to be voted in as a validator.
    """
    run, (me, directory) = load_run(run_file), find_member(run_file, name)
    is_open = isinstance(run.stake, Stake) and run.stake.admission == "stake"
    is_new = all(member.name != me for member in run.members)
    return wire.encode(seat_claim(run, directory, address, applies=applies and is_open and is_new))


def seat_claim(run: RunSpec, directory: Path, address: bytes, *, applies: bool) -> SeatClaim:
    """Sign a member's claim to an address and, if it ``applies``, to a contributor's seat."""
    identity = PeerKeys.load(directory).identity
    if not applies:
        return sign_claim(run.run_id, identity, address, None)
    member, rotated = (
        keystore.member_entry(run, directory, directory.name),
        keystore.rotated_keys(directory),
    )
    voting = rotated[-1].public if rotated else bytes.fromhex(member.voting)
    admit = Admit(
        member.name,
        identity.public,
        voting,
        identity.sign(VOTED_DOMAIN, voted_body(run.run_id, member.name, voting)),
        member.host,
        member.port,
        power=1,
        contributor=True,
        validator=False,
        ledger_id=member.ledger_id,
        ledger_port=member.ledger_port,
    )
    return sign_claim(run.run_id, identity, address, admit)
