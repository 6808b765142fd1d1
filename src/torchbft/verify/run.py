"""The offline verifier: proves a run's log from the run file alone, trusting no peer.

1. The run file's signatures; its digest is the run that everything else must name.
2. Every byte of every log (records are chained), every vote and statement by its signature.
3. Every block by its certificate of n − f votes of its height's validators (the run file's, and
   what the blocks changed), the chain of digests, and that all logs agree: of the embedded ledger
   (``blocks.log``), or as CometBFT ordered them (``chain.log``, from which the engine is not
   needed: ``cometbft.py``).
4. The rounds, read again from the blocks by the same pure reader: accepted sets, outcomes,
   evidence, application hashes.
5. Every payload by its root, and every model: aggregated again from the start state, each root
   must be the one that n − f validators signed, and each saved state one of these, or what comes
   out of a last round that waits for its root. A member must have each accepted payload that it
   signed to hold. Who was away in a round has none of it: such rounds are listed as not replayed,
   and what comes after them goes on from a saved state with a signed root. The same holds for
   rounds that were pruned, if the run's disk budget explains their absence (``pruning.py``).

What it cannot show: that a log that ends cleanly was not cut off at its end, if no other log is
longer; that the root of a round that was not replayed follows from its payloads, for which only the
n − f that signed it stand (who removes the *whole* folders of all its holders makes a round such a
one, and hides no more than that); and that somebody's data or computation was honest
(docs/guarantees.md).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.node.model_store import START
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.ids import Round
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.protocols.pbft.messages import TimeoutCertificate
from torchbft.protocols.peer import create_application
from torchbft.storage.checkpoints import checkpoint_name
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.verify.cometbft import CometChain, head_of
from torchbft.verify.findings import Findings, MemberResult, Problem, Verdict, VerifiedRound
from torchbft.verify.logs import check_payloads, check_statements, check_votes, log_records
from torchbft.verify.replay import LedgerReplay, MergedChain, ModelReplay, PbftChain
from torchbft.verify.run_directory import check_files
from torchbft.verify.validator_sets import ValidatorSets

__all__ = ["MemberResult", "Problem", "Verdict", "VerifiedRound", "verify"]


def verify(run_dir: Path) -> Verdict:
    """Check everything under a run folder. Never raises for what it finds there."""
    findings = Findings()
    try:
        check_files(run_dir)
        run = load_run(run_dir / "run.toml")
        run.check_signed()
        recipe = UpdatePipeline.from_run(run)
        create_application(run)  # raises where no run can start from this file
    except (ConfigError, PreconditionError) as error:
        findings.problem(error.where or str(run_dir / "run.toml"), error.what)
        return _verdict(findings, None, set())
    findings.count("run file signatures", len(run.countersigned_by()))
    replay, head = _checked(run_dir, run, recipe, findings)
    return _verdict(findings, replay, replay.convicted, head)


def _checked(
    run_dir: Path, run: RunSpec, recipe: UpdatePipeline, findings: Findings
) -> tuple[LedgerReplay, str]:
    """What was read again, and the last block of CometBFT's chain."""
    folders = [path for path in sorted((run_dir / "peers").glob("*/")) if path.is_dir()]
    saved = {path for folder in folders for path in folder.glob("checkpoints/*.safetensors")}
    chain: MergedChain
    if run.ledger.kind == "cometbft":
        chain = CometChain(run, findings)
        _add_logs(chain, folders, CHAIN_LOG, findings)
    else:
        chain = _embedded(run, folders, findings)
    if not chain.places:
        findings.problem(str(run_dir / "peers"), "no log holds a finalized block")
    payloads: dict[bytes, Path] = {}
    for folder in folders:
        payloads |= check_payloads(folder / "payloads", findings, run.transport.max_payload_bytes)
    models = ModelReplay(run, recipe, payloads, folders, findings, unchecked=saved)
    models.begin([path for folder in folders for path in _starts(folder)])
    replay = LedgerReplay(run, models, findings)
    replay.through(chain)
    for folder in folders:
        check_statements(folder / "statements.log", run, replay.publics, findings)
    replay.convicted |= chain.convicted
    return replay, head_of(chain) if isinstance(chain, CometChain) else ""


def _embedded(run: RunSpec, folders: Sequence[Path], findings: Findings) -> PbftChain:
    """The embedded ledger's blocks, and the votes that its validators kept."""
    sets = ValidatorSets(run)
    chain = PbftChain(run.run_id, sets, findings)
    _add_logs(chain, folders, "blocks.log", findings)
    held: list[TimeoutCertificate] = []
    for folder in folders:
        held += check_votes(folder / "votes.log", run, sets, findings)
    chain.convict(held)
    return chain


def _add_logs(chain: MergedChain, folders: Sequence[Path], log: str, findings: Findings) -> None:
    for folder in folders:
        chain.add(list(log_records(folder / log, findings)))


def _starts(folder: Path) -> list[Path]:
    """Where a node keeps the state before round 0; the second one after it took back that round."""
    places = (folder / START, folder / "checkpoints" / checkpoint_name(Round(0)))
    return [path for path in places if path.exists()]


def _verdict(
    findings: Findings, replay: LedgerReplay | None, convicted: set[str], head: str = ""
) -> Verdict:
    rounds = tuple(replay.rounds[number] for number in sorted(replay.rounds)) if replay else ()
    return Verdict(
        dict(findings.checked),
        tuple(findings.problems),
        rounds,
        tuple(sorted(convicted)),
        head,
        tuple(findings.not_replayed),
        replay.run.run_id.hex() if replay else "",
        tuple(findings.pruned),
    )
