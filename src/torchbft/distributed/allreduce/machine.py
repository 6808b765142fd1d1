"""Sans-I/O all-reduce, gather, broadcast and barrier among n members, at most f < n/3 Byzantine.

References:
    The *commitment* mode follows the published "Byzantine all-reduce with commitment": each peer
    broadcasts a hash of its tensor, then the tensor, and adds those that match. That scheme claims
    to return the sum of the honest tensors, which fails in two ways. An attacker can commit to an
    incorrect tensor, and without consensus honest peers can add different sets. The *robust* mode
    follows BTARD (Gorbunov, Borzunov, Diskin and Ryabinin 2022, "Secure distributed training at
    scale"): a sliced all-reduce with commitments, accusations and random validators.

Protocol:
    A call comes here if the unanimous path (``unanimous/machine.py``) fails or does not apply.

    It passes through a sequence of *windows*. In each window a member submits at most one signed
    *item* to the group's ledger. A window closes when all expected items are finalized, or when
    n−f members have timed out and every item that they list is finalized. A member times out early
    if it waits only for members that have long been unreachable.

    1. *Commit.* Upon a local call, submit the operation and H(domain ‖ group ‖ call ‖ peer ‖ salt
       ‖ h), where h is the digest of the digests (*leaves*) of the tensor's parts.
    2. *Hold.* Upon the commit window closing, broadcast the salt and leaves, fetch other members'
       parts by digest, and report whose parts arrived. The reports determine the accepted set S.
    3. *Result.* Upon the hold window closing, fetch anything still missing and combine S in order
       of peer id.

    In the *sliced* modes (robust and strict) a tensor has n parts, and each member reduces one
    *slice*: the same part of every contribution. Step 3 is replaced by:

    3. *Gram.* If the rule uses distances, each reducer submits its slice's partial Gram matrix.
       These add up to the Gram matrix of the full vectors.
    4. *Result.* Each reducer submits the digest of its slice of the result.
    5. *Verdict.* Upon the results being final, fetch them, recompute a secret random sample of the
       slices, and report any that are wrong. Upon a single accusation a slice becomes *public*:
       every member fetches and recomputes it, f+1 matching claims settle it, and the reducer or
       accuser that they contradict is banned. Another verdict window follows.

Guarantees by mode, for a tensor of d elements:
    - *commitment*: all honest members get the same S and a bitwise identical result. S contains
      every honest contribution that arrives in time, and each contribution was fixed before any
      was revealed. A Byzantine member's value can still be wrong, and up to f members can decide
      whether to withhold theirs after seeing the others. Each member receives (n−1)·d elements.
    - *robust*: the same S and bitwise identical results. The result is the output of an
      aggregation rule, so it is within that rule's error bound of the honest mean (not the exact
      mean), unless a reducer cheats undetected. Each incorrect slice is detected with probability
      p before the result is returned; 1−p is reported as ``risk``. Each member receives 2·d
      elements, plus about 1.5·ln(1/(1−p))·d for spot checks, independent of n.
    - *strict*: like robust, but without that risk. f+1 members reduce each slice, and all members
      do if those disagree. Each member receives (f+2)·d elements.

    ``all_gather`` returns S itself. ``broadcast`` from a Byzantine root guarantees only that honest
    members agree. ``barrier`` ends after step 1. If S is smaller than the group, a floating-point
    sum is scaled by n/|S|, so that callers that divide by n still get a mean. A robust sum is n
    times the aggregate.

Deviations from the references:
    - S is agreed on a ledger, since reliable broadcast alone yields no common set at a deadline.
    - A member that calls a different operation (shape, dtype or call order) is excluded before any
      tensor is transferred. Without a quorum of matching calls, the call fails everywhere.
    - Fewer than n−f contributions produce no result, as in a training round.
    - BTARD selects validators with shared randomness. Here each member samples privately, so no one
      can predict or grind the selection, and a member that checks nothing only removes one check.
    - Non-delivery cannot be proved. A part that only some members lack is sent to everyone, and a
      member in such disputes with more than f others is assigned no slices for a while.

Timing and restarts:
    A member signs one statement per slot and resends it unchanged. It reveals only after the block
    that closed the commit window is final. Every window has a local timeout, so honest members
    finish within two timeouts no matter who crashes. In the sliced modes an attacker can cost
    additional timeouts, each only once. Nothing is persisted: a group's keys last as long as its
    processes, and a restarted process joins a new group.

``AllReduceMachine`` routes inputs to one ``LocalCall`` per call, which performs the steps above.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from torchbft.distributed.allreduce import arithmetic, interface
from torchbft.distributed.allreduce import messages as m
from torchbft.distributed.allreduce.application import CollectiveApplication
from torchbft.distributed.allreduce.interface import CallAccusation, CallSuspicion
from torchbft.distributed.allreduce.local_call import LocalCall
from torchbft.distributed.allreduce.member import LocalMember
from torchbft.distributed.allreduce.state import GroupState
from torchbft.primitives.effects import Effect, Received, Tick
from torchbft.primitives.errors import DecodeError, MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey

SLOWEST_BYTES_PER_SECOND = 10_000_000
"""Each window is extended by the time that the tensor takes to transfer at this rate. Otherwise
honest members would appear to withhold a 2 GB tensor that takes minutes to send."""


def transfer_seconds(size: int) -> int:
    """Return the time that a timeout allows for transferring so many bytes."""
    return size // SLOWEST_BYTES_PER_SECOND


@dataclass(frozen=True, slots=True)
class CollectiveConfig:
    """This member's name, and the timeout of each window in seconds, excluding transfer time."""

    me: PeerId
    timeout: float = 30.0


class AllReduceMachine:
    """One member's side of all collective calls in a group.

    Args:
        config: The member's name and timeout.
        key: Its signing key, which must be the one that the group lists.
        secret: 32 secret bytes from which salts and spot checks are derived.
        application: This member's copy of the ledger application. The machine only reads it.
    """

    def __init__(
        self,
        config: CollectiveConfig,
        key: SigningKey,
        secret: bytes,
        application: CollectiveApplication,
    ) -> None:
        if application.state.group.publics.get(config.me) != key.public:
            raise MisuseError(f"the group does not list {config.me} with this key")
        self.member = LocalMember(config.me, key, secret, application)
        self._timeout = config.timeout
        self._calls: dict[int, LocalCall] = {}

    @property
    def state(self) -> GroupState:
        """The state agreed on the ledger."""
        return self.member.state

    def start(self, now: float) -> list[Effect]:
        """Return no effects: the machine is silent until a call begins."""
        return []

    def handle(self, event: interface.Input | Received | Tick, now: float) -> list[Effect]:
        """Process one input and return its effects.

        Only the affected call is advanced. With dozens of calls in flight, visiting each of them
        for every message would be slower than messages arrive.
        """
        self.member.now = now
        if isinstance(event, Received):
            return self._on_message(event.sender, event.message)
        if isinstance(event, interface.CallTxReceived):
            return self._on_tx(event.tx)
        if isinstance(event, interface.BeginCall):
            return self._begin(event)
        if isinstance(event, interface.PartStored):
            if event.call in self._calls:
                self._calls[event.call].parts.stored[event.digest] = event.is_valid
            return self._step([event.call])
        if isinstance(event, interface.SliceReduced):
            if event.order.call in self._calls:
                self._calls[event.order.call].worker.on_reduced(event)
            return self._step([event.order.call])
        if isinstance(event, interface.CallsAdvanced):
            accusations = [CallAccusation(self.state.convicted[peer]) for peer in event.convicted]
            oldest = self.state.oldest  # statements also create entries that no host will forget
            self._calls = {n: c for n, c in self._calls.items() if n >= oldest or c.is_running}
            return [*accusations, *self._step(self._calls)]
        if isinstance(event, Tick):
            return self._step(self._calls)
        raise MisuseError(f"{type(event).__name__} is not a valid input for AllReduceMachine")

    def deadline(self) -> float | None:
        """Return the latest time at which the host must deliver a ``Tick``."""
        return min((at for call in self._calls.values() for at in call.deadlines()), default=None)

    def forget(self, call: int) -> None:
        """Drop a call whose tensors the host no longer serves."""
        self._calls.pop(call, None)

    def _begin(self, begin: interface.BeginCall) -> list[Effect]:
        local = self._calls.setdefault(begin.call, LocalCall(self.member, begin.call))
        if local.has_begun:
            raise MisuseError(f"call {begin.call} has already begun")
        arithmetic.check_spec(begin.spec, len(self.state.group.names))
        local.begin(begin, self._timeout, transfer_seconds(arithmetic.part_bytes(begin.spec, 1, 0)))
        # A late report is out of order, so earlier calls may still be about to begin.
        local.commit(begin, 0 if begin.attempt.has_returned else self._finished_through())
        return local.step()

    def _finished_through(self) -> int:
        """Return the number of the last call before the oldest running one."""
        return min(number for number, call in self._calls.items() if call.is_running) - 1

    def _local_call(self, number: int) -> LocalCall | None:
        """Return a call's local state, creating it if needed, or None if it is out of range."""
        if number not in self._calls and self.state.is_tracked(number):
            self._calls[number] = LocalCall(self.member, number)
        return self._calls.get(number)

    def _on_tx(self, tx: bytes) -> list[Effect]:
        try:
            statement = m.parse(tx)[0]
        except DecodeError:
            return []
        if self.member.application.tx_error(tx) is None:
            local = self._local_call(statement.call)
            if local is not None and isinstance(statement, m.CallItem):
                local.on_item(statement, tx)
        return self._step([statement.call])

    def _on_message(self, sender: PeerId, data: bytes) -> list[Effect]:
        try:
            statement = m.parse(data)[0]
        except DecodeError as error:
            return [CallSuspicion(sender, f"sent a malformed message: {error.what}")]
        group = self.state.group
        effects: list[Effect]
        if statement.group != group.id or statement.author not in group.publics:
            effects = [CallSuspicion(sender, "sent a statement for another group")]
        elif (local := self._local_call(statement.call)) is None:
            effects = []
        elif isinstance(statement, m.RevealRequest):
            effects = local.reveals.on_request(sender, statement)
        elif isinstance(statement, m.CallReveal):
            effects = local.reveals.on_reveal(sender, PeerId(statement.author), data)
        else:
            effects = [CallSuspicion(sender, "sent a transaction as a direct message")]
        return effects + self._step([statement.call])

    def _step(self, numbers: Iterable[int]) -> list[Effect]:
        return [effect for n in numbers if n in self._calls for effect in self._calls[n].step()]
