"""One ``RoundMachine`` on a ledger that the test drives block by block."""

import pytest

from checks import raises
from round_scenario import TIMING
from round_world import World
from torchbft.primitives.effects import Broadcast, Persist, Received, Tick
from torchbft.primitives.errors import CorruptLogError, MisuseError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.events import MemberOutcome, RoundVoid
from torchbft.protocols.round.ledger.validation import ROUND_CHECKS
from torchbft.protocols.round.roles import arrivals
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.machine import RoundMachine
from torchbft.protocols.round.roles.results import RoundResult
from torchbft.protocols.round.roles.signed_log import RESEND_SECONDS

A, B, C, D = World().names
SECRET = b"s" * 32
INITIAL = io.StateAdvanced(io.GENESIS_ROUND, b"0" * 32)
TRAINED = io.Trained(0, 10, b"p" * 32, b"t" * 32)


class UncheckedMachine(RoundMachine):
    """Does not halt when the test signs statements in its name."""

    def _check_log(self) -> list:
        return []


class Driver(World):
    """A world whose blocks go through an application to the machine of peer-0."""

    def __init__(self, n: int = 4, *, machine=RoundMachine, checks=ROUND_CHECKS, **genesis) -> None:
        super().__init__(n, **genesis)
        self.application, self._machine_class = RoundApplication(self.genesis, checks), machine
        self.now = 0.0
        self.restart()

    def restart(self, *records: bytes) -> list:
        self.machine = self._machine_class(
            A, TIMING, self.keys[A], SECRET, self.application, records
        )
        return self.machine.start(self.now)

    def give(self, event: object, at: float | None = None) -> list:
        self.now = self.now if at is None else at
        return self.machine.handle(event, self.now)

    def block(self, *txs: bytes, at: float | None = None) -> list:
        height = self.application.info().last_height + 1
        events = self.application.finalize_block(height, txs).events
        self.application.commit()
        self.state = self.application.state
        return self.give(io.LedgerAdvanced(height, events), at)


def started(n: int = 4, **options: object) -> Driver:
    """Return a driver in round 0, whose machine has the initial model."""
    driver = Driver(n, **options)
    driver.give(INITIAL)
    driver.start()
    return driver


def decided_without_a(**options: object) -> Driver:
    """Return a driver whose round 0 was decided by the other members."""
    driver = started(**options)
    driver.play_round(0, driver.names[1:])
    return driver


def of(effects: list, kind: type) -> list:
    return [effect for effect in effects if isinstance(effect, kind)]


def submitted(effects: list, kind: type) -> list:
    return of([m.parse(effect.tx).statement for effect in of(effects, io.SubmitTx)], kind)


def records(effects: list) -> list[bytes]:
    return [effect.record for effect in of(effects, Persist)]


# --- Sending --------------------------------------------------------------------------------------


def test_a_contributor_is_ready_only_once_it_has_the_model() -> None:
    """Otherwise rounds could pass while the only member with the initial weights is away."""
    driver = Driver()
    assert submitted(driver.restart(), m.Ready) == []
    assert len(submitted(driver.give(INITIAL, 5.0), m.Ready)) == 1


def test_a_statement_is_resent_unchanged_until_it_is_final() -> None:
    driver = Driver()
    first = of(driver.give(INITIAL), io.SubmitTx)
    assert first == of(driver.give(Tick(), RESEND_SECONDS), io.SubmitTx) != []
    driver.start()
    for at in (3.0, 4.0, 5.0):
        assert of(driver.give(Tick(), at), io.SubmitTx) == []


def test_the_reveal_is_sent_only_after_the_commit_window_has_closed() -> None:
    driver = started()
    effects = driver.give(TRAINED, 0.5)
    [commitment] = submitted(effects, m.Commitment)
    assert submitted(effects, m.Reveal) == []
    assert len(records(effects)) == 2, "the reveal is persisted with the commitment"
    own = of(effects, io.SubmitTx)[0].tx
    effects = driver.block(own, *(driver.commit(name, 0) for name in (B, C, D)), at=1.0)
    assert m.commitment_digest(submitted(effects, m.Reveal)[0]) == commitment.digest
    assert of(effects, io.OfferPayload) == [io.OfferPayload(0, b"p" * 32, 10)]


def test_the_secret_seed_is_not_in_a_repr() -> None:
    machine = Driver().machine
    text = repr(machine) + repr(machine._contributor)
    assert SECRET.hex() not in text
    assert SECRET.decode() not in text


# --- Timeouts -------------------------------------------------------------------------------------


TWO_SUFFICE = {"m_min": 2}
"""Otherwise the round would need this peer's update, and its commit window would stay open."""


def test_a_timeout_fires_without_any_message() -> None:
    driver = Driver(**TWO_SUFFICE)
    driver.give(INITIAL)
    effects = driver.block(*(driver.ready(name) for name in (B, C, D)), at=1.0)
    assert [effect.from_root for effect in of(effects, io.StartTraining)] == [INITIAL.root]
    driver.block(driver.commit(B, 0), driver.commit(C, 0))
    while not (votes := submitted(driver.give(Tick(), driver.machine.deadline()), m.WindowTimeout)):
        assert driver.now < 1.0 + TIMING.first_round
    assert (votes[0].window, driver.now) == ("commit", 1.0 + TIMING.first_round)


def test_a_timeout_vote_lists_and_relays_the_statements_held() -> None:
    driver = started(**TWO_SUFFICE)
    final, held = driver.commit(B, 0), driver.commit(C, 0)
    driver.block(final, at=0.1)
    driver.give(io.TxReceived(held), 0.2)
    effects = driver.give(Tick(), TIMING.first_round)
    assert m.decode_bitmap(submitted(effects, m.WindowTimeout)[0].authors, 4) == (1, 2)
    assert io.SubmitTx(held) in effects
    assert io.SubmitTx(final) not in effects
    assert held in records(effects), "a crash must not leave the vote invalid"
    assert effects.index(of(effects, Persist)[-1]) < effects.index(of(effects, io.SubmitTx)[0])


def test_a_flood_of_membership_votes_evicts_no_commitment(monkeypatch: pytest.MonkeyPatch) -> None:
    """If it did, timeout votes would list nothing and a leader could censor any member."""
    monkeypatch.setattr(arrivals, "MAX_HELD_SLOTS", 8)
    driver = started(**TWO_SUFFICE)
    for port in range(1, 21):
        vote = driver.vote(D, driver.admit("new", port=port))
        assert driver.application.validation_error(vote) is None
        assert driver.give(io.TxReceived(vote), 0.1) == []
    for name in (B, C):
        driver.give(io.TxReceived(driver.commit(name, 0)), 0.2)
    effects = driver.give(Tick(), TIMING.first_round + 1.0)
    [vote] = submitted(effects, m.WindowTimeout)
    assert m.decode_bitmap(vote.authors, 4) == (1, 2)
    assert io.SubmitTx(driver.commit(B, 0)) in effects
    assert len(driver.machine._ctx.arrivals._times) < 20, "the votes take no memory either"


def test_the_attestation_timeout_starts_when_the_reveal_window_closes() -> None:
    driver = started(machine=UncheckedMachine)
    driver.block(*(driver.commit(name, 0) for name in driver.names), at=1.0)
    effects = driver.block(*(driver.open(name, 0) for name in driver.names), at=2.0)
    assert {effect.author for effect in of(effects, io.FetchPayload)} == set(driver.names)
    roots = {item.author: item.payload_root for item in driver.state.current.revealed}
    driver.give(io.PayloadStored(0, B, roots[B]), 2.1)
    driver.give(io.PayloadRejected(0, C, roots[C], "nan"))
    assert submitted(driver.give(Tick(), 2.9), m.Attestation) == []
    [attestation] = submitted(driver.give(Tick(), 2.0 + TIMING.first_round), m.Attestation)
    status = m.PayloadStatus
    assert list(attestation.statuses) == [
        status.MISSING,
        status.HELD,
        status.MALFORMED,
        status.MISSING,
    ]


@pytest.mark.parametrize("in_mempool", [False, True])
def test_invalid_timeout_votes_halt_the_run_unless_the_listed_reveal_is_in_the_mempool(
    in_mempool: bool,
) -> None:
    """A leader left out a reveal that all votes list, and then the network was partitioned."""
    driver = started(machine=UncheckedMachine)
    driver.block(*(driver.commit(name, 0) for name in driver.names), at=1.0)
    votes = [driver.closing(name, 0, "open", driver.names) for name in (A, B, C)]
    driver.block(*(driver.open(name, 0) for name in (A, B, C)), *votes, at=2.0)
    if in_mempool:
        assert driver.application.check_tx(driver.open(D, 0)).code == 0
    assert bool(of(driver.give(Tick(), 30.0), io.Halt)) == (not in_mempool)


# --- Roots and the model state --------------------------------------------------------------------


def test_two_roots_are_never_signed_for_one_round() -> None:
    driver = decided_without_a()
    for root, at in ((b"A" * 32, 4.0), (b"B" * 32, 8.0)):
        sent = of(driver.give(io.StateAdvanced(0, root), at), Broadcast)
        assert [m.parse(effect.message).statement.root for effect in sent] == [b"A" * 32]


def test_a_forged_root_vote_is_reported_and_does_not_count() -> None:
    driver = decided_without_a()
    forged = driver.sign(m.RootVote(*driver.head(B, 0), b"R" * 32), by=C)
    [report] = of(driver.give(Received(B, forged)), io.ReportFault)
    assert (report.peer, report.fault, report.named) == (B, Fault.BAD_SIGNATURE, False)
    for name in (C, D):
        assert not of(driver.give(Received(name, driver.root_vote(name, 0))), io.RootAgreed)
    assert of(driver.give(Received(B, driver.root_vote(B, 0))), io.RootAgreed)


def test_a_peer_that_waits_for_a_state_copy_does_not_spin() -> None:
    """Its expired timeout for fetching the payloads must not remain its deadline."""
    driver = decided_without_a()
    for name in (B, C, D):
        driver.give(Received(name, driver.root_vote(name, 0)))
    copies = []
    while driver.now < 30.0:
        assert driver.machine.deadline() > driver.now
        copies += of(driver.give(Tick(), driver.machine.deadline()), io.CatchUp)
    assert copies == [io.CatchUp(0, b"R" * 32, (B, C, D))]


def test_rounds_that_one_batch_decides_and_signs_need_no_second_copy(monkeypatch) -> None:
    driver, batch = decided_without_a(), []
    for name in (B, C, D):
        driver.give(Received(name, driver.root_vote(name, 0)))
    assert of(driver.give(Tick(), 30.0), io.CatchUp)
    with monkeypatch.context() as patch:
        patch.setattr(driver, "give", lambda event, at: batch.append(event))
        for number in (1, 2):
            driver.play_round(number, driver.names[1:])
    for event in batch:
        driver.give(event)
    effects = driver.give(io.StateAdvanced(0, b"R" * 32))
    assert of(effects, io.CatchUp) == []
    assert {fetch.round for fetch in of(effects, io.FetchPayload)} == {1}


def test_a_round_that_is_first_seen_signed_is_aggregated_from_its_payloads(monkeypatch) -> None:
    driver, batch = started(), []
    with monkeypatch.context() as patch:
        patch.setattr(driver, "give", lambda event, at: batch.append(event))
        driver.play_round(0, driver.names[1:])
        driver.block(driver.rooted(B, 0))
    assert driver.state.signed.round == 0
    batch += [io.PayloadStored(0, x.author, x.payload_root) for x in driver.state.previous.accepted]
    effects = [effect for event in batch for effect in driver.give(event)]
    assert (len(of(effects, io.Advance)), of(effects, io.CatchUp)) == (1, [])


@pytest.mark.parametrize(("absent", "factor"), [((), 1), ((B, C), 2)])
def test_a_void_round_doubles_the_timeouts_only_if_members_missed_it(absent, factor) -> None:
    driver = started()
    waits = driver.machine._ctx.waits
    before = waits.patience("open")
    outcomes = tuple(MemberOutcome(name, "absent", "no-commitment") for name in absent)
    driver.give(io.LedgerAdvanced(1, (RoundVoid(0, "", outcomes),)))
    assert waits.patience("open") == factor * before


def test_the_rule_runs_with_f_less_the_members_proven_faulty() -> None:
    driver = started(7, machine=UncheckedMachine)
    driver.block(*(driver.commit(name, 0) for name in driver.names))
    driver.block(*(driver.open(name, 0, b"other" if name == D else b"") for name in driver.names))
    for item in driver.state.current.revealed:
        driver.give(io.PayloadStored(0, item.author, item.payload_root))
    effects = driver.block(*(driver.attest(name, 0) for name in driver.names[1:]))
    [advance] = of(effects, io.Advance)
    assert (driver.state.previous.f, advance.f, len(advance.accepted)) == (2, 1, 6)


# --- Results for the trainer ----------------------------------------------------------------------


def test_results_outlive_the_two_rounds_in_the_ledger_state() -> None:
    driver = started(machine=UncheckedMachine)
    for number, members in enumerate([(A, B, C), (B, C, D), (A, B, C, D), (A, B, C, D)]):
        driver.play_round(number, members)
    assert driver.machine.results.get(0) == RoundResult(True, False, "", (A, B, C))
    assert driver.machine.results.get(1) == RoundResult(False, False, "no-commitment", (B, C, D))


def test_a_restart_recovers_only_the_results_in_the_ledger_state() -> None:
    driver = decided_without_a()
    driver.play_round(1, (B, C, D))
    driver.restart()
    assert driver.machine.results.get(1) == RoundResult(False, False, "no-commitment", (B, C, D))
    assert driver.machine.results.get(0) == RoundResult(False, False, "late-commitment")


def test_voiding_a_decided_round_replaces_its_result() -> None:
    driver = started(machine=UncheckedMachine)
    driver.play_round(0)
    assert driver.machine.results.get(0).accepted
    driver.block(*(driver.void(name, 0) for name in (B, C, D)))
    assert driver.machine.results.get(0) == RoundResult(False, True, "voted-void")


def test_the_round_that_an_early_stop_drops_is_not_void() -> None:
    driver = decided_without_a()
    driver.block(*(driver.stop(name) for name in (B, C, D)))
    assert driver.machine.results.get(1) == RoundResult(False, False, "run-stopped")


# --- Evidence and restarts ------------------------------------------------------------------------


def test_evidence_is_submitted_until_the_conviction_also_after_a_restart() -> None:
    checks = {Fault.DOUBLE_VOTE: lambda evidence, public: evidence.statements == (b"a", b"b")}
    driver = started(7, checks=checks)

    def find(accused: str, *votes: bytes) -> list:
        return driver.give(io.EvidenceFound(Evidence(Fault.DOUBLE_VOTE, accused, 0, votes)))

    effects = [*find("peer-5", b"a", b"b"), *find("peer-6", b"a", b"b")]
    assert find("peer-4", b"a", b"a") == [], "this evidence proves nothing"
    assert [s.evidence.accused for s in submitted(effects, m.EvidenceTx)] == ["peer-5", "peer-6"]
    submissions = of(effects, io.SubmitTx)
    assert of(driver.restart(driver.ready(A), *records(effects)), io.SubmitTx) == submissions
    reports = of(driver.block(*(effect.tx for effect in submissions)), io.ReportFault)
    assert {report.peer for report in reports if report.named} == {"peer-5", "peer-6"}
    assert submitted(driver.give(Tick(), 9.0), m.EvidenceTx) == []


def test_a_restart_completes_a_reveal_that_was_persisted_without_its_commitment() -> None:
    driver = started()
    reveal, commitment = records(driver.give(TRAINED))
    assert (m.parse(reveal).slot, m.parse(commitment).slot) == ("open", "commit")
    effects = driver.restart(driver.ready(A), reveal)
    assert effects.index(Persist("statements", commitment)) < effects.index(io.SubmitTx(commitment))


def test_a_peer_that_lost_its_log_halts_instead_of_signing_twice() -> None:
    driver = started()
    driver.block(driver.commit(A, 0))
    [halt] = driver.restart(driver.ready(A))
    assert halt.mute
    assert "commit of round 0" in halt.reason
    assert driver.give(Tick(), 1.0) == []
    assert driver.machine.deadline() is None


def test_a_log_record_that_is_not_a_statement_is_reported_with_its_index() -> None:
    driver = Driver()
    with raises(CorruptLogError, "corrupt-log") as caught:
        driver.restart(driver.ready(A), b"junk")
    assert (caught.value.where, caught.value.offset) == ("log statements", 1)


def test_a_short_secret_is_rejected() -> None:
    world = World()
    with raises(MisuseError, "misuse") as caught:
        RoundMachine(A, TIMING, world.keys[A], b"short", RoundApplication(world.genesis))
    assert "5" in str(caught.value)
