"""All-reduce with commitments among peers of which at most f < n/3 lie. Sans-I/O.

Source
    *commitment*: the published "Byzantine all-reduce with commitment": everybody broadcasts a hash
    of its tensor, then the tensor, and adds what fits. It promises the sum of the honest. That is
    false twice: a liar may commit to a lie, and without agreement honest peers may add different
    sets. *robust*: Gorbunov, Borzunov, Diskin and Ryabinin 2022, "Secure distributed training at
    scale" (BTARD): an all-reduce by slices with commitments, accusations and random validators.

Steps
    1. *Commit.* H(domain ‖ group ‖ call ‖ peer ‖ salt ‖ h_p) and the operation go to the ledger.
       The window closes when everybody waited for has committed, or when n−f peers have closed it
       at their own time-out. h_p is the digest of the digests of each part.
    2. *Hold.* After that block is final openings go to all, and parts to whoever asks for them by
       digest. Each peer says on the ledger whose parts it holds.
    3. *Result.* Who lacks something fetches it, and everybody combines S in order of peer id.

    In the sliced modes a contribution has n parts, and each peer reduces one *slice*:
    3. *Gram.* Each reducer gives the partial Gram matrix of its slice, if the rule looks at
       distances; their sum is that of the whole vectors.
    4. *Result.* Each reducer gives the digest of its slice of the result.
    5. *Verdict.* Everybody fetches the results, recomputes slices that it drew in secret after they
       were final, and says on the ledger what is wrong. One accuser is enough to make a slice
       *public*: everybody gets it and works on it, f+1 equal words are the truth, and whoever said
       otherwise, reducer or accuser, is banned. Then there is another verdict.

Modes, and their guarantees
    *commitment*: all honest peers get the same S and the same bits. Every honest contribution that
    arrives in time is in S. Nobody's contribution depends on another's: it was fixed before any
    was seen. Not given: that a liar's own contribution is right; and up to f liars choose after
    they saw the others' which of theirs count. Moves (n−1)·d to each peer.

    *robust*: the same S and bits; the result is that of an aggregation rule, hence within the
    rule's bound of the honest mean, unless a reducer lied unnoticed. Each lie is found with
    probability p, before the result is given out; 1−p is reported as ``risk``. Not given: the exact
    mean. Moves 2·d to each peer and for checks about 1.5·ln(1/(1−p))·d, whatever n is.

    *strict*: as robust, without that risk: f+1 peers reduce each slice, and where they differ all
    do. Moves (f+1)·d and d to each peer.

    *replicated*: each of L logical parts is computed by several members, and the result is the sum
    or mean of the L right values, bit for bit: f+1 equal replicas hold an honest one. With f+1
    replicas a part is missing, and reported, if one of them lies; with 2f+1 it never is. Needs an
    execution that gives equal bits to all honest members. Moves L·d to each peer.

    ``all_gather`` returns S itself; ``broadcast`` from a lying root gives equality only; a
    ``barrier`` ends with step 1. With S smaller than P a sum is (P/|S|)·Σ over S, so that callers
    that divide by P stay right; a robust sum is P times the aggregate.

Deviations, and why
    - Reliable broadcast alone gives no common set at a deadline; the ledger does.
    - A wrong operation (another shape, dtype or order of calls) excludes its caller before any
      tensor moves; less than a quorum of equal ones ends the call with an error everywhere.
    - Fewer than n−f contributions give no result, as in a round of training.
    - BTARD draws its validators by a common random number. Here each peer draws for itself: nobody
      can grind or foresee a draw, and a liar that draws nothing is one check less.
    - Who did not deliver to whom cannot be proved. A part that only some did not get is given to
      all; who is in such disputes with more than f others gets no slices for a while.

Properties
    One statement per slot, resent as the same bytes. An opening leaves only after the block that
    closed the commitments is final. Each window has a deadline that fires without any message, so
    the honest finish within two of them, whoever dies. A liar in the sliced modes can cost more
    deadlines, each of them once. A group's keys live as long as its process: there is no log, and
    a process that restarts joins a new group.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import chain

from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.effects import Broadcast, Effect, Received, Send, Tick
from torchbft.primitives.errors import DecodeError, MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.protocols.allreduce import arithmetic, decisions, evidence, replicas, slices
from torchbft.protocols.allreduce import availability as holding
from torchbft.protocols.allreduce import messages as m
from torchbft.protocols.allreduce.application import CollectiveApplication
from torchbft.protocols.allreduce.interface import (
    BeginCall,
    CallAccusation,
    CallDecided,
    CallsAdvanced,
    CallSuspicion,
    CallTxReceived,
    FetchPart,
    Input,
    PartStored,
    ReduceSlice,
    SliceReduced,
    SubmitCallTx,
)
from torchbft.protocols.allreduce.local_call import LocalCall
from torchbft.protocols.allreduce.state import CALLS_AHEAD, Call, GroupState, Pair, WindowKind

RESEND_SECONDS = 0.5
"""What is not final is sent again so often: above a block's time, below any deadline."""

SLOWEST_BYTES_PER_SECOND = 10_000_000
"""A window is longer by the time that the tensor takes at this rate: 2 GB may move for minutes, and
by the time-out alone the honest would seem to withhold them."""

OVER = -1
"""Stands for a window after the last one, in which what the result is made of is fetched."""

TOO_LATE = "nobody has the bytes any more: this member was too far behind"

NO_CALL = -1

OPENINGS_KEPT = 2
"""Different openings of one author that are kept until the commitment is known."""


@dataclass(frozen=True, slots=True)
class CollectiveConfig:
    """What one peer's machine is told at its start. ``timeout``: seconds of each window, beside
    those for the tensor's bytes."""

    me: PeerId
    timeout: float = 30.0


class AllReduceMachine:
    """``handle(input, now) -> effects``; ``deadline()`` is when to call with ``Tick`` at last.

    ``secret``: 32 secret bytes of which salts and draws are derived. ``application``: the peer's
    own, whose state is only read.
    """

    def __init__(
        self,
        config: CollectiveConfig,
        key: SigningKey,
        secret: bytes,
        application: CollectiveApplication,
    ) -> None:
        self._me, self._timeout, self._key = config.me, config.timeout, key
        self._secret, self._application = secret, application
        self._group = application.state.group
        if self._group.publics.get(config.me) != key.public:
            raise MisuseError(f"{config.me} is not in the group with this key")
        self._own: dict[int, LocalCall] = {}
        self._now = 0.0

    @property
    def state(self) -> GroupState:
        """What the ledger has agreed on."""
        return self._application.state

    # -- what the host calls

    def start(self, now: float) -> list[Effect]:
        """First call; nothing is to be said before a call begins."""
        self._now = now
        return []

    def handle(self, event: Input | Received | Tick, now: float) -> list[Effect]:
        """Take in one input."""
        self._now = now
        effects: list[Effect] = []
        if isinstance(event, Received):
            effects += self._received(event)
        elif isinstance(event, BeginCall):
            self._begin(event)
        elif isinstance(event, CallTxReceived):
            self._heard(event.tx)
        elif isinstance(event, PartStored):
            self._keep(event.call, event.digest, fit=event.fit)
        elif isinstance(event, SliceReduced):
            self._reduced(event)
        elif isinstance(event, CallsAdvanced):
            effects += [CallAccusation(self.state.convicted[peer]) for peer in event.convicted]
            self._drop_old()
        elif not isinstance(event, Tick):
            raise MisuseError(f"{type(event).__name__} is not an input of an all-reduce")
        about = _about(event)
        return effects + self._reconcile(tuple(self._own) if about is None else (about,))

    def deadline(self) -> float | None:
        """When to call ``handle(Tick())`` at the latest."""
        times = [at for number, own in self._own.items() for at in self._times(number, own)]
        return min(times, default=None)

    def forget(self, call: int) -> None:
        """The host serves this call's bytes no longer."""
        self._own.pop(call, None)

    # -- inputs

    def _begin(self, begin: BeginCall) -> None:
        own = self._local(begin.call)
        if own is None or own.begin is not None:
            raise MisuseError(f"call {begin.call} has begun, is forgotten, or is far ahead")
        arithmetic.check_spec(begin.spec, len(self._group.names))
        own.begin = begin
        own.salt = self._derived("salt", begin.call)
        own.moving = arithmetic.part_bytes(begin.spec, 1, 0) // SLOWEST_BYTES_PER_SECOND
        own.stored.update(zip(m.split_leaves(begin.leaves), begin.fit, strict=True))

    def _keep(self, call: int, digest: bytes, *, fit: bool) -> None:
        own = self._own.get(call)
        if own is not None:
            own.stored[digest] = fit

    def _reduced(self, event: SliceReduced) -> None:
        order, own = event.order, self._own.get(event.order.call)
        if own is not None:
            own.reduced[order] = event.body
            if order.kind is WindowKind.RESULT:
                own.stored.setdefault(event.body, True)

    def _local(self, number: int) -> LocalCall | None:
        state = self.state
        if not state.oldest <= number <= state.newest + CALLS_AHEAD:
            return None
        return self._own.setdefault(number, LocalCall())

    def _heard(self, tx: bytes) -> None:
        """Remember another's item until it is on the ledger: an own closing may list it."""
        if self._application.refusal(tx) is not None:
            return
        statement, _, _ = m.parse(tx)
        own = self._local(statement.call)
        if own is not None and isinstance(statement, m.CallItem):
            own.heard.setdefault((statement.window, PeerId(statement.author)), tx)

    def _received(self, event: Received) -> list[Effect]:
        try:
            statement, _, _ = m.parse(event.message)
        except DecodeError as error:
            return [CallSuspicion(event.sender, f"a malformed message: {error.what}")]
        public = self._group.publics.get(PeerId(statement.author))
        if statement.group != self._group.id or public is None:
            return [CallSuspicion(event.sender, "a statement of another group")]
        own = self._local(statement.call)
        if own is None:
            return []
        if isinstance(statement, m.RevealRequest):
            return self._answer(own, event.sender, statement)
        if not isinstance(statement, m.CallReveal):
            return [CallSuspicion(event.sender, "a transaction in the place of a message")]
        return self._opening(own, event, statement, public)

    def _opening(
        self, own: LocalCall, event: Received, opening: m.CallReveal, public: bytes
    ) -> list[Effect]:
        """An author's own, or one that another peer hands on."""
        author = PeerId(opening.author)
        unread = own.unread.setdefault(author, [])
        if author in own.openings or event.message in unread or len(unread) >= OPENINGS_KEPT:
            return []
        if not m.is_signed(event.message, public):
            return [CallSuspicion(event.sender, "an opening with a false signature")]
        unread.append(event.message)
        return []

    def _answer(self, own: LocalCall, asker: PeerId, ask: m.RevealRequest) -> list[Effect]:
        """Hand on openings, at most once in a while: a liar asks as often as it likes."""
        if own.answered.get(asker, 0.0) > self._now:
            return []
        own.answered[asker] = self._now + RESEND_SECONDS / 2
        wanted = m.from_map(ask.authors, len(self._group.names)) or frozenset()
        names = [self._group.names[i] for i in sorted(wanted)]
        return [Send(asker, own.openings[name][1]) for name in names if name in own.openings]

    def _drop_old(self) -> None:
        """Statements of calls that the host has forgotten, or never made, come all the same."""
        oldest = self.state.oldest
        old = [n for n, own in self._own.items() if n < oldest and (own.begin is None or own.over)]
        for number in old:
            del self._own[number]

    # -- what follows

    def _reconcile(self, numbers: Iterable[int]) -> list[Effect]:
        effects: list[Effect] = []
        for number in numbers:
            own = self._own.get(number)
            if own is None or own.begin is None or own.over:
                continue
            if number < self.state.oldest:  # the others went on without this member
                own.over = True
                effects.append(CallDecided(number, failure=TOO_LATE))
                continue
            call = self.state.call(number)
            own.since.setdefault(OVER if call.over else call.index, self._now)
            effects += self._step(own, call)
            effects += self._repeats(own)
        return effects

    def _step(self, own: LocalCall, call: Call) -> list[Effect]:
        """Everything that this peer can do for a call now."""
        self._commit(own, call)
        effects: list[Effect] = []
        if call.index > 0 or call.over:
            effects += self._read_openings(own, call)
            effects += self._fetch(own, call)
        if call.over:
            return effects + self._conclude(own, call)
        if call.window.kind is WindowKind.HOLD:
            effects += self._hold(own, call)
        elif call.window.kind is WindowKind.OPEN:
            assert own.begin is not None
            self._say(own, call, call.index, own.salt + own.begin.leaves)
        elif call.window.kind is WindowKind.VERDICT:
            effects += self._verify(own, call)
        elif call.index > 0:
            effects += self._reduce(own, call)
        self._close(own, call)
        return effects

    def _commit(self, own: LocalCall, call: Call) -> None:
        begin = own.begin
        assert begin is not None
        if (0, "item") in own.slots:
            return
        digest = m.commitment(self._group.id, call.number, self._me, own.salt, begin.leaves)
        done = min(n for n, other in self._own.items() if other.begin and not other.over) - 1
        self._say(
            own, call, 0, encode(m.CallCommitment(begin.spec, digest, begin.logical_part, done))
        )

    def _read_openings(self, own: LocalCall, call: Call) -> list[Effect]:
        """Look at openings once the commitments are fixed; in the replicated mode the ledger has
        them."""
        if call.over and call.windows[-1].kind is WindowKind.OPEN:
            for author, leaf in replicas.opened(self.state, call).items():
                own.leaves[author] = [leaf]
        return [
            effect
            for author in holding.contributors(call)
            for data in own.unread.pop(author, ())
            for effect in self._read_opening(own, call, author, data)
        ]

    def _read_opening(
        self, own: LocalCall, call: Call, author: PeerId, data: bytes
    ) -> list[Effect]:
        opening, _, _ = m.parse(data)
        assert isinstance(opening, m.CallReveal)
        if evidence.fits(opening, call.commits[author].digest):
            own.bad.discard(author)
            whole = len(opening.leaves) == DIGEST_BYTES * self._parts(call)
            leaves = m.split_leaves(opening.leaves)
            if whole and all(leaf[-1] == part for part, leaf in enumerate(leaves)):
                own.opened(opening, data)
            return []
        if author in own.bad or author in own.openings:
            return []
        own.bad.add(author)
        return [CallAccusation(evidence.bad_opening(call.slots[0, author, "item"][0], data))]

    def _parts(self, call: Call) -> int:
        assert call.spec is not None
        return decisions.num_parts(call.spec, len(self._group.names))

    # -- holding parts

    def _needs(self, own: LocalCall, call: Call) -> Iterable[Pair]:
        """Parts of contributions that this peer must hold for the current window."""
        window, parts = call.window, self._parts(call) if call.spec else 0
        if call.over:
            whole = parts == 1 and call.spec is not None and call.spec.collective != "barrier"
            return [(author, 0) for author in self._added(call)] if whole else []
        if window.kind is WindowKind.HOLD and window.pairs:
            return window.pairs
        authors = holding.contributors(call) if window.kind is WindowKind.HOLD else call.accepted
        if window.kind is WindowKind.HOLD and not window.duties:
            return [(author, part) for author in authors for part in range(parts)]
        mine = self._drawn(own, call) if window.kind is WindowKind.VERDICT else self._duties(call)
        return [(author, part) for part in mine for author in authors]

    def _added(self, call: Call) -> tuple[PeerId, ...]:
        """Whose contributions make up the result of a call whose contributions are whole."""
        replicated = call.spec is not None and call.spec.mode == "replicated"
        return replicas.representatives(call) if replicated else call.accepted

    def _duties(self, call: Call) -> Iterable[int]:
        """Slices that this peer works on."""
        duties = call.window.duties
        return duties.get(self._me, ()) if duties else call.window.slices

    def _fetch(self, own: LocalCall, call: Call) -> list[Effect]:
        """Ask for what is missing: of the author, and of those who said that they hold it. Who
        foresaw what another contributes may name the same bytes and not serve them: all authors
        that name them are asked."""
        effects: list[Effect] = []
        for author, part in self._needs(own, call):
            if author in own.leaves and self._lacks(own, call, digest := own.leaves[author][part]):
                pairs = [(each, part) for each in own.authors.get(digest, (author,))]
                found = [holding.holders(self.state, call, pair) for pair in pairs]
                effects += self._fetch_from(own, call, part, digest, chain(*found))
        return effects

    def _lacks(self, own: LocalCall, call: Call, digest: bytes) -> bool:
        """Whether bytes are missing that were not asked for in this window, and since the last
        opening that names them: each may show more holders."""
        asked = own.fetching.get(digest)
        return digest not in own.stored and (
            asked is None or asked[0] != self._known(own, call, digest)
        )

    def _known(self, own: LocalCall, call: Call, digest: bytes) -> tuple[int, bool, int]:
        """What holders follow from."""
        return call.index, call.over, len(own.authors.get(digest, ()))

    def _fetch_from(
        self, own: LocalCall, call: Call, part: int, digest: bytes, holders: Iterable[PeerId]
    ) -> list[Effect]:
        others = tuple(dict.fromkeys(peer for peer in holders if peer != self._me))
        before = own.fetching.get(digest)
        own.fetching[digest] = self._known(own, call, digest), others
        if before is not None and before[1] == others:
            return []
        return [FetchPart(call.number, part, digest, others, self._timeout + own.moving)]

    def _hold(self, own: LocalCall, call: Call) -> list[Effect]:
        """Open, and say who delivered: when all have, or at the time-out."""
        effects, window = self._open(own, call), call.window
        authors = dict.fromkeys(author for author, _ in window.pairs)
        authors = authors or dict.fromkeys(holding.contributors(call))
        unopened = [author for author in authors if author not in {*own.leaves, *own.bad}]
        lacking = {pair[0] for pair in self._needs(own, call) if not own.holds([pair])} - own.bad
        if window.pairs:
            body = bytes(own.status(author, (part,)) for author, part in window.pairs)
        else:
            mine = tuple(self._duties(call)) if window.duties else range(self._parts(call))
            body = bytes(own.status(name, mine) for name in self._group.names)
        speaks = not window.duties or self._me in window.duties
        if speaks and self._is_enough(own, call, lacking.union(unopened)):
            self._say(own, call, call.index, body)
        return effects + self._ask(own, unopened)

    def _is_enough(self, own: LocalCall, call: Call, lacking: set[PeerId]) -> bool:
        """Whether to speak without what these members owe: at the time-out; if all others
        delivered, and these did not the last time, to anybody or to this member, after as long
        again."""
        index = call.index
        disputes = (pair for pair in self.state.disputes if self._me in pair)
        if lacking.difference(self.state.late(), *disputes):
            return self._is_due(own, index)
        took = self._now - own.since[index]
        own.patience.setdefault(index, self._now + took + RESEND_SECONDS)
        return not lacking or self._now >= own.patience[index] or self._is_due(own, index)

    def _open(self, own: LocalCall, call: Call) -> list[Effect]:
        if self._me not in holding.contributors(call) or own.open_again > self._now:
            return []
        assert own.begin is not None
        own.open_again = self._now + RESEND_SECONDS
        if self._me not in own.openings:
            opening = m.CallReveal(
                WIRE_VERSION, self._group.id, call.number, self._me, own.salt, own.begin.leaves
            )
            own.opened(opening, m.sign(opening, self._key))
        return [Broadcast(own.openings[self._me][1])]

    def _ask(self, own: LocalCall, authors: list[PeerId]) -> list[Effect]:
        """Openings may be lost, and only some may have got a liar's."""
        if not authors:
            return []
        if own.ask_again == 0.0:
            own.ask_again = self._now + RESEND_SECONDS
        if own.ask_again > self._now:
            return []
        own.ask_again = self._now + RESEND_SECONDS
        assert own.begin is not None
        wanted = m.to_map({self._group.index(a) for a in authors}, len(self._group.names))
        ask = m.RevealRequest(WIRE_VERSION, self._group.id, own.begin.call, self._me, wanted)
        return [Broadcast(m.sign(ask, self._key))]

    # -- working on slices

    def _reduce(self, own: LocalCall, call: Call) -> list[Effect]:
        """Give the word of each own slice, once all are worked out."""
        effects, words = self._openings_missing(own, call), []
        for part in self._duties(call):
            word, wanted = self._word(own, call, call.window.kind, part)
            words.append(word)
            effects += wanted
        if words and all(words):
            self._say(own, call, call.index, b"".join(words))
        return effects

    def _openings_missing(self, own: LocalCall, call: Call) -> list[Effect]:
        return self._ask(own, [author for author in call.accepted if author not in own.leaves])

    def _word(
        self, own: LocalCall, call: Call, kind: WindowKind, part: int
    ) -> tuple[bytes, list[Effect]]:
        """What this peer finds for a slice; empty, and what it takes, until that is known."""
        if not own.holds((author, part) for author in call.accepted):
            return b"", []
        rows = tuple(own.leaves[author][part] for author in call.accepted)
        order = ReduceSlice(call.number, kind, part, rows)
        if kind is WindowKind.RESULT:
            order = replace(order, matrices=slices.matrices(call), f=call.f)
        if order in own.reduced:
            return own.reduced[order], []
        own.reduced[order] = b""
        return b"", [order]

    def _drawn(self, own: LocalCall, call: Call) -> set[int]:
        """The slices to recompute: secret until their results are final, and new each time."""
        if call.index not in own.drawn:
            rate = slices.verifiers_rate(self.state, call)
            place = call.index.to_bytes(4, "big")
            own.drawn[call.index] = {
                part
                for part in slices.unproven(self.state, call)
                if self._me not in call.words[WindowKind.RESULT, part].by
                and self._chance(call.number, place + part.to_bytes(4, "big")) < rate
            }
        return own.drawn[call.index]

    def _chance(self, call: int, place: bytes) -> float:
        drawn = sha256("allreduce/draw", self._derived("draw", call), place)
        return int.from_bytes(drawn[:6], "big") / 2**48

    def _verify(self, own: LocalCall, call: Call) -> list[Effect]:
        """Get the results, recompute what was drawn, and say what is wrong."""
        effects = self._openings_missing(own, call) + self._fetch_results(own, call)
        flags: list[m.SliceVerdict | None] = [m.SliceVerdict.FINE] * len(self._group.names)
        for part in slices.unproven(self.state, call):
            flags[part], wanted = self._flag(own, call, part)
            effects += wanted
        words = call.words
        lacking = {
            words[at].by[0] for at in words if at[0] is WindowKind.RESULT and flags[at[1]] is None
        }
        if self._is_enough(own, call, lacking):
            told = (m.SliceVerdict.MISSING if flag is None else flag for flag in flags)
            self._say(own, call, call.index, bytes(told))
        return effects

    def _flag(
        self, own: LocalCall, call: Call, part: int
    ) -> tuple[m.SliceVerdict | None, list[Effect]]:
        """What to say of a slice; None until that is known."""
        result = call.words[WindowKind.RESULT, part].body
        if part in self._wanted(call):
            if result not in own.stored:
                return None, []
            if not own.stored[result]:  # no rule makes a NaN of numbers, but a sum may overflow
                self._drawn(own, call).add(part)
        if part not in self._drawn(own, call):
            return m.SliceVerdict.FINE, []
        if own.lists_unfit((author, part) for author in call.accepted):
            return m.SliceVerdict.WRONG, []  # only its reducer had seen that part
        for kind in (WindowKind.GRAM, WindowKind.RESULT):
            if (kind, part) in call.words:
                word, wanted = self._word(own, call, kind, part)
                if not word:
                    return None, wanted
                if word != call.words[kind, part].body:
                    return m.SliceVerdict.WRONG, []
        return m.SliceVerdict.FINE, []

    def _wanted(self, call: Call) -> Iterable[int]:
        """Slices of the result that this peer's caller gets."""
        assert call.spec is not None
        if self._parts(call) == 1:
            return ()
        mine = self._group.index(self._me)
        return (mine,) if call.spec.collective == "reduce_scatter" else range(self._parts(call))

    def _fetch_results(self, own: LocalCall, call: Call) -> list[Effect]:
        effects: list[Effect] = []
        for part in self._wanted(call):
            digest = call.words[WindowKind.RESULT, part].body
            if self._lacks(own, call, digest):
                holders = slices.result_holders(call, part)
                effects += self._fetch_from(own, call, part, digest, holders)
        return effects

    # -- the end of a window, and of the call

    def _close(self, own: LocalCall, call: Call) -> None:
        """At the time-out: list whose items are here, and pass on those the ledger lacks."""
        index = call.index
        if not self._is_due(own, index) or (index, "close") in own.slots:
            return
        names = self._group.names
        known = {author for at, author in own.heard if at == index} | call.authors(index)
        if (index, "item") in own.slots:
            known.add(self._me)
        for author in known:
            if (tx := own.heard.get((index, author))) is not None:
                own.sent.setdefault(tx, self._now)
        listed = m.to_map({names.index(author) for author in known}, len(names))
        closing = m.CallWindowTimeout(
            WIRE_VERSION, self._group.id, call.number, self._me, index, listed
        )
        own.slots.add((index, "close"))
        own.sent[m.sign(closing, self._key)] = self._now

    def _conclude(self, own: LocalCall, call: Call) -> list[Effect]:
        """The set is fixed: report it once all that the result is made of is held."""
        result: dict[int, bytes] = {}
        if not call.failure and call.spec is not None and call.spec.collective != "barrier":
            effects = self._fetch_results(own, call)
            result = {part: call.words[WindowKind.RESULT, part].body for part in self._wanted(call)}
            here = all(digest in own.stored for digest in result.values())
            here = here and own.holds(self._needs(own, call))
            if not here and not self._is_due(own, OVER):
                return effects + self._openings_missing(own, call)
            if not here:
                own.over = True
                return [CallDecided(call.number, failure=TOO_LATE)]
        own.over = True
        leaves = {
            author: tuple(own.leaves[author])
            for author in self._added(call)
            if author in own.leaves and not result
        }
        decided = CallDecided(
            call.number, call.accepted, leaves, dict(call.excluded), call.failure, result
        )
        risk = slices.risk(self.state, call)
        openings = {author: own.openings[author][1] for author in leaves if author in own.openings}
        return [replace(decided, risk=risk, disputed=call.disputed, reveals=openings)]

    # -- speaking

    def _derived(self, purpose: str, call: int) -> bytes:
        return sha256(f"allreduce/{purpose}", self._secret, self._group.id, call.to_bytes(8, "big"))

    def _say(self, own: LocalCall, call: Call, window: int, body: bytes) -> None:
        """Sign an item, once per window."""
        if (window, "item") in own.slots:
            return
        own.slots.add((window, "item"))
        item = m.CallItem(WIRE_VERSION, self._group.id, call.number, self._me, window, body)
        own.sent[m.sign(item, self._key)] = self._now

    def _repeats(self, own: LocalCall) -> list[Effect]:
        """Submit what is due and not final; drop what the ledger has, or takes no longer."""
        effects: list[Effect] = []
        for tx, again in list(own.sent.items()):
            if self._application.refusal(tx) is not None:
                del own.sent[tx]
            elif again <= self._now:
                own.sent[tx] = self._now + RESEND_SECONDS
                effects.append(SubmitCallTx(tx))
        return effects

    def _is_due(self, own: LocalCall, index: int) -> bool:
        return self._now >= self._end(own, index)

    def _end(self, own: LocalCall, index: int) -> float:
        """When a window times out."""
        return own.since.get(index, self._now) + self._timeout + own.moving

    def _times(self, number: int, own: LocalCall) -> list[float]:
        if own.begin is None or own.over:
            return []
        call = self.state.call(number)
        index = OVER if call.over else call.index
        ends = self._end(own, index)
        patience = own.patience.get(index, ends)
        times = [*own.sent.values(), own.open_again, own.ask_again, patience, ends]
        return [at for at in times if at > self._now]


def _about(event: Input | Received | Tick) -> int | None:
    """The call that an input can change; None for all of them. With dozens under way, a look at
    each for every message would take longer than the messages do to come."""
    if isinstance(event, BeginCall | PartStored):
        return event.call
    if isinstance(event, SliceReduced):
        return event.order.call
    if isinstance(event, Received | CallTxReceived):
        try:
            return m.parse(event.message if isinstance(event, Received) else event.tx)[0].call
        except DecodeError:
            return NO_CALL
    return None
