"""``verify`` accepts a valid run, and locates any change to it."""

import dataclasses
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random

import msgspec
import pytest

from checks import raises
from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Aggregation, RunSpec, dump_run, load_run, new_member
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.certificates import make_certificate
from torchbft.protocols.pbft.messages import (
    FinalizedBlock,
    VoteKind,
    block_digest,
    decode_finalized,
    sign_vote,
)
from torchbft.protocols.peer import genesis_validators
from torchbft.report.run_view import load_run_view
from torchbft.storage.wal import AppendLog, read_log
from torchbft.tensors.state import AgreedState
from torchbft.verify.findings import Verdict
from torchbft.verify.run import verify

LOGS = ("blocks.log", "votes.log", "statements.log")


def peer(run_dir: Path, name: str = "peer-b") -> Path:
    return run_dir / "peers" / name


def only(run_dir: Path, *names: str) -> None:
    """Delete the directories of all other peers."""
    for folder in (run_dir / "peers").iterdir():
        if folder.name not in names:
            shutil.rmtree(folder)


def flip(path: Path, at: int, bit: int = 0) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1 << bit
    path.write_bytes(bytes(data))


def rewrite(path: Path, edit: Callable[[list[bytes]], list[bytes]]) -> None:
    """Edit a log's records and rebuild its hash chain, as anyone with the file can."""
    records = edit(list(read_log(path)))
    path.unlink()
    log = AppendLog(path)
    for record in records:
        log.append(record)
    log.close()


def edited_block(index: int, **fields: object) -> Callable[[list[bytes]], list[bytes]]:
    def edit(records: list[bytes]) -> list[bytes]:
        final = decode_finalized(records[index])
        block = msgspec.structs.replace(final.block, **fields)
        certificate = msgspec.structs.replace(final.certificate, digest=block_digest(block))
        records[index] = encode(FinalizedBlock(block, certificate))
        return records

    return edit


def reports(verdict: Verdict, what: str, where: str = "") -> bool:
    return any(what in p.what and where in p.where for p in verdict.problems)


def test_a_valid_run_verifies_and_everything_is_counted(proven: Path) -> None:
    verdict = verify(proven)
    assert verdict.problems == ()
    assert verdict.ok
    assert verdict.checked["run file signatures"] == 3
    assert verdict.checked["rounds"] == verdict.checked["signed roots"] == 3
    assert verdict.checked["rounds aggregated again"] == 3
    assert verdict.checked["certificates"] == 4 * verdict.checked["blocks"]
    assert verdict.checked["certificate signatures"] >= 3 * verdict.checked["certificates"]
    assert verdict.checked["evidence"] == 1
    for counted in ("transactions", "votes", "statements", "payload files", "start states"):
        assert verdict.checked[counted] > 0


def test_rejected_updates_and_their_reasons_come_from_the_ledger(proven: Path) -> None:
    rounds = verify(proven).rounds
    assert [r.round for r in rounds] == [0, 1, 2]
    assert rounds[0].accepted == ("peer-a", "peer-b", "peer-c", "peer-d")
    assert rounds[1].accepted == ("peer-a", "peer-b", "peer-c")
    (rejected,) = [r for r in rounds[1].results if r.outcome != "accepted"]
    assert (rejected.peer, rejected.outcome) == ("peer-d", "malformed")
    assert rejected.proof == "f+1 signed observations"
    assert "non-finite" in rejected.detail, "the verifier decodes rejected payloads"
    assert len({r.root for r in rounds}) == 3


def test_one_peer_directory_is_enough(copied: Path) -> None:
    only(copied, "peer-c")
    assert verify(copied).ok


@pytest.mark.covering
@pytest.mark.parametrize("log", LOGS)
@pytest.mark.parametrize("seed", range(5))
def test_any_flipped_byte_of_a_log_is_located(copied: Path, log: str, seed: int) -> None:
    random = Random(f"{log}/{seed}")
    path = peer(copied, random.choice(["peer-a", "peer-b", "peer-d"])) / log
    flip(path, random.randrange(path.stat().st_size), random.randrange(8))
    verdict = verify(copied)
    assert not verdict.ok
    assert any(str(path) in p.where and "byte" in p.what for p in verdict.problems)


@pytest.mark.covering
@pytest.mark.parametrize("log", LOGS)
@pytest.mark.parametrize("at", [0, 15, 16, 19, 20, 23, -1, -32, -33])
def test_flipped_bytes_at_the_edges_of_a_log(copied: Path, log: str, at: int) -> None:
    flip(peer(copied) / log, at)
    assert not verify(copied).ok


@pytest.mark.parametrize("seed", range(4))
def test_any_flipped_byte_of_a_payload_is_located(copied: Path, seed: int) -> None:
    random = Random(seed)
    path = random.choice(sorted(peer(copied).glob("payloads/*/*")))
    flip(path, random.randrange(path.stat().st_size), random.randrange(8))
    verdict = verify(copied)
    assert not verdict.ok
    assert any(str(path) == p.where for p in verdict.problems)


def test_a_truncated_log_is_found(copied: Path) -> None:
    path = peer(copied) / "blocks.log"
    path.write_bytes(path.read_bytes()[:-5])
    assert reports(verify(copied), "incomplete", str(path))


def test_an_added_transaction_is_found_despite_a_rebuilt_hash_chain(copied: Path) -> None:
    path = peer(copied) / "blocks.log"
    last = decode_finalized(list(read_log(path))[-1])
    rewrite(path, edited_block(-1, txs=(*last.block.txs, b"x")))
    assert reports(verify(copied), "signature", str(path))


def test_a_block_taken_out_of_the_middle_is_found(copied: Path) -> None:
    path = peer(copied) / "blocks.log"
    rewrite(path, lambda records: records[:3] + records[4:])
    assert reports(verify(copied), "comes after block 3", str(path))


def test_a_certificate_below_the_quorum_is_found(copied: Path) -> None:
    def thin(records: list[bytes]) -> list[bytes]:
        final = decode_finalized(records[2])
        c = final.certificate
        few = msgspec.structs.replace(c, signers=c.signers[:2], signatures=c.signatures[:2])
        records[2] = encode(FinalizedBlock(final.block, few))
        return records

    path = peer(copied) / "blocks.log"
    rewrite(path, thin)
    assert reports(verify(copied), "less than a quorum", str(path))


def test_a_forged_vote_is_found(copied: Path) -> None:
    path = peer(copied) / "votes.log"
    run = load_run(copied / "run.toml")
    forged = sign_vote(
        SigningKey.derive(bytes(32), "outsider"), run.run_id, PeerId("peer-a"), VoteKind.PREPARE,
        Height(1), View(0), bytes(32),
    )  # fmt: skip
    rewrite(path, lambda records: [*records, encode(forged)])
    assert reports(verify(copied), "peer-a did not sign", str(path))


def test_a_statement_of_another_author_is_found(copied: Path) -> None:
    path = peer(copied) / "statements.log"

    def swap(records: list[bytes]) -> list[bytes]:
        return [*records[:-1], records[-1].replace(b"peer-b", b"peer-a", 1)]

    rewrite(path, swap)
    assert reports(verify(copied), "peer-a did not sign", str(path))


def test_a_swapped_payload_under_the_right_name_is_found(copied: Path) -> None:
    for folder in (copied / "peers").iterdir():
        one, two = sorted((folder / "payloads" / "0").iterdir())[:2]
        one.write_bytes(two.read_bytes())
    verdict = verify(copied)
    assert reports(verdict, "does not match its name")
    assert reports(verdict, "nobody kept the payload of", "round 0")


def test_a_payload_that_nobody_kept_is_found(copied: Path) -> None:
    for folder in (copied / "peers").iterdir():
        shutil.rmtree(folder / "payloads" / "1")
    assert reports(verify(copied), "nobody kept the payload", "round 1")


def test_a_signed_checkpoint_does_not_excuse_missing_attested_payloads(copied: Path) -> None:
    for folder in (copied / "peers").iterdir():
        shutil.rmtree(folder / "payloads" / "2")
    assert reports(verify(copied), "nobody kept the payload", "round 2")


def test_a_payload_that_one_holder_lacks_is_found_though_others_have_it(copied: Path) -> None:
    path = min(peer(copied).glob("payloads/0/*"))
    path.unlink()
    verdict = verify(copied)
    assert reports(verdict, "in round 0, which peer-b attested to hold", str(path.parent.parent))
    assert len(verdict.problems) == 1
    assert verdict.not_replayed == ()


# A member that joined late has no payloads of the first rounds, and fetched the agreed state.


@pytest.fixture
def late(away: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(away, tmp_path / "late"))


def test_a_late_member_verifies_and_lists_the_rounds_it_cannot_replay(late: Path) -> None:
    verdict = verify(late)
    assert verdict.problems == ()
    assert verdict.ok
    assert verdict.not_replayed == (0, 1)
    assert verdict.left_out.startswith("rounds 0 to 1 not aggregated again")
    assert "directory of a validator" in verdict.left_out, "a light member's has no payloads"
    assert verdict.checked["signed roots"] == 5
    assert verdict.checked["rounds aggregated again"] == 3, "starting at the state that it fetched"


def test_a_late_member_must_keep_the_payloads_of_later_rounds(late: Path) -> None:
    for path in peer(late, "peer-d").glob("payloads/4/*"):
        data = path.read_bytes()
        path.unlink()
        assert reports(verify(late), "in round 4, which peer-d attested to hold")
        path.write_bytes(data[:-1])
        assert reports(verify(late), "does not match its name", str(path))
        path.write_bytes(data)
    assert verify(late).ok


def test_a_checkpoint_that_is_being_written_is_ignored(copied: Path) -> None:
    half = peer(copied) / "checkpoints" / "round-4.safetensors.tmp"
    half.write_bytes(b"half")
    assert verify(copied).ok
    assert half.exists()


def test_a_forged_checkpoint_of_a_late_member_is_found(late: Path) -> None:
    path = peer(late, "peer-d") / "checkpoints" / "round-2.safetensors"
    moved(AgreedState.load(path)).save(path)
    verdict = verify(late)
    assert reports(verdict, "does not have the root that a quorum signed", str(path))
    assert verdict.not_replayed == (0, 1, 2, 3, 4), "the replay cannot resume from it"


def moved(state: AgreedState) -> AgreedState:
    """Return the state with one parameter changed slightly."""
    parameters = state.parameters_D.clone()
    parameters[0] += 1e-3
    return dataclasses.replace(state, parameters_D=parameters)


def test_a_different_start_state_is_found(copied: Path) -> None:
    path = peer(copied) / "start.safetensors"
    moved(AgreedState.load(path)).save(path)
    verdict = verify(copied)
    assert [(p.where, p.what) for p in verdict.problems] == [
        (str(path), "differs from the start state in the run file")
    ], "the other start states and all rounds are valid"
    assert len(verdict.rounds) == 3


def test_a_start_state_that_all_peers_changed_gives_wrong_roots(copied: Path) -> None:
    run = load_run(copied / "run.toml")
    for folder in (copied / "peers").iterdir():
        path = folder / "start.safetensors"
        moved(AgreedState.load(path)).save(path)
    assert run.task.start_root
    verdict = verify(copied)
    assert reports(verdict, "but a quorum signed", "round 0")


def test_an_edited_run_file_is_found(copied: Path) -> None:
    run = load_run(copied / "run.toml")
    outer = msgspec.structs.replace(run.outer, momentum=0.6)
    edited = msgspec.structs.replace(run, outer=outer)
    (copied / "run.toml").write_text(dump_run(edited))
    verdict = verify(copied)
    assert reports(verdict, "0 of the 3 required signatures")
    assert verdict.rounds == ()


def test_a_run_file_from_which_no_run_can_start_is_found(copied: Path) -> None:
    key = SigningKey.derive(bytes(32), "x")
    member = new_member("x", key, SigningKey.derive(bytes(32), "x/voting"))
    run = RunSpec(name="x", seed="11" * 32, members=(member,), aggregation=Aggregation(rule="mean"))
    (copied / "run.toml").write_text(dump_run(run.signed("x", key)))
    assert reports(verify(copied), "assigned data")


def test_logs_of_another_run_are_found(copied: Path) -> None:
    run = load_run(copied / "run.toml")
    other = msgspec.structs.replace(run, name="other", signatures=())
    for name in ("peer-a", "peer-b", "peer-c"):
        other = other.signed(name, SigningKey.derive(bytes(32), name))
    (copied / "run.toml").write_text(dump_run(other))
    verdict = verify(copied)
    assert reports(verdict, "wrong run id", "blocks.log")
    assert reports(verdict, "belongs to another run", "votes.log")
    assert reports(verdict, "belongs to another run", "statements.log")


def test_two_certified_blocks_of_one_height_convict_their_signers(copied: Path) -> None:
    """All four sign a second block: the verifier finds it and names at least f+1."""
    run = load_run(copied / "run.toml")
    path = peer(copied, "peer-d") / "blocks.log"

    def forked(records: list[bytes]) -> list[bytes]:
        final = decode_finalized(records[-1])
        block = msgspec.structs.replace(final.block, proposer="peer-d", app_hash=bytes(32))
        votes = {}
        for name in ("peer-b", "peer-c", "peer-d"):
            key = SigningKey.derive(bytes(32), name + "/voting")
            votes[PeerId(name)] = sign_vote(
                key, run.run_id, PeerId(name), VoteKind.FINALIZE, block.height,
                View(final.certificate.view), block_digest(block),
            )  # fmt: skip
        certificate = make_certificate(votes, genesis_validators(run))
        return [*records[:-1], encode(FinalizedBlock(block, certificate))]

    rewrite(path, forked)
    verdict = verify(copied)
    assert reports(verdict, "both certified", str(path))
    assert "fork" in {problem.code for problem in verdict.problems}
    assert len(verdict.convicted) >= 2
    assert set(verdict.convicted) <= {"peer-b", "peer-c", "peer-d"}


def test_an_empty_directory_fails(tmp_path: Path) -> None:
    assert not verify(tmp_path).ok
    assert not Verdict({}).ok, "a verdict without checks proves nothing"


def test_a_run_without_logs_is_not_verified(copied: Path) -> None:
    for path in copied.glob("peers/*/blocks.log"):
        path.unlink()
    assert reports(verify(copied), "no log holds a finalized block")


def test_payloads_that_were_not_accepted_are_hashed_too(copied: Path) -> None:
    odd = peer(copied) / "payloads" / "1" / ("0" * 64)
    odd.write_bytes(b"something")
    assert reports(verify(copied), "does not match its name", str(odd))
    odd.rename(odd.with_name(payload_root(b"something").hex()))
    assert verify(copied).ok


@pytest.mark.parametrize(
    ("attack", "convicted", "outcomes", "proofs"),
    [
        ("equivocator", {"peer-d"}, {"equivocated", "absent", "unopened"}, {"transferable"}),
        ("double_voter", {"peer-d"}, {"absent", "unopened"}, set()),
        ("bad_opener", set(), {"malformed", "late"}, {"transferable"}),
        ("withholder", set(), {"unopened"}, set()),
        ("silent_validator", set(), set(), set()),
    ],
)
def test_a_run_with_an_attacker_verifies_and_shows_the_attack(
    attacked: Callable[[str], Path],
    attack: str,
    convicted: set[str],
    outcomes: set[str],
    proofs: set[str],
) -> None:
    verdict = verify(attacked(attack))
    assert verdict.problems == ()
    assert set(verdict.convicted) == convicted
    rejected = [r for round_ in verdict.rounds for r in round_.results if r.outcome != "accepted"]
    assert {r.peer for r in rejected} <= {"peer-d"}
    assert {r.outcome for r in rejected} <= outcomes
    found = {r.proof for r in rejected} - {""}
    # A late second statement convicts its author in the next round, which then excludes it.
    assert found == proofs or (convicted and not found)
    assert verdict.checked["rounds aggregated again"] == verdict.checked["signed roots"] > 0


@pytest.mark.parametrize("name", ["round-4", "round-99", "model"])
def test_a_checkpoint_beyond_the_last_round_is_found(copied: Path, name: str) -> None:
    """Users take the newest checkpoint as the result."""
    folder = peer(copied) / "checkpoints"
    forged = folder / f"{name}.safetensors"
    moved(AgreedState.load(folder / "round-3.safetensors")).save(forged)
    verdict = verify(copied)
    assert [p.where for p in verdict.problems] == [str(forged)]
    assert reports(verdict, "no quorum signed")


def test_a_checkpoint_without_a_signed_root_must_match_the_replay(
    copied: Path,
) -> None:
    """A crash leaves such a checkpoint, and so does an attacker who truncates the logs."""
    for folder in (copied / "peers").iterdir():
        rewrite(folder / "blocks.log", lambda records: records[:-1])
    verdict = verify(copied)
    assert verdict.problems == ()
    assert verdict.checked["signed roots"] == 2
    path = peer(copied) / "checkpoints" / "round-3.safetensors"
    moved(AgreedState.load(path)).save(path)
    assert reports(verify(copied), "differs from the replayed state", str(path))


@pytest.mark.parametrize(
    "place",
    ["run.toml", "demo.json", "peers/peer-b/blocks.log", "peers/peer-b/trace.jsonl",
     "peers/peer-b/checkpoints/round-9.safetensors"],
)  # fmt: skip
def test_a_pipe_in_place_of_a_file_is_reported_without_being_read(copied: Path, place: str) -> None:
    path = copied / place
    path.unlink(missing_ok=True)
    os.mkfifo(path)
    assert reports(verify(copied), "not a regular file", str(path))
    with raises(ConfigError, "special-file"):
        load_run_view(copied)


def test_special_and_oversized_payload_files_are_not_read(copied: Path) -> None:
    folder = peer(copied) / "payloads" / "0"
    os.mkfifo(folder / "pipe")
    (folder / "zeros").symlink_to("/dev/zero")
    with (folder / "sparse").open("wb") as file:
        file.truncate(2**40)
    problems = verify(copied).problems
    assert sorted(Path(p.where).name for p in problems) == ["pipe", "sparse", "zeros"]


def test_a_checkpoint_that_differs_from_the_signed_root_is_located(copied: Path) -> None:
    path = peer(copied) / "checkpoints" / "round-3.safetensors"
    moved(AgreedState.load(path)).save(path)
    assert reports(verify(copied), "does not have the root that a quorum signed", str(path))
