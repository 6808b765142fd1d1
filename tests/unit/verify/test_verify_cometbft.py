"""``verify`` on a CometBFT run: accepts a valid chain, and locates any change to it."""

import dataclasses
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from cometbft_chain import ChainBuilder, crafted_signature
from torchbft.cli.main import main
from torchbft.cometbft.genesis import chain_genesis, genesis_document
from torchbft.cometbft.protocol.checks import apply_validator_updates
from torchbft.cometbft.protocol.evidence import double_vote_evidence
from torchbft.cometbft.protocol.messages import (
    AccusedValidator,
    ChainRecord,
    CometValidator,
    DuplicateVote,
    LightClientAttack,
    address_of,
    decode_record,
)
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.cometbft.verifier import CometChain, with_cometbft_powers
from torchbft.primitives.abci import FinalizeResult, ValidatorUpdate
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Member, RunSpec
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import create_application, evidence_checks
from torchbft.protocols.round.ledger import messages as m
from torchbft.storage.wal import AppendLog, read_log
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.verify.chain import PbftChain
from torchbft.verify.findings import Findings, Verdict
from torchbft.verify.logs import LogRecord
from torchbft.verify.replay import LedgerReplay, ModelReplay
from torchbft.verify.run import verify
from torchbft.verify.validator_sets import ValidatorSets

Ordered = tuple[Any, Path]
replace = msgspec.structs.replace


@pytest.fixture
def copy(ordered_run: Ordered, tmp_path: Path) -> Path:
    """Return a copy of the run directory with two of its four peers, for a test to damage."""
    folder = Path(shutil.copytree(ordered_run[1], tmp_path / "run"))
    for name in ("peer-c", "peer-d"):
        shutil.rmtree(folder / "peers" / name)
    return folder


def log_of(folder: Path, name: str = "peer-b") -> Path:
    return folder / "peers" / name / CHAIN_LOG


def rewrite(path: Path, records: list[bytes]) -> None:
    """Replace a log's records and rebuild its hash chain, as anyone with the file can."""
    path.unlink()
    log = AppendLog(path)
    for record in records:
        log.append(record)
    log.close()


def edit(folder: Path, change: Callable[[list[ChainRecord]], object], *names: str) -> None:
    """Change the records in these peers' logs, by default both."""
    for name in names or ("peer-a", "peer-b"):
        records = [decode_record(data) for data in read_log(log_of(folder, name))]
        change(records)
        rewrite(log_of(folder, name), [encode(record) for record in records])


def reports(verdict: Verdict, what: str, where: str = "") -> bool:
    return not verdict.ok and any(what in p.what and where in p.where for p in verdict.problems)


def test_a_valid_run_verifies_and_everything_is_counted(ordered_run: Ordered) -> None:
    verdict = verify(ordered_run[1])
    assert verdict.problems == ()
    assert verdict.ok
    assert verdict.checked["rounds"] == verdict.checked["signed roots"] == 3
    assert verdict.checked["rounds aggregated again"] == 3
    assert verdict.checked["certificates"] == 4 * verdict.checked["blocks"]
    assert verdict.checked["certificate signatures"] == 4 * verdict.checked["certificates"]
    assert verdict.checked["evidence"] == 1
    assert "votes" not in verdict.checked, "only the embedded ledger has vote logs"


def test_both_engines_give_the_same_rounds(ordered_run: Ordered) -> None:
    """Replay the same blocks under the embedded ledger's certificates, and compare."""
    run, folder = ordered_run
    verdict = verify(folder)
    findings = Findings()
    chain = PbftChain(run.spec.run_id, ValidatorSets(run.spec), findings)
    records = run.cluster.nodes[PeerId("peer-a")].disk.read()["blocks"]
    chain.add([LogRecord(str(i), record) for i, record in enumerate(records)])
    assert chain.blocks[1].block.txs == decode_finalized(records[0]).block.txs
    payloads = {bytes.fromhex(p.name): p for p in folder.glob("peers/peer-a/payloads/*/*")}
    models = ModelReplay(
        run.spec, UpdatePipeline.from_run(run.spec), payloads, [], findings, run.start
    )
    replay = LedgerReplay(run.spec, models, findings)
    replay.replay(chain)
    assert findings.problems == []
    assert tuple(replay.rounds.values()) == verdict.rounds
    assert {r.root for r in verdict.rounds[-1:]} == {
        state.root().hex() for state in run.states.values()
    }


def test_the_command_gives_the_same_json_keys_without_a_cometbft_binary(
    ordered_run: Ordered, proven: Path, capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    monkeypatch.setenv("PATH", "")
    result = []
    for folder in (ordered_run[1], proven):
        assert main(["verify", str(folder), "--json"]) == 0
        result.append(json.loads(capsys.readouterr().out))
    assert result[0].keys() == result[1].keys()
    assert result[0]["ledger_verified"] is True
    assert set(result[1]["checked"]) - set(result[0]["checked"]) == {"votes"}


def test_one_peer_directory_is_enough(copy: Path) -> None:
    shutil.rmtree(copy / "peers" / "peer-a")
    assert verify(copy).ok


@pytest.mark.parametrize("seed", range(6))
def test_any_flipped_byte_of_a_log_is_located(copy: Path, seed: int) -> None:
    random = Random(seed)
    path = log_of(copy)
    data = bytearray(path.read_bytes())
    data[random.randrange(len(data))] ^= 1 << random.randrange(8)
    path.write_bytes(bytes(data))
    assert any(str(path) in p.where and "byte" in p.what for p in verify(copy).problems)


@pytest.mark.parametrize("seed", range(8))
def test_a_flipped_byte_is_found_despite_a_rebuilt_hash_chain(copy: Path, seed: int) -> None:
    random = Random(seed)
    records = list(read_log(log_of(copy)))
    at = random.randrange(len(records))
    data = bytearray(records[at])
    data[random.randrange(len(data))] ^= 1 << random.randrange(8)
    rewrite(log_of(copy), [*records[:at], bytes(data), *records[at + 1 :]])
    verdict = verify(copy)
    assert any(f"{CHAIN_LOG}, record {at}" in p.where for p in verdict.problems), verdict.problems


def test_a_block_taken_out_of_all_logs_is_found(copy: Path) -> None:
    edit(copy, lambda records: records.pop(3))
    assert reports(verify(copy), "missing from every log", "block 4")


def test_the_first_block_taken_out_is_found(copy: Path) -> None:
    edit(copy, lambda records: records.pop(0))
    assert reports(verify(copy), "missing from every log", "block 1")


def test_a_gap_in_one_log_is_filled_by_another(copy: Path) -> None:
    """A peer that joined by state sync has such a gap."""
    edit(copy, lambda records: records.__delitem__(slice(2, 5)), "peer-a")
    verdict = verify(copy)
    assert verdict.ok
    assert verdict.checked["certificates"] == 2 * verdict.checked["blocks"] - 3


def test_blocks_in_another_order_are_found(copy: Path) -> None:
    edit(copy, lambda records: records.reverse(), "peer-b")
    assert reports(verify(copy), "comes after block", CHAIN_LOG)


def test_reordered_transactions_are_found(copy: Path) -> None:
    def tamper(records: list[ChainRecord]) -> None:
        at = next(i for i, record in enumerate(records) if len(record.txs) > 1)
        records[at] = replace(records[at], txs=records[at].txs[::-1])

    edit(copy, tamper)
    assert reports(verify(copy), "transactions hash does not match")


def test_a_signature_of_another_height_is_found(copy: Path) -> None:
    def tamper(records: list[ChainRecord]) -> None:
        places = list(records[4].commit.signatures)
        old = records[3].commit.signatures[1].signature
        places[1] = replace(places[1], signature=old)
        commit = replace(records[4].commit, signatures=tuple(places))
        records[4] = replace(records[4], commit=commit)

    edit(copy, tamper)
    assert reports(verify(copy), "block 5: invalid signature from", "record 4")


def test_a_log_of_another_run_is_found(copy: Path) -> None:
    def tamper(records: list[ChainRecord]) -> None:
        header = replace(records[0].header, chain_id="another")
        records[0] = replace(records[0], header=header)

    edit(copy, tamper, "peer-b")
    assert reports(verify(copy), "wrong chain id 'another'", "record 0")


def test_a_run_without_logs_fails(copy: Path) -> None:
    for name in ("peer-a", "peer-b"):
        log_of(copy, name).unlink()
    verdict = verify(copy)
    assert reports(verdict, "no log holds a finalized block")


# Invalid blocks that a Byzantine quorum has signed correctly.


def verified(
    run: Any, builder: ChainBuilder, *others: ChainBuilder
) -> tuple[Findings, LedgerReplay]:
    """Verify these chains alone, without payloads or models."""
    findings = Findings()
    chain = CometChain(run.spec, findings)
    for number, each in enumerate((builder, *others)):
        chain.add([
            LogRecord(f"log {number}, record {i}", encode(record))
            for i, record in enumerate(each.records)
        ])  # fmt: skip
    models = ModelReplay(run.spec, UpdatePipeline.from_run(run.spec), {}, [], findings)
    replay = LedgerReplay(run.spec, models, findings)
    replay.replay(chain)
    replay.convicted |= chain.convicted
    return findings, replay


def blocks_of(run: Any) -> list[tuple[bytes, ...]]:
    return [record.txs for record in run.chain().records]


def chain_prefix(run: Any, until: int) -> tuple[ChainBuilder, Any]:
    """Return the valid chain up to a height, and the application after it."""
    application = create_application(run.spec)
    genesis = chain_genesis(run.spec, application.info().last_app_hash)
    builder = ChainBuilder(genesis, run.voting.values())
    builder.drive(application, blocks_of(run)[:until])
    return builder, application


def test_the_unmodified_chain_passes_without_models(ordered_run: Ordered) -> None:
    findings, replay = verified(ordered_run[0], ordered_run[0].chain())
    assert findings.problems == []
    assert len(replay.rounds) == 3


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"app_hash": bytes(32)}, "wrong application hash"),
        ({"last_results_hash": bytes(32)}, "wrong results hash"),
        ({"next_validators_hash": bytes(32)}, "next validators differ"),
        ({"consensus_hash": bytes(32)}, "consensus parameters"),
    ],
)
@pytest.mark.parametrize("height", [1, 6])
def test_an_invalid_header_that_a_quorum_signed_is_found(
    ordered_run: Ordered, fields: dict[str, bytes], expected: str, height: int
) -> None:
    builder, _ = chain_prefix(ordered_run[0], height - 1)
    builder.block(blocks_of(ordered_run[0])[height - 1], **fields)
    findings, _ = verified(ordered_run[0], builder)
    assert any(expected in problem.what for problem in findings.problems)


@pytest.mark.parametrize("change", ["fewer", "power", "key", "time"])
def test_the_genesis_must_match_the_run_file(ordered_run: Ordered, change: str) -> None:
    run = ordered_run[0]
    application = create_application(run.spec)
    genesis = chain_genesis(run.spec, application.info().last_app_hash)
    first, *rest = genesis.validators
    outsider = SigningKey.derive(bytes(32), "outsider")
    fields: dict[str, Any] = {
        "fewer": {"validators": tuple(rest)},
        "power": {"validators": (replace(first, power=11), *rest)},
        "key": {"validators": (replace(first, public=outsider.public), *rest)},
        "time": {"time": replace(genesis.time, nanos=1)},
    }[change]
    other = dataclasses.replace(genesis, **fields)
    builder = ChainBuilder(other, [*run.voting.values(), outsider])
    builder.drive(application, blocks_of(run)[:2])
    findings, _ = verified(run, builder)
    assert any("block 1" in p.what and "genesis" in p.what for p in findings.problems)


def test_a_chain_with_made_up_validators_does_not_displace_the_real_one(
    ordered_run: Ordered,
) -> None:
    """Anyone can build such a chain with the run's chain id, and its log may be read first."""
    run = ordered_run[0]
    application = create_application(run.spec)
    genesis = chain_genesis(run.spec, application.info().last_app_hash)
    outsiders = [SigningKey.derive(bytes(32), f"outsider {i}") for i in range(4)]
    own = tuple(CometValidator(key.public, 10) for key in outsiders)
    forger = ChainBuilder(dataclasses.replace(genesis, validators=own), outsiders)
    forger.drive(application, [(), *blocks_of(run)[:3]])
    findings, replay = verified(run, forger, run.chain())
    assert len(replay.rounds) == 3
    first = next(p for p in findings.problems if p.where == "log 0, record 0")
    assert first.what == "block 1: validators differ from the genesis file"
    assert replay.convicted == verified(run, run.chain())[1].convicted


def test_the_verifier_derives_the_genesis_that_cometbft_is_given(ordered_run: Ordered) -> None:
    spec: RunSpec = ordered_run[0].spec
    file, mine = genesis_document(spec), chain_genesis(spec, b"")
    assert file["chain_id"] == mine.chain_id == spec.run_id.hex()[:40]
    assert {v["address"]: int(v["power"]) for v in file["validators"]} == {
        v.address.hex().upper(): v.power for v in mine.validators
    }
    assert file["consensus_params"]["version"]["app"] == str(mine.app_version)


def test_validator_updates_are_scaled_to_cometbft_power(ordered_run: Ordered) -> None:
    """One unit of the application's voting power is ten in CometBFT."""
    key = SigningKey.derive(bytes(32), "joins").public
    updates = (ValidatorUpdate(key, 2), ValidatorUpdate(bytes(32), 0))
    result = with_cometbft_powers(FinalizeResult((), b"hash", updates))
    assert result.validator_updates == (ValidatorUpdate(key, 20), ValidatorUpdate(bytes(32), 0))
    builder, application = chain_prefix(ordered_run[0], 0)
    chain = CometChain(ordered_run[0].spec, Findings())
    chain.begin(application)
    first = builder.block([], app_hash=b"hash")
    builder.expect(
        next_validators=apply_validator_updates(builder.validators, result.validator_updates)
    )
    second = builder.block([], app_hash=b"hash")
    chain.add([LogRecord("log", encode(record)) for record in (first, second)])
    assert chain.block_error(1) == "wrong application hash"
    chain.on_applied(1, FinalizeResult((), b"hash", updates))
    assert chain.block_error(2) is None


def test_a_crafted_signature_does_not_make_a_valid_chain_fail(ordered_run: Ordered) -> None:
    """A Byzantine validator's signatures can pass CometBFT but fail OpenSSL and libsodium."""
    run = ordered_run[0]
    application = create_application(run.spec)
    builder = ChainBuilder(
        chain_genesis(run.spec, application.info().last_app_hash), run.voting.values()
    )
    builder.sign[run.voting["peer-d"].public] = crafted_signature
    builder.drive(application, blocks_of(run))
    findings, replay = verified(run, builder)
    assert findings.problems == []
    assert len(replay.rounds) == 3


def test_evidence_in_a_block_convicts(ordered_run: Ordered) -> None:
    run = ordered_run[0]
    builder, _ = chain_prefix(run, 5)
    byzantine = next(v for v in builder.validators if v.public == run.voting["peer-d"].public)
    builder.block(blocks_of(run)[5], evidence=[builder.double_vote(byzantine, 3)])
    findings, replay = verified(run, builder)
    assert findings.problems == []
    assert findings.checked["double votes"] == 1
    assert replay.convicted == {"peer-d"}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"power": 9}, "wrong voting power"),
        ({"total_power": 30}, "wrong voting power"),
        ({"signature": bytes(64)}, "invalid signature"),
        ({"height": 9}, "a future height"),
        ({"round": 1}, "not conflicting votes"),
    ],
)
def test_invalid_evidence_that_a_quorum_signed_is_found(
    ordered_run: Ordered, change: dict[str, Any], expected: str
) -> None:
    run = ordered_run[0]
    builder, _ = chain_prefix(run, 5)
    result: DuplicateVote = builder.double_vote(builder.validators[1], 3)
    if change.keys() & {"power", "total_power"}:
        result = replace(result, **change)
    else:
        result = replace(result, first=replace(result.first, **change))
    builder.block(blocks_of(run)[5], evidence=[result])
    findings, replay = verified(run, builder)
    assert any("evidence in block 6" in p.what and expected in p.what for p in findings.problems)
    assert replay.convicted == set()


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, ""),
        ({"total_power": 30}, "wrong voting power"),
        ({"common_height": 6}, "a future height"),
        ({"accused": (AccusedValidator(bytes(32), 10, 0),)}, "not a validator"),
    ],
)
def test_a_light_client_attack_convicts_its_signers_only_if_it_fits_the_chain(
    ordered_run: Ordered, change: dict[str, Any], expected: str
) -> None:
    run = ordered_run[0]
    builder, _ = chain_prefix(run, 5)
    names = {"peer-c", "peer-d"}
    accused = tuple(AccusedValidator(run.voting[name].public, 10, -1) for name in sorted(names))
    attack = LightClientAttack(b"false block", 3, accused, 40, builder.records[2].header.time)
    builder.block(blocks_of(run)[5], evidence=[dataclasses.replace(attack, **change)])
    findings, replay = verified(run, builder)
    assert [expected in p.what for p in findings.problems] == [True] * bool(expected)
    assert replay.convicted == (set() if expected else names)


def test_a_log_that_continues_from_a_different_block_is_found(ordered_run: Ordered) -> None:
    """It starts where the other log ends, and neither is invalid by itself."""
    run = ordered_run[0]
    one, _ = chain_prefix(run, 2)
    two, _ = chain_prefix(run, 1)
    two.block([])
    two.block(blocks_of(run)[2])
    two.records = two.records[2:]
    findings, _ = verified(run, one, two)
    (problem,) = findings.problems
    assert problem.what == "block 3: last commit: the commit is for another block"


def test_a_fork_convicts_the_validators_that_signed_both_blocks(ordered_run: Ordered) -> None:
    run = ordered_run[0]
    one, _ = chain_prefix(run, 4)
    two, _ = chain_prefix(run, 4)
    one.block(blocks_of(run)[4], absent=[0])
    two.block([], absent=[3])
    findings, replay = verified(run, one, two)
    (problem,) = [p for p in findings.problems if "differs from" in p.what]
    both = {one.validators[1].public, one.validators[2].public}
    names = sorted(name for name, key in run.voting.items() if key.public in both)
    assert replay.convicted == set(names)
    assert problem.what.endswith(f"this convicts {', '.join(names)}")


def test_a_later_key_is_named_once_the_application_knows_it(ordered_run: Ordered) -> None:
    builder, application = chain_prefix(ordered_run[0], 2)
    key = SigningKey.derive(bytes(32), "rotated").public
    at = replace(builder.records[0], validators=(*builder.validators, CometValidator(key, 10)))
    chain = CometChain(ordered_run[0].spec, Findings())
    assert chain.names(at)[address_of(key)] == f"key-{key.hex()[:28]}"
    application.names[key] = PeerId("peer-a")
    chain.begin(application)
    assert chain.names(at)[address_of(key)] == "peer-a"
    assert sorted(chain.names(at).values()) == ["peer-a", "peer-a", "peer-b", "peer-c", "peer-d"]


def test_a_double_vote_that_a_member_put_on_the_ledger_convicts(ordered_run: Ordered) -> None:
    """The block follower submits the evidence that it finds as a transaction."""
    run = ordered_run[0]
    builder, application = chain_prefix(run, 1)
    byzantine = next(v for v in builder.validators if v.public == run.voting["peer-d"].public)
    found = builder.double_vote(byzantine, 1)
    evidence = double_vote_evidence(
        builder.genesis.chain_id, PeerId("peer-d"), found.first, found.second
    )
    current = application.state.current
    head = (1, run.spec.run_id, current.epoch, current.number, "peer-a")
    tx = m.sign(m.EvidenceTx(*head, evidence), run.voting["peer-a"])
    assert application.validation_error(tx) is None
    framed = replace(evidence, accused="peer-b")
    false = m.sign(m.EvidenceTx(*head, framed), run.voting["peer-a"])
    assert "does not prove" in str(application.validation_error(false))
    builder.drive(application, [(tx,)])
    findings, replay = verified(run, builder)
    assert findings.problems == []
    assert findings.checked["convictions"] == 1
    assert replay.convicted == {"peer-d"}


def test_cometbft_evidence_is_invalid_in_an_embedded_run(ordered_run: Ordered) -> None:
    spec: RunSpec = ordered_run[0].spec
    member: Member = spec.members[0]
    embedded = replace(spec, ledger=replace(spec.ledger, kind="embedded"))
    builder, _ = chain_prefix(ordered_run[0], 1)
    validator = next(v for v in builder.validators if v.public == bytes.fromhex(member.voting))
    result = builder.double_vote(validator, 1)
    evidence = double_vote_evidence(
        builder.genesis.chain_id, PeerId(member.name), result.first, result.second
    )
    public = bytes.fromhex(member.voting)
    assert evidence_checks(spec)["double-vote"](evidence, public)
    assert not evidence_checks(embedded)["double-vote"](evidence, public)
