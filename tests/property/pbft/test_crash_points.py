"""A validator is crashed after each single effect and restarted. It must never double-sign."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pbft_harness import PbftCluster
from pbft_scripted import ScriptedValidators
from torchbft.primitives.effects import Broadcast, Persist, Send
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import (
    Proposal,
    Timeout,
    Vote,
    VoteKind,
    block_digest,
    decode_message,
)
from torchbft.protocols.pbft.safety import are_conflicting


def script(net: ScriptedValidators):
    """Yield the inputs of one height, including a view change, as functions of the validator."""
    block, other = net.block(b"tx"), net.block(b"other")
    digest = block_digest(block)
    again = net.block(b"again", view=1)
    prepared = net.certificate(VoteKind.PREPARE, digest)
    yield lambda t: t.give_tx(b"tx")
    yield lambda t: t.give("p1", t.proposal(block))
    yield lambda t: t.give("p1", t.proposal(other))
    for name in ("p1", "p2", "p3"):
        yield lambda t, n=name: t.give(n, t.vote(n, VoteKind.PREPARE, digest))
    yield lambda t: t.wait(2.5)
    yield lambda t: t.give("p2", t.timeout("p2"))
    yield lambda t: t.give("p3", t.timeout("p3", prepared=prepared))
    timeouts = net.timeouts(0, prepared)
    yield lambda t: t.give("p2", t.proposal(block, view=1, justification=timeouts))
    yield lambda t: t.give("p2", t.proposal(again, view=1, justification=timeouts))
    for kind in (VoteKind.PREPARE, VoteKind.FINALIZE):
        for name in ("p1", "p2", "p3"):
            yield lambda t, n=name, k=kind: t.give(n, t.vote(n, k, digest, view=1))


STEPS = len(list(script(ScriptedValidators())))


def own_votes(effects, me: str) -> list[Vote]:
    messages = [decode_message(e.message) for e in effects if isinstance(e, Send | Broadcast)]
    votes = [m.vote if isinstance(m, Proposal | Timeout) else m for m in messages]
    return [v for v in votes if isinstance(v, Vote) and v.author == me]


def run_with_crash(
    die_at: int, die_after: int, double: bool
) -> tuple[list[Vote], ScriptedValidators]:
    """Run the script and crash in step ``die_at`` after ``die_after`` effects.

    The validator restarts from what it had persisted, twice if ``double`` is set.
    """
    net, sent = ScriptedValidators(), []
    for number, step in enumerate(script(ScriptedValidators())):
        before = {log: list(records) for log, records in net.records.items()}
        effects = step(net)
        if number != die_at:
            sent += own_votes(effects, net.me)
            continue
        done = effects[:die_after]
        sent += own_votes(done, net.me)
        for effect in done:
            if isinstance(effect, Persist):
                before.setdefault(effect.log, []).append(effect.record)
        for _ in range(2 if double else 1):
            sent += own_votes(net.restart(before), net.me)
        sent += own_votes(step(net), net.me)
    return sent, net


def effects_of(step_number: int) -> int:
    net = ScriptedValidators()
    for number, step in enumerate(script(ScriptedValidators())):
        effects = step(net)
        if number == step_number:
            return len(effects)
    raise AssertionError


CRASHES = [(step, count) for step in range(STEPS) for count in range(effects_of(step) + 1)]


def test_the_script_triggers_every_kind_of_vote() -> None:
    sent, net = run_with_crash(-1, 0, False)
    assert {v.kind for v in sent} == {VoteKind.PREPARE, VoteKind.FINALIZE, VoteKind.TIME_OUT}
    assert net.machine.height == 2
    assert len(CRASHES) > 30


@pytest.mark.parametrize("double", [False, True])
@pytest.mark.parametrize(("step", "count"), CRASHES)
def test_no_crash_point_causes_conflicting_votes(step: int, count: int, double: bool) -> None:
    sent, net = run_with_crash(step, count, double)
    assert not any(are_conflicting(a, b) for a in sent for b in sent)
    by_slot = {(v.height, *v.slot): encode(v) for v in sent}
    assert all(by_slot[(v.height, *v.slot)] == encode(v) for v in sent), "the same bytes"
    assert net.machine.height == 2, "and it still finalizes"


@settings(max_examples=15, deadline=None)
@given(
    st.lists(st.tuples(st.integers(0, 3), st.floats(0, 3), st.integers(0, 8)), max_size=8),
    st.integers(0, 1000),
)
def test_a_cluster_survives_any_crash_schedule(crashes, seed: int) -> None:
    pbft = PbftCluster(4, seed=seed)
    cluster, names = pbft.cluster, pbft.names
    cluster.start()
    for i in range(6):
        cluster.clock.at(i * 0.5, lambda i=i: pbft.submit(b"%d" % i))
    for who, at, effects in crashes:
        name = names[who]
        cluster.clock.at(at, lambda n=name, e=effects: cluster.crash_in(n, e))
        cluster.clock.at(at + 1.0, lambda n=name: cluster.start(n))
    cluster.run(5.0)
    cluster.start()
    for node in cluster.nodes.values():
        node.crash_in = None
    pbft.submit(b"last")
    assert cluster.run(200.0, lambda: pbft.applied([b"last"], names))
    assert pbft.violations() == []
