"""Drives one collective call at one member: what to submit in each window, and when."""

from __future__ import annotations

from collections.abc import Iterable

from torchbft.distributed.allreduce import messages as m
from torchbft.distributed.allreduce import slices
from torchbft.distributed.allreduce.availability import ABSENT, contributors
from torchbft.distributed.allreduce.decisions import expected_members
from torchbft.distributed.allreduce.interface import Attempt, BeginCall, CallDecided, SubmitCallTx
from torchbft.distributed.allreduce.member import RESEND_SECONDS, LocalMember
from torchbft.distributed.allreduce.parts import PartTracker
from torchbft.distributed.allreduce.reveals import RevealExchange
from torchbft.distributed.allreduce.slice_worker import SliceWorker
from torchbft.distributed.allreduce.state import Call, PartId, SliceClaim, WindowKind
from torchbft.distributed.allreduce.unanimous.route import route_of
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode

FINAL_FETCH = -1
"""The index of a local window after the last one, in which the result's inputs are fetched."""

REPORTING_SHARE = 0.25
"""However long the unanimous path took, this much of the commit window is left for the reports."""

TOO_LATE = "this member was too far behind, and the others no longer hold the call's tensors"


class LocalCall:
    """One member's progress through one call.

    It may be created before the local caller begins the call, to buffer other members' messages.

    Attributes:
        has_begun: Whether the local caller has made the call.
        is_running: Whether it has begun and its outcome has not been reported yet.
    """

    def __init__(self, member: LocalMember, number: int) -> None:
        self._member, self._number = member, number
        self.reveals = RevealExchange(member, number)
        self.parts = PartTracker(member, self.reveals)
        self.worker = SliceWorker(member, self.reveals, self.parts)
        self.has_begun = self.is_running = False
        self._salt = self._leaves = b""
        self._attempt, self._commit_seconds = Attempt(), 0.0
        self._opened_at: dict[int, float] = {}  # when we saw each window open
        self._grace_ends: dict[int, float] = {}  # see _may_report
        self._signed: set[tuple[int, str]] = set()  # slots that must never be signed again
        self._resend_at: dict[bytes, float] = {}  # transactions that are not final yet
        self._gossiped: dict[tuple[int, PeerId], bytes] = {}  # other members' items

    def begin(self, begin: BeginCall, timeout: float, transfer: float) -> None:
        """Start the call with the local contribution. Each window lasts for both times together."""
        self.has_begun = self.is_running = True
        self._attempt = attempt = begin.attempt
        self._commit_seconds = (attempt.seconds or timeout) + transfer
        if attempt.began_at is not None:
            longest = self._commit_seconds * (1 - REPORTING_SHARE)
            self._opened_at[0] = max(attempt.began_at, self._member.now - longest)
        self._salt, self._leaves = self._member.derive("salt", self._number), begin.leaves
        self.parts.window_seconds = timeout + transfer
        self.parts.stored.update(zip(m.split_leaves(begin.leaves), begin.valid, strict=True))

    def commit(self, begin: BeginCall, finished_through: int) -> None:
        """Queue our commitment, which also tells the group which older calls we have finished."""
        group, me = self._member.group, self._member.name
        digest = m.commitment(group.id, self._number, me, self._salt, self._leaves)
        body = m.CallCommitment(
            begin.spec, digest, finished_through, begin.attempt.vote, begin.attempt.echo
        )
        self._submit(0, encode(body))

    def on_item(self, item: m.CallItem, tx: bytes) -> None:
        """Remember another member's gossiped item, so that our timeout vote can list it."""
        self._gossiped.setdefault((item.window, PeerId(item.author)), tx)

    def step(self) -> list[Effect]:
        """Do everything that is now possible for this call."""
        if not self.is_running:
            return []
        if self._attempt.has_returned:
            resent = self._resend()
            self.is_running = bool(self._resend_at)
            return resent
        if self._number < self._member.state.oldest:
            return self._finish(CallDecided(self._number, failure=TOO_LATE))
        call = self._member.state.call(self._number)
        self._opened_at.setdefault(_timer_index(call), self._member.now)
        if call.standing is not None:
            return self._conclude_with_vote(call, call.standing)
        effects: list[Effect] = []
        if call.index > 0 or call.over:
            effects += self.reveals.check(call)
            effects += self.parts.fetch(call, self._needed_parts(call))
        effects += self._conclude(call) if call.over else self._step_window(call)
        return effects + self._resend()

    def deadlines(self) -> list[float]:
        """Return the future times at which this call needs another step."""
        if not self.is_running:
            return []
        call = self._member.state.call(self._number)
        ends = self._window_end(call)
        times = [*self._resend_at.values(), self.reveals.broadcast_at, self.reveals.request_at]
        times += [self._grace_ends.get(_timer_index(call), ends), ends]
        return [at for at in times if at > self._member.now]

    def _step_window(self, call: Call) -> list[Effect]:
        effects: list[Effect] = []
        if call.window.kind is WindowKind.HOLD:
            effects = self._report_holdings(call)
        elif call.window.kind is WindowKind.VERDICT:
            effects = self._report_verdicts(call)
        elif call.index > 0:
            effects = self._report_claims(call)
        elif failure := self._shortage(call):
            return self._finish(CallDecided(call.number, failure=failure))
        is_over = self._has_timed_out(call) or self._waits_in_vain(call)
        if is_over and (call.index, "close") not in self._signed:
            self._vote_timeout(call)
        return effects

    def _known_authors(self, call: Call) -> set[PeerId]:
        """Return the members whose items for the current window we hold."""
        known = {author for at, author in self._gossiped if at == call.index}
        own = {self._member.name} if (call.index, "item") in self._signed else set()
        return known | own | call.authors(call.index)

    def _shortage(self, call: Call) -> str:
        """Return why the call fails, if too few have made it to close its commit window in time."""
        if self._attempt.seconds is None or not self._has_timed_out(call):
            return ""
        group, known = self._member.group, self._known_authors(call)
        if len(known) >= group.faults.quorum:
            return ""
        missing = ", ".join(name for name in group.names if name not in known)
        return (
            f"too few members made the call within {self._commit_seconds:g} s ({missing}: {ABSENT})"
        )

    def _waits_in_vain(self, call: Call) -> bool:
        """Return whether only members that are away keep the window open."""
        member = self._member
        if not member.away:
            return False
        known = self._known_authors(call)
        missing = expected_members(member.state, call) - known
        has_enough = call.index > 0 or len(known) >= member.group.faults.quorum
        return has_enough and bool(missing) and missing <= member.away

    def _needed_parts(self, call: Call) -> Iterable[PartId]:
        """Return the parts of contributions that this member must hold for the current window."""
        window = call.window
        if call.over:
            is_unsliced = call.parts == 1 and call.agreed_spec.collective != "barrier"
            return [(author, 0) for author in call.accepted] if is_unsliced else []
        if window.kind is WindowKind.HOLD and window.shared_parts:
            return window.shared_parts
        authors = contributors(call) if window.kind is WindowKind.HOLD else call.accepted
        if window.kind is WindowKind.HOLD and not window.duties:
            return [(author, part) for author in authors for part in range(call.parts)]
        is_verdict = window.kind is WindowKind.VERDICT
        own = self.worker.sample(call) if is_verdict else window.slices_of(self._member.name)
        return [(author, part) for part in own for author in authors]

    def _report_holdings(self, call: Call) -> list[Effect]:
        """Reveal, then report who delivered, once everyone has or the wait is over."""
        window, me = call.window, self._member.name
        reveals, parts = self.reveals, self.parts
        effects = reveals.broadcast(call, self._salt, self._leaves)
        authors = [author for author, _ in window.shared_parts] or contributors(call)
        unrevealed = {*authors} - reveals.leaves.keys() - reveals.mismatched
        missing = {part[0] for part in self._needed_parts(call) if not parts.holds([part])}
        if window.shared_parts:
            body = bytes(parts.status(author, (part,)) for author, part in window.shared_parts)
        else:
            own = window.slices_of(me) if window.duties else range(call.parts)
            body = bytes(parts.status(name, own) for name in self._member.group.names)
        has_duty = not window.duties or me in window.duties
        if has_duty and self._may_report(call, (missing - reveals.mismatched) | unrevealed):
            self._submit(call.index, body)
        return effects + reveals.request(sorted(unrevealed))

    def _report_claims(self, call: Call) -> list[Effect]:
        """Submit the Gram matrices or result digests of our slices, once all are computed."""
        effects, window = self.reveals.request_accepted(call), call.window
        own = window.slices_of(self._member.name)
        claims = [self.worker.claim(call, window.kind, part, effects) for part in own]
        if claims and all(claims):
            self._submit(call.index, b"".join(claims))
        return effects

    def _report_verdicts(self, call: Call) -> list[Effect]:
        """Fetch the result, recompute the sampled slices, and submit a verdict on each slice."""
        effects = self.reveals.request_accepted(call) + self.parts.fetch_results(call)
        verdicts = [m.SliceVerdict.OK] * len(self._member.group.names)
        results = self.parts.result_digests(call)
        for part in slices.unproven(self._member.state, call):
            verdicts[part] = self.worker.verdict(call, part, results.get(part), effects)
        missing = [part for part, found in enumerate(verdicts) if found is m.SliceVerdict.MISSING]
        if self._may_report(call, {call.result_claim(part).by[0] for part in missing}):
            self._submit(call.index, bytes(verdicts))
        return effects

    def _may_report(self, call: Call, awaited: set[PeerId]) -> bool:
        """Return whether to report without waiting any longer for the ``awaited`` members.

        Normally we wait until the timeout. Members that withheld from the group last time, or are
        in dispute with us, get only a grace period: as long again as everyone else needed.
        """
        state, now = self._member.state, self._member.now
        disputes = (pair for pair in state.disputes if self._member.name in pair)
        awaited = awaited - self._member.away
        if awaited.difference(state.recent_withholders(), *disputes):
            return self._has_timed_out(call)
        elapsed = now - self._opened_at[call.index]
        grace_ends = self._grace_ends.setdefault(call.index, now + elapsed + RESEND_SECONDS)
        return not awaited or now >= grace_ends or self._has_timed_out(call)

    def _vote_timeout(self, call: Call) -> None:
        """List the authors whose items we hold, and resubmit those items so they are finalized."""
        member, index = self._member, call.index
        for (at, _), tx in self._gossiped.items():
            if at == index:
                self._resend_at.setdefault(tx, member.now)
        known = self._known_authors(call)
        vote = m.CallWindowTimeout(*member.header(self._number), index, member.group.bitmap(known))
        self._signed.add((index, "close"))
        self._resend_at[m.sign(vote, member.key)] = member.now

    def _conclude(self, call: Call) -> list[Effect]:
        """Report the outcome of a decided call, once everything that it consists of is stored."""
        result: dict[int, bytes] = {}
        if not call.failure and call.agreed_spec.collective != "barrier":
            effects, result = self.parts.fetch_results(call), self.parts.result_digests(call)
            has_result = all(digest in self.parts.stored for digest in result.values())
            if not has_result or not self.parts.holds(self._needed_parts(call)):
                if self._has_timed_out(call):
                    return self._finish(CallDecided(call.number, failure=TOO_LATE))
                return effects + self.reveals.request_accepted(call)
        known, signed = self.reveals.leaves, self.reveals.signed
        leaves = {a: tuple(known[a]) for a in call.accepted if a in known and not result}
        decided = CallDecided(
            call.number,
            call.accepted,
            leaves,
            dict(call.excluded),
            call.failure,
            result,
            slices.risk(self._member.state, call),
            {author: signed[author] for author in leaves if author in signed},
        )
        return self._finish(decided)

    def _conclude_with_vote(self, call: Call, vote: SliceClaim) -> list[Effect]:
        """Report the result that stands. Unless we voted for it, fetch it from those that did."""
        route = route_of(call.agreed_spec, self._member.names)
        assert route is not None, "an honest member has taken it"
        wanted = dict(enumerate(m.split_leaves(vote.body)))
        if route.is_sliced and route.is_scatter:  # the voters had this digest from us
            wanted = {self._member.index: wanted[self._member.index]}
        elif vote.body != self._attempt.vote and {*wanted.values()} - self.parts.stored.keys():
            if self._has_timed_out(call):
                return self._finish(CallDecided(call.number, failure=TOO_LATE))
            return self.parts.fetch_from(call, wanted.values(), vote.by)
        if route.is_sliced:
            return self._finish(CallDecided(call.number, call.accepted, result=wanted))
        leaves = {call.accepted[place]: (leaf,) for place, leaf in wanted.items()}
        return self._finish(CallDecided(call.number, call.accepted, leaves))

    def _finish(self, decided: CallDecided) -> list[Effect]:
        self.is_running = False
        return [decided]

    def _submit(self, window: int, body: bytes) -> None:
        """Sign and queue our item for a window, unless one has been signed already."""
        if (window, "item") not in self._signed:
            self._signed.add((window, "item"))
            item = m.CallItem(*self._member.header(self._number), window, body)
            self._resend_at[m.sign(item, self._member.key)] = self._member.now

    def _resend(self) -> list[Effect]:
        """Submit the transactions that are due, and drop those that are final or obsolete."""
        effects: list[Effect] = []
        is_ahead = self._member.state.is_ahead(self._number)  # a full quota rejects only for now
        for tx, due in list(self._resend_at.items()):
            if not is_ahead and self._member.application.tx_error(tx) is not None:
                del self._resend_at[tx]
            elif due <= self._member.now:
                self._resend_at[tx] = self._member.now + RESEND_SECONDS
                effects.append(SubmitCallTx(tx))
        return effects

    def _has_timed_out(self, call: Call) -> bool:
        return self._member.now >= self._window_end(call)

    def _window_end(self, call: Call) -> float:
        index = _timer_index(call)
        seconds = self.parts.window_seconds if index else self._commit_seconds
        return self._opened_at.get(index, self._member.now) + seconds


def _timer_index(call: Call) -> int:
    return FINAL_FETCH if call.over else call.index
