"""The sliced modes on the ledger: who reduces which slice, whose word counts, who is banned.

Pure functions of what is on the ledger. A slice's *word* is its partial Gram matrix, or the digest
of its result. A slice is *public* once every member works on it: then f+1 equal words are the
truth, since one of them is an honest member's and the arithmetic has one result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from torchbft.primitives.digests import DIGEST_BYTES
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce import reduction
from torchbft.protocols.allreduce.availability import (
    EQUIVOCATED,
    accept,
    contributors,
    reason,
    statuses,
    words,
)
from torchbft.protocols.allreduce.messages import MAX_BODY_BYTES, HoldStatus, SliceVerdict
from torchbft.protocols.allreduce.state import Call, GroupState, SliceClaim, Window, WindowKind

LIED = "lied about a slice: more than f members found another result"
ACCUSED_FALSELY = "accused falsely: more than f members found the result right"


def begin(state: GroupState, call: Call) -> None:
    """After the commitments: reducers get their slices of all contributions."""
    duties = reducers(state, call, range(len(state.group.names)))
    call.windows.append(Window(WindowKind.HOLD, duties=duties))


def reducers(state: GroupState, call: Call, slices: range | list[int]) -> dict[PeerId, list[int]]:
    """Slices by member: slice i belongs to the first able member from the i-th on, and in the
    strict mode to the f able ones behind it as well."""
    assert call.spec is not None
    names = state.group.names
    there = [peer for peer in names if peer in call.commits and peer not in state.out()]
    able = [peer for peer in there if peer not in call.silent and peer not in state.idle]
    able = able if len(able) >= state.group.faults.one_honest else there
    count = state.group.faults.one_honest if call.spec.mode == "strict" else 1
    duties: dict[PeerId, list[int]] = {}
    for part in slices:
        ring = [peer for peer in (*names[part:], *names[:part]) if peer in able]
        for peer in ring[:count]:
            duties.setdefault(peer, []).append(part)
    return duties


def decide(state: GroupState, call: Call) -> None:
    """The current window is complete."""
    window = call.window
    if window.kind is WindowKind.VERDICT:
        _after_verdicts(state, call)
    elif window.kind is not WindowKind.HOLD:
        _after_words(state, call)
    elif window.pairs:
        _after_sharing(state, call)
    else:
        _after_hold(state, call)


def _after_hold(state: GroupState, call: Call) -> None:
    """Who keeps slices back from more than f reducers does not count. Where fewer complain, author
    or reducer may be the liar: the author has to give that slice to everybody."""
    said, duties = statuses(state, call, call.index), call.window.duties
    for author in contributors(call):
        lacking = [
            peer for peer in duties if peer in said and said[peer][author] != HoldStatus.HELD
        ]
        if author in state.convicted:
            call.exclude(author, EQUIVOCATED)
        elif len(lacking) >= state.group.faults.one_honest:
            call.exclude(author, reason(state, [said[peer][author] for peer in lacking]))
        else:
            call.shared |= {(author, part) for peer in lacking for part in duties[peer]}
            for peer in lacking:
                state.dispute(peer, author)
    for peer in duties.keys() - said.keys():
        call.shared |= {(author, part) for author in contributors(call) for part in duties[peer]}
    accept(state, call)
    _advance(state, call)


def _after_sharing(state: GroupState, call: Call) -> None:
    """Parts that everybody asked for: who does not serve them now does not count."""
    pairs, before = call.window.pairs, call.accepted
    said = words(state, call, call.index, len(pairs))
    for place, (author, _) in enumerate(pairs):
        word = [each[place] for each in said.values()]
        if word.count(HoldStatus.HELD) < state.group.faults.one_honest:
            call.exclude(author, reason(state, word))
    call.held |= set(pairs)
    accept(state, call)
    if call.accepted != before:  # all that was said is about another set
        call.words.clear()
        call.claims.clear()
        call.accusers.clear()
    _advance(state, call)


def _advance(state: GroupState, call: Call) -> None:
    """Open the window that the call needs next; without one it is over."""
    if call.over:
        return
    for (_, part), word in list(call.words.items()):  # who was caught may have lied elsewhere
        if part not in call.public and state.out() >= set(word.by):
            _publish(call, part, ())
    parts = range(len(state.group.names))
    shared = call.shared | {(author, part) for part in call.public for author in call.accepted}
    pairs = [pair for pair in sorted(shared - call.held) if pair[0] in call.accepted]
    if pairs:
        call.windows.append(Window(WindowKind.HOLD, pairs=tuple(pairs)))
        return
    assert call.spec is not None
    for kind in (
        (WindowKind.GRAM, WindowKind.RESULT)
        if reduction.reads_gram(call.spec.rule)
        else (WindowKind.RESULT,)
    ):
        missing = [part for part in parts if (kind, part) not in call.words]
        if public := [part for part in missing if part in call.public]:
            window = Window(kind, slices=tuple(public[: _most(call, kind)]))
        elif missing:
            duties = reducers(state, call, missing)
            if max(map(len, duties.values())) > _most(call, kind):
                missing = missing[: _most(call, kind)]
                duties = reducers(state, call, missing)
            window = Window(kind, slices=tuple(missing), duties=duties)
        else:
            continue
        call.windows.append(window)
        return
    if unproven(state, call):
        call.windows.append(Window(WindowKind.VERDICT))
    else:
        call.over = True


def unproven(state: GroupState, call: Call) -> list[int]:
    """Slices whose result rests on the word of so few that all may lie."""
    enough = state.group.faults.one_honest
    return [
        part
        for (kind, part), word in sorted(call.words.items())
        if kind is WindowKind.RESULT and len(word.by) < enough
    ]


def word_bytes(call: Call, kind: WindowKind) -> int:
    """Length of one slice's word."""
    assert call.spec is not None
    return reduction.gram_bytes(len(call.accepted)) if kind is WindowKind.GRAM else DIGEST_BYTES


def _most(call: Call, kind: WindowKind) -> int:
    """Words that fit into one item."""
    return MAX_BODY_BYTES // word_bytes(call, kind)


def _said(state: GroupState, call: Call) -> dict[int, dict[PeerId, bytes]]:
    """By slice and member, its word in the current window; empty if it is malformed."""
    window, size = call.window, word_bytes(call, call.window.kind)
    said: dict[int, dict[PeerId, bytes]] = {part: {} for part in window.slices}
    for peer, body in call.bodies(call.index).items():
        if peer in state.out():
            continue
        own = window.duties.get(peer, ()) if window.duties else window.slices
        whole = len(body) == size * len(own)
        for place, part in enumerate(own):
            word = body[place * size : (place + 1) * size]
            said[part][peer] = word if whole and _is_word(call, part, word) else b""
    return said


def _is_word(call: Call, part: int, word: bytes) -> bool:
    """Whether it could be true of this slice."""
    if call.window.kind is WindowKind.RESULT:
        return word[-1] == part  # as ``part_digest`` ends
    return reduction.is_gram(word, len(call.accepted))


def _after_words(state: GroupState, call: Call) -> None:
    kind, duties = call.window.kind, call.window.duties
    for part, said in _said(state, call).items():
        counted = Counter(word for word in said.values() if word).most_common(1)
        body, count = counted[0] if counted else (b"", 0)
        by = tuple(peer for peer, word in said.items() if word == body)
        if not duties and count < state.group.faults.one_honest:
            call.fail(f"no {state.group.faults.one_honest} members agree on slice {part}")
            return
        if not duties:
            call.words[kind, part] = SliceClaim(body, by)
            _judge(state, call, kind, part, body)
        elif count == sum(part in own for own in duties.values()):
            call.words[kind, part] = SliceClaim(body, by)
        else:
            _publish(call, part, ())
            call.claims[kind, part] = said
    _advance(state, call)


def _judge(state: GroupState, call: Call, kind: WindowKind, part: int, truth: bytes) -> None:
    """What a slice's word is has become known: ban who said otherwise, or who accused falsely."""
    claims = call.claims.pop((kind, part), {})
    liars = [peer for peer, word in claims.items() if word != truth]
    for peer in liars:
        state.banned.setdefault(peer, LIED)
    if liars:
        call.accusers.pop(part, None)  # with right
    if liars and kind is WindowKind.GRAM:  # every result was made with a wrong matrix
        call.words = {at: word for at, word in call.words.items() if at[0] is WindowKind.GRAM}
        call.claims = {at: said for at, said in call.claims.items() if at[0] is WindowKind.GRAM}
        call.accusers.clear()
    if kind is WindowKind.RESULT:
        for peer in call.accusers.pop(part, ()):
            state.banned.setdefault(peer, ACCUSED_FALSELY)


def _after_verdicts(state: GroupState, call: Call) -> None:
    """One accuser is enough to make a slice public. Each is heard once a window, so that a false
    one costs the others one slice and then its seat."""
    flags = {
        peer: body
        for peer, body in sorted(call.bodies(call.index).items())
        if peer not in state.out() and len(body) == len(state.group.names)
    }
    accused: dict[int, list[PeerId]] = {}
    for part in unproven(state, call):
        reducer = call.words[WindowKind.RESULT, part].by[0]
        missing = [peer for peer, body in flags.items() if body[part] == SliceVerdict.MISSING]
        wrong = [peer for peer, body in flags.items() if body[part] == SliceVerdict.WRONG]
        wrong = [peer for peer in wrong if not any(peer in heard for heard in accused.values())]
        new = [peer for peer in missing if state.may_dispute(peer, reducer)]
        if wrong or new or len(missing) >= state.group.faults.one_honest:
            accused[part] = wrong
            for peer in new:
                state.dispute(peer, reducer)
        if len(accused) >= state.group.faults.one_honest:
            break
    for part, accusers in accused.items():
        _publish(call, part, accusers)
    if accused:
        _advance(state, call)
    else:
        call.over = True


def _publish(call: Call, part: int, accusers: Iterable[PeerId]) -> None:
    """Everybody is to work on this slice; what its reducer said becomes a claim."""
    call.public.add(part)
    call.accusers[part] = tuple(accusers)
    for kind in (WindowKind.GRAM, WindowKind.RESULT):
        if word := call.words.pop((kind, part), None):
            call.claims[kind, part] = dict.fromkeys(word.by, word.body)


def verifiers_rate(state: GroupState, call: Call) -> float:
    """How often each member recomputes a slice, so that a lie is found with the probability that
    was asked for: at most f of the n − f honest members have been cut off from it by liars."""
    assert call.spec is not None
    faults = state.group.faults
    return float(1 - (1 - call.spec.checks_per_mille / 1000) ** (1 / (faults.quorum - faults.f)))


def result_holders(call: Call, part: int) -> tuple[PeerId, ...]:
    """Who may have a slice's result: whose word it is, and who said of it that it is fine."""
    found = list(call.words[WindowKind.RESULT, part].by)
    for index, window in enumerate(call.windows if call.over else call.windows[:-1]):
        if window.kind is WindowKind.VERDICT:
            said = sorted(call.bodies(index).items())
            found += [
                peer for peer, body in said if body[part : part + 1] == bytes([SliceVerdict.FINE])
            ]
    return tuple(dict.fromkeys(found))


def matrices(call: Call) -> tuple[bytes, ...]:
    """The Gram matrices of all slices in order; none if the rule needs none."""
    return tuple(
        word.body for (kind, _), word in sorted(call.words.items()) if kind is WindowKind.GRAM
    )


def risk(state: GroupState, call: Call) -> float:
    """The probability that one lie of a reducer stays in the result unnoticed: 1 − p."""
    if call.failure or call.spec is None or not unproven(state, call):
        return 0.0
    return 1 - call.spec.checks_per_mille / 1000
