"""The verifier's components, each against a log with one defect."""

import dataclasses
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from torchbft.primitives.digests import DIGEST_BYTES, payload_root
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.ids import Height, PeerId, Round, View
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec, Task, load_run
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.certificates import (
    Validator,
    ValidatorSet,
    make_certificate,
    make_timeout_certificate,
)
from torchbft.protocols.pbft.messages import (
    NO_DIGEST,
    Certificate,
    FinalizedBlock,
    PreparedRecord,
    Proposal,
    SignerRecord,
    VoteKind,
    block_digest,
    decode_finalized,
    sign_vote,
)
from torchbft.protocols.peer import create_application, genesis_validators
from torchbft.protocols.round.ledger.events import MemberOutcome, RoundVoid
from torchbft.protocols.round.ledger.messages import Ready, sign
from torchbft.protocols.round.ledger.outcomes import OBSERVATIONS
from torchbft.protocols.round.ledger.state import LedgerSummary, PayloadRef, RoundState
from torchbft.storage.payloads import INCOMING
from torchbft.storage.wal import HEAD_BYTES, MAGIC, AppendLog, read_log
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.verify.chain import PbftChain
from torchbft.verify.findings import MAX_PROBLEMS_PER_FILE, Findings, Verdict
from torchbft.verify.logs import (
    LogRecord,
    check_payloads,
    check_statements,
    check_votes,
    log_records,
    transaction_error,
)
from torchbft.verify.replay import LedgerReplay, ModelReplay, fields_after
from torchbft.verify.validator_sets import ValidatorSets

NAMES = tuple(PeerId(f"peer-{letter}") for letter in "abcd")
VOTING = {name: SigningKey.derive(bytes(32), name + "/voting") for name in NAMES}


@pytest.fixture
def run(proven: Path) -> RunSpec:
    return load_run(proven / "run.toml")


@pytest.fixture
def blocks(proven: Path) -> list[FinalizedBlock]:
    records = read_log(proven / "peers" / "peer-a" / "blocks.log")
    return [decode_finalized(record) for record in records]


def write(path: Path, *records: bytes) -> Path:
    log = AppendLog(path)
    for record in records:
        log.append(record)
    log.close()
    return path


def records_of(finals: list[FinalizedBlock], place: str = "log") -> list[LogRecord]:
    return [LogRecord(f"{place} {index}", encode(final)) for index, final in enumerate(finals)]


def chain_of(run: RunSpec, finals: list[FinalizedBlock]) -> PbftChain:
    chain = PbftChain(run.run_id, ValidatorSets(run), Findings())
    chain.add(records_of(finals))
    return chain


def publics_of(run: RunSpec) -> Callable[[str], list[bytes]]:
    return lambda name: [bytes.fromhex(m.voting) for m in run.members if m.name == name]


def certified(
    run: RunSpec, final: FinalizedBlock, names: tuple[PeerId, ...] = NAMES[:3], **fields: object
) -> FinalizedBlock:
    """Return the block with changed fields and a valid certificate from these validators."""
    block = msgspec.structs.replace(final.block, **fields)
    votes = {
        name: sign_vote(
            VOTING[name], run.run_id, name, VoteKind.FINALIZE, block.height, View(0),
            block_digest(block),
        )
        for name in names
    }  # fmt: skip
    return FinalizedBlock(block, make_certificate(votes, genesis_validators(run)))


def problem_text(findings: Findings) -> str:
    return "\n".join(f"{p.where}: {p.what}" for p in findings.problems)


# Findings


def test_problems_are_limited_per_file() -> None:
    findings = Findings()
    for index in range(20):
        findings.problem(f"a.log, record {index} (byte {index})", "false")
        findings.problem("b.log", "false")
    assert len(findings.problems) == 2 * MAX_PROBLEMS_PER_FILE


@pytest.mark.parametrize(
    ("checked", "ok"), [({}, False), ({"blocks": 0}, False), ({"blocks": 1}, True)]
)
def test_a_verdict_needs_blocks(checked: dict[str, int], ok: bool) -> None:
    assert Verdict(checked).ok is ok


# Logs


def test_records_carry_their_byte_offset(tmp_path: Path) -> None:
    path = write(tmp_path / "x.log", b"one", b"three")
    findings = Findings()
    places = [record.place for record in log_records(path, findings)]
    second = len(MAGIC) + HEAD_BYTES + 3 + DIGEST_BYTES
    assert places == [f"{path}, record 0 (byte 16)", f"{path}, record 1 (byte {second})"]
    assert findings.checked["log records"] == 2


def test_records_before_the_damage_are_returned(tmp_path: Path) -> None:
    path = write(tmp_path / "x.log", b"one", b"two", b"three")
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(bytes(data))
    findings = Findings()
    assert [record.data for record in log_records(path, findings)] == [b"one", b"two"]
    assert "a record is damaged at byte" in problem_text(findings)


def test_a_missing_log_is_empty(tmp_path: Path) -> None:
    findings = Findings()
    assert list(log_records(tmp_path / "no.log", findings)) == []
    assert findings.problems == []


def test_an_empty_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "x.log").touch()
    findings = Findings()
    assert list(log_records(tmp_path / "x.log", findings)) == []
    assert findings.problems


Vote = Callable[[RunSpec], bytes]


def a_vote(run: RunSpec, signer: PeerId = NAMES[0], author: PeerId = NAMES[0]) -> bytes:
    return encode(
        sign_vote(
            VOTING[signer], run.run_id, author, VoteKind.PREPARE, Height(1), View(0), bytes(32)
        )
    )


def test_valid_votes_are_counted(run: RunSpec, tmp_path: Path) -> None:
    first = encode(SignerRecord(run.run_id, VOTING[NAMES[0]].public))
    path = write(tmp_path / "votes.log", first, a_vote(run), a_vote(run, NAMES[1], NAMES[1]))
    findings = Findings()
    assert check_votes(path, run, ValidatorSets(run), findings) == []
    assert (findings.problems, findings.checked["votes"]) == ([], 3)


@pytest.mark.parametrize(
    ("record", "what"),
    [
        (lambda run: b"garbage", "not a vote record"),
        (lambda run: a_vote(run, signer=NAMES[1]), "peer-a did not sign"),
        (lambda run: encode(SignerRecord(bytes(32), bytes(32))), "belongs to another run"),
        (
            lambda run: encode(
                PreparedRecord(Certificate(VoteKind.PREPARE, Height(1), View(0), bytes(32), (), ()))
            ),
            "less than a quorum",
        ),
        (
            lambda run: encode(
                sign_vote(
                    SigningKey.derive(bytes(32), "x"), run.run_id, PeerId("nobody"),
                    VoteKind.PREPARE, Height(1), View(0), bytes(32),
                )
            ),
            "nobody did not sign",
        ),
    ],
)  # fmt: skip
def test_invalid_votes_are_reported(run: RunSpec, tmp_path: Path, record: Vote, what: str) -> None:
    path = write(tmp_path / "votes.log", record(run))
    findings = Findings()
    check_votes(path, run, ValidatorSets(run), findings)
    assert what in problem_text(findings)
    assert f"{path}, record 0 (byte 16)" in problem_text(findings)


def test_timeout_certificates_in_proposals_are_collected(
    run: RunSpec, blocks: list[FinalizedBlock], tmp_path: Path
) -> None:
    block = blocks[0].block
    outs = {
        name: sign_vote(
            VOTING[name], run.run_id, name, VoteKind.TIME_OUT, block.height, View(0), NO_DIGEST
        )
        for name in NAMES[:3]
    }
    timeouts = make_timeout_certificate(outs, genesis_validators(run), None)
    vote = sign_vote(
        VOTING[NAMES[1]], run.run_id, NAMES[1], VoteKind.PROPOSE, block.height, View(1),
        block_digest(block),
    )  # fmt: skip
    path = write(tmp_path / "votes.log", encode(Proposal(vote, block, timeouts)))
    findings = Findings()
    assert check_votes(path, run, ValidatorSets(run), findings) == [timeouts]
    assert findings.problems == []


def test_statements_must_be_signed_for_this_run(run: RunSpec, tmp_path: Path) -> None:
    mine = Ready(1, run.run_id, 0, 0, "peer-a")
    good = sign(mine, VOTING[NAMES[0]])
    cases = {
        good: None,
        sign(mine, VOTING[NAMES[1]]): "peer-a did not sign",
        sign(
            msgspec.structs.replace(mine, run_id=bytes(32)), VOTING[NAMES[0]]
        ): "belongs to another run",
        sign(msgspec.structs.replace(mine, author="nobody"), VOTING[NAMES[0]]): "nobody did not",
        b"": "not a statement",
        good + b"\0": "not a statement",
    }
    for tx, expected in cases.items():
        found = transaction_error(tx, run, publics_of(run))
        assert (found is None) if expected is None else (expected in (found or ""))
    findings = Findings()
    check_statements(write(tmp_path / "statements.log", *cases), run, publics_of(run), findings)
    assert findings.checked["statements"] == 1
    assert len(findings.problems) == len(cases) - 1


def test_incoming_payloads_are_skipped(tmp_path: Path) -> None:
    (tmp_path / INCOMING).mkdir()
    (tmp_path / INCOMING / "half").write_bytes(b"half")
    (tmp_path / "3").mkdir()
    root = payload_root(b"whole")
    (tmp_path / "3" / root.hex()).write_bytes(b"whole")
    findings = Findings()
    assert check_payloads(tmp_path, findings, 100) == {root: tmp_path / "3" / root.hex()}
    assert findings.problems == []


# The chain


def test_a_valid_chain_is_accepted(run: RunSpec, blocks: list[FinalizedBlock]) -> None:
    chain = chain_of(run, blocks)
    assert chain.findings.problems == []
    assert sorted(chain.blocks) == list(range(1, len(blocks) + 1))


@pytest.mark.parametrize(
    ("change", "what"),
    [
        ({"proposer": "peer-b"}, "the certificate is for another block"),
        ({"previous": bytes(32)}, "the certificate is for another block"),
    ],
)
def test_a_block_that_was_changed_is_found(
    run: RunSpec, blocks: list[FinalizedBlock], change: dict[str, object], what: str
) -> None:
    final = blocks[2]
    if msgspec.structs.replace(final.block, **change) == final.block:
        change = {"proposer": "peer-a"}
    changed = FinalizedBlock(msgspec.structs.replace(final.block, **change), final.certificate)
    chain = chain_of(run, [*blocks[:2], changed, *blocks[3:]])
    assert what in problem_text(chain.findings)
    assert sorted(chain.blocks) == [1, 2], "the rest of this log is ignored"


def test_a_certified_block_that_does_not_follow_is_found(
    run: RunSpec, blocks: list[FinalizedBlock]
) -> None:
    stray = certified(run, blocks[1], previous=b"\1" * 32)
    chain = chain_of(run, [blocks[0], stray])
    assert "does not follow the previous" in problem_text(chain.findings)


def test_a_certificate_from_a_different_quorum_is_equally_valid(
    run: RunSpec, blocks: list[FinalizedBlock]
) -> None:
    chain = chain_of(run, blocks)
    chain.add(records_of([certified(run, final, NAMES[1:]) for final in blocks], "other"))
    assert chain.findings.problems == []
    assert chain.findings.checked["certificates"] == 2 * len(blocks)


def test_a_fork_convicts_the_quorums_intersection(
    run: RunSpec, blocks: list[FinalizedBlock]
) -> None:
    first = certified(run, blocks[0], NAMES[:3], proposer="peer-a")
    second = certified(run, blocks[0], NAMES[1:], proposer="peer-b")
    chain = chain_of(run, [first])
    chain.add(records_of([second], "other"))
    forged = {  # by the log's owner
        name: sign_vote(VOTING[NAMES[3]], run.run_id, name, VoteKind.TIME_OUT, Height(1), View(0),
                        NO_DIGEST)
        for name in NAMES[:3]
    }  # fmt: skip
    chain.convict([make_timeout_certificate(forged, genesis_validators(run), None)])
    assert chain.convicted == {"peer-b", "peer-c"}
    assert "both certified; this convicts peer-b, peer-c" in problem_text(chain.findings)


# The rounds


def replay_of(run: RunSpec, proven: Path, chain: PbftChain) -> LedgerReplay:
    findings = chain.findings
    payloads = check_payloads(proven / "peers" / "peer-a" / "payloads", Findings(), 10_000)
    models = ModelReplay(run, UpdatePipeline.from_run(run), payloads, [], findings)
    models.load_start([proven / "peers" / "peer-a" / "start.safetensors"])
    replay = LedgerReplay(run, models, findings)
    replay.replay(chain)
    return replay


def test_two_rounds_settled_in_one_block_are_reported(
    run: RunSpec, proven: Path, blocks: list[FinalizedBlock]
) -> None:
    """A Byzantine quorum can sign a whole round before the previous one ends. The resulting state
    no longer holds its reveals.
    """
    replay = replay_of(run, proven, chain_of(run, blocks[:1]))
    outcome = MemberOutcome(NAMES[0], ContributionOutcome.MALFORMED, "payload", OBSERVATIONS)
    replay._on_event(RoundVoid(Round(7), "made up", (outcome,)), lambda number: None, "block 9")
    assert "block 9: settles two rounds at once" in problem_text(replay.findings)


def test_a_gap_in_all_logs_is_found(
    run: RunSpec, proven: Path, blocks: list[FinalizedBlock]
) -> None:
    chain = chain_of(run, blocks[:2])
    chain.add(records_of(blocks[3:]))
    replay_of(run, proven, chain)
    assert "block 3: missing from every log" in problem_text(chain.findings)


def test_a_log_truncated_at_a_record_boundary_verifies_as_a_shorter_run(
    run: RunSpec, proven: Path, blocks: list[FinalizedBlock]
) -> None:
    """This is a documented limit of the verifier."""
    replay = replay_of(run, proven, chain_of(run, blocks[:6]))
    assert replay.findings.problems == []
    assert 0 < len(replay.rounds) < 3


@pytest.mark.parametrize("cut", [0, 3])
def test_a_certified_block_that_does_not_extend_another_log_is_found(
    run: RunSpec, proven: Path, blocks: list[FinalizedBlock], cut: int
) -> None:
    chain = chain_of(run, blocks[:cut])
    chain.add(records_of([certified(run, blocks[cut], previous=b"\1" * 32)], "other"))
    replay_of(run, proven, chain)
    assert (
        problem_text(chain.findings)
        == f"other 0: block {cut + 1}: it does not follow the previous block"
    )


def test_keys_of_a_past_epoch_certify_nothing_in_any_log_order(
    run: RunSpec, proven: Path, blocks: list[FinalizedBlock]
) -> None:
    """A log without its first blocks is checked again once the real validator sets are known."""
    chain = PbftChain(run.run_id, ValidatorSets(run), Findings())
    chain.add(records_of(blocks[3:], "other"))
    chain.add(records_of(blocks[:3]))
    fresh = {name: SigningKey.derive(bytes(32), name) for name in NAMES}
    rotated = ValidatorSet(Validator(name, key.public) for name, key in fresh.items())
    chain.sets = SimpleNamespace(  # type: ignore[assignment]
        at=lambda height: rotated if height > 3 else genesis_validators(run),
        on_applied=lambda block, result: None,
    )
    replay_of(run, proven, chain)
    assert "other 0: block 4: invalid signature from peer-a" in problem_text(chain.findings)


def test_a_wrong_application_hash_is_found(
    run: RunSpec, proven: Path, blocks: list[FinalizedBlock]
) -> None:
    forged = certified(run, blocks[0], app_hash=b"\1" * 32)
    chain = chain_of(run, [forged])
    replay_of(run, proven, chain)
    assert "block 1: wrong application hash" in problem_text(chain.findings)


def test_a_certified_block_with_a_forged_transaction_is_found(
    run: RunSpec, proven: Path, blocks: list[FinalizedBlock]
) -> None:
    ready = sign(Ready(1, run.run_id, 0, 0, "peer-a"), VOTING[NAMES[1]])
    forged = certified(run, blocks[0], txs=(ready,))
    chain = chain_of(run, [forged])
    replay_of(run, proven, chain)
    assert "transaction 0: peer-a did not sign" in problem_text(chain.findings)


def a_round(run: RunSpec, state: AgreedState, **fields: object) -> RoundState:
    members = create_application(run).state.current.members
    agreed = LedgerSummary(0, 1, 7, b"\1" * 32, b"\2" * 32)
    base = RoundState(0, 0, members, 1, 3, (), (), agreed=agreed)
    return msgspec.structs.replace(base, **fields)


@pytest.fixture
def models(run: RunSpec, proven: Path) -> ModelReplay:
    payloads = check_payloads(proven / "peers" / "peer-a" / "payloads", Findings(), 10_000)
    replay = ModelReplay(run, UpdatePipeline.from_run(run), payloads, [], Findings())
    replay.load_start([proven / "peers" / "peer-a" / "start.safetensors"])
    return replay


def payload_of(models: ModelReplay, number: int, index: int = 0) -> tuple[bytes, int]:
    """Return the root and length of a stored payload of a round."""
    found = sorted(r for r, path in models.payloads.items() if path.parent.name == str(number))
    return found[index], models.payloads[found[index]].stat().st_size


def test_fields_after_a_round_come_from_ledger_and_run(models: ModelReplay, run: RunSpec) -> None:
    state = models.state
    assert state is not None
    fields = fields_after(run, state, a_round(run, state, number=4))
    assert (fields.round, fields.inner_step) == (5, state.inner_step + run.training.inner_steps)
    assert (fields.pass_index, fields.cursor) == (1, 7)
    assert fields.membership_digest == b"\1" * 32
    assert fields.credit_digest == b"\2" * 32


def test_a_payload_that_differs_from_its_revealed_length_is_found(
    models: ModelReplay, run: RunSpec
) -> None:
    root, length = payload_of(models, 0)
    state = models.state
    assert state is not None
    item = PayloadRef("peer-a", root, length + 1, bytes(32))
    for _ in range(2):
        models.replay_round(a_round(run, state), (item,), bytes(32))
    assert (
        problem_text(models.findings).count(
            "the payload of peer-a does not have the revealed length"
        )
        == 1
    )
    assert models.state is None, "later rounds cannot be replayed, and are not reported"


def test_a_signed_root_that_the_replay_does_not_reproduce_is_found(
    models: ModelReplay, run: RunSpec
) -> None:
    items = []
    for index, name in enumerate(NAMES):
        root, length = payload_of(models, 0, index)
        items.append(PayloadRef(name, root, length, bytes(32)))
    assert models.state is not None
    models.replay_round(a_round(run, models.state), tuple(items), b"\7" * 32)
    assert "but a quorum signed 0707070707070707" in problem_text(models.findings)


def test_a_valid_payload_has_no_error(models: ModelReplay) -> None:
    root, length = payload_of(models, 0)
    assert models.payload_error(PayloadRef("peer-a", root, length, bytes(32))) is None


def test_payload_error_explains_each_defect(models: ModelReplay) -> None:
    oversized = PayloadRef("peer-a", bytes(32), 1 << 40, bytes(32))
    assert "bytes, but an update has at most" in (models.payload_error(oversized) or "")
    models.state = None  # as after a round that cannot be replayed
    gone = PayloadRef("peer-a", bytes(32), 10, bytes(32))
    assert models.payload_error(gone) == ""
    root, length = payload_of(models, 0)
    wrong_length = PayloadRef("peer-a", root, length - 1, bytes(32))
    assert (
        models.payload_error(wrong_length) == f"{length} bytes, but the reveal claims {length - 1}"
    )
    reasons = [models.payload_error(PayloadRef("x", root, path.stat().st_size, bytes(32)))
               for root, path in models.payloads.items() if path.parent.name == "1"]  # fmt: skip
    assert [reason for reason in reasons if reason] == ["non-finite parameters"]


def test_an_unreadable_start_is_found(run: RunSpec, proven: Path, tmp_path: Path) -> None:
    path = tmp_path / "start.safetensors"
    path.write_bytes(b"not a state")
    replay = ModelReplay(run, UpdatePipeline.from_run(run), {}, [], Findings())
    replay.load_start([path])
    assert str(path) in problem_text(replay.findings)
    assert replay.state is None
    replay = ModelReplay(run, UpdatePipeline.from_run(run), {}, [], Findings())
    replay.load_start([])
    assert "no peer kept the start state" in problem_text(replay.findings)


def test_start_states_must_match_the_run_file_or_the_majority(
    run: RunSpec, proven: Path, tmp_path: Path
) -> None:
    source = proven / "peers" / "peer-a" / "start.safetensors"
    other = tmp_path / "other.safetensors"
    shutil.copy(source, other)
    replay = ModelReplay(run, UpdatePipeline.from_run(run), {}, [], Findings())
    replay.load_start([source, other])
    assert replay.findings.problems == []
    state = AgreedState.load(source)
    momentum = state.outer_momentum_D.clone()
    momentum[0] = 1.0
    dataclasses.replace(state, outer_momentum_D=momentum).save(other)
    replay.load_start([source, other])
    assert problem_text(replay.findings) == f"{other}: differs from the start state in the run file"
    assert replay.state is not None
    assert replay.state.root().hex() == run.task.start_root
    third = tmp_path / "third.safetensors"
    shutil.copy(source, third)
    unnamed = msgspec.structs.replace(run, task=Task())
    replay = ModelReplay(unnamed, UpdatePipeline.from_run(run), {}, [], Findings())
    replay.load_start([other, source, third])
    assert problem_text(replay.findings) == f"{other}: differs from the start state of most peers"
    assert replay.state is not None
    assert replay.state.root().hex() == run.task.start_root, "the replay uses the majority's state"
