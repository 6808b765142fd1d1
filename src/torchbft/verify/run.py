"""The offline verifier: checks a stored run against its run file without trusting any peer.

It checks, in order:

1. The run file's signatures. Its digest is the run id, which everything else must name.
2. Every byte of every log, by the hash chain, and every vote and statement, by its signature.
3. Every block, by its certificate of n − f votes from the validators of its height and by its link
   to the previous block. All logs must agree. Blocks come from ``blocks.log`` with the embedded
   PBFT ledger, and from ``chain.log`` with CometBFT.
4. The rounds, by replaying the blocks through the nodes' own state transition function: accepted
   sets, outcomes, evidence and application hashes.
5. Every payload, by its root. A member must have each accepted payload that it attested to hold.
6. Every model, by repeating the aggregation from the start state. Each root must be the one that n
   − f validators signed. Each checkpoint must be one of these states, or the result of a last round
   that still waits for its root.
7. In a run that continues another, that it starts from a model whose root that run's quorum signed.

A member that was offline in a round has none of its payloads. Such a round is listed as not
replayed, and the replay continues from a checkpoint with a signed root. The same applies to pruned
rounds, if the run's disk budget explains their absence.

It cannot show:

- That a log was not truncated at a record boundary, unless another log is longer.
- That the root of a round that was not replayed follows from its payloads. Only the n − f
  signatures vouch for it. Deleting the entire directories of all holders puts a round into this
  category, but hides nothing more.
- That a member's data or computation was honest. In a run with audits it checks their draws and
  verdicts, but repeats no training; see ``docs/protocol/threat-model.md``.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import Round
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.standing import standings
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.protocols.round.roles.machine import MAX_VOID_STREAK
from torchbft.runfile.weaknesses import known_weaknesses
from torchbft.storage.checkpoints import checkpoint_name
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.verify.chain import MergedChain, PbftChain, load_chain
from torchbft.verify.feature_log import VERIFIER_PARTS
from torchbft.verify.findings import (
    CheckedModel,
    Findings,
    LedgerFault,
    MemberResult,
    Problem,
    Verdict,
    VerifiedRound,
)
from torchbft.verify.logs import check_payloads, check_statements, check_votes
from torchbft.verify.replay import LedgerReplay, ModelReplay
from torchbft.verify.run_directory import check_files, member_directories, unstarted_error

__all__ = [
    "CheckedModel",
    "LedgerFault",
    "MemberResult",
    "Problem",
    "Verdict",
    "VerifiedRound",
    "verify",
]


def verify(run_dir: Path) -> Verdict:
    """Verify a stored run offline, trusting nothing but the signatures in its run file.

    Checks every signature, block and payload, then aggregates each stored round again and
    compares the result with the root that a quorum signed. It needs no keys, network, dataset or
    CometBFT. One member's directory is enough; with more, their logs are also compared for forks.

    Anyone can fabricate a consistent run, so compare ``Verdict.run_id`` with the id that you got
    from its members.

    Args:
        run_dir: The directory with ``run.toml`` and ``peers/``. It is only read, may come from an
            untrusted source, and may belong to a run in progress. If a member has since joined
            another run, its archive of this one is read.

    Returns:
        A ``Verdict``, whose ``ok`` is true if at least one block was verified and nothing was
        wrong. Damaged, forged and missing files are reported in ``problems`` instead of raising.
        ``model`` is the newest checkpoint that passed, or None if the directory has none.

    Example:
        >>> verdict = verify(Path("runs/demo"))  # doctest: +SKIP
        >>> verdict.ok, verdict.checked["signed roots"]  # doctest: +SKIP
        (True, 30)

        A directory without a run fails verification:

        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as empty:
        ...     verdict = verify(Path(empty))
        >>> verdict.ok, Path(verdict.problems[0].where).name
        (False, 'run.toml')
    """
    return _verify(run_dir, with_models=True)


def verify_ledger(run_dir: Path) -> Verdict:
    """Like ``verify``, but read no payloads or checkpoints, and so check no model."""
    return _verify(run_dir, with_models=False)


def _checked_chain(run: RunSpec, folders: list[Path], findings: Findings) -> MergedChain:
    """Load the members' blocks, and convict whoever voted against one of them."""
    chain = load_chain(run, folders, findings)
    if isinstance(chain, PbftChain):
        logs = (folder / "votes.log" for folder in folders)
        chain.convict([tc for log in logs for tc in check_votes(log, run, chain.sets, findings)])
    return chain


def _check_final_model(replay: LedgerReplay, models: ModelReplay, run_dir: Path) -> None:
    """Report a finished run whose model is neither stored nor follows from the stored updates."""
    last = max((number for number, ended in replay.rounds.items() if ended.root), default=None)
    if last is not None and models.state is None:
        what = (
            f"no valid checkpoint has the final model, of round {last}, and the stored updates do"
            " not rebuild it; copy a member's checkpoints, or check only the ledger with"
            " torchbft verify --ledger-only"
        )
        models.findings.problem(str(run_dir / "peers"), what, code="no-final-model")


def _verify(run_dir: Path, *, with_models: bool) -> Verdict:
    findings = Findings()

    def report(error: ConfigError | PreconditionError) -> None:
        what = f"{error.what}; {error.hint}" if error.code == "run-mismatch" else error.what
        findings.problem(error.where or str(run_dir / "run.toml"), what)

    try:
        check_files(run_dir)
        run = load_run(run_dir / "run.toml")
        run.check_signed()
        pipeline = UpdatePipeline.from_run(run)
        create_application(run)  # raises if no run can start from this file
        if unstarted := unstarted_error(run_dir, run):
            what = f"{unstarted.what}; {unstarted.hint}"
            return Verdict({}, (Problem(unstarted.where, what, unstarted.code),))
        folders = member_directories(run_dir, run.run_id, report)
    except (ConfigError, PreconditionError) as error:
        report(error)
        return Verdict({}, tuple(findings.problems))
    findings.count("run file signatures", len(run.countersigned_by()))
    holders = folders if with_models else []
    # List the checkpoints before reading the logs, because a running node adds to both.
    saved = {path for folder in holders for path in folder.glob("checkpoints/*.safetensors")}
    chain = _checked_chain(run, folders, findings)
    progress = ""
    if not chain.places:
        progress = "".join(x.describe_no_blocks(run, folders) for x in VERIFIER_PARTS.parts(run))
        findings.problem(str(run_dir / "peers"), progress or "no log holds a finalized block")
    payloads: dict[bytes, Path] = {}
    for folder in holders:
        payloads |= check_payloads(folder / "payloads", findings, run.transport.max_payload_bytes)
    models = ModelReplay(run, pipeline, payloads, holders, findings, unchecked=saved)
    if with_models and not progress:
        models.load_start([path for folder in folders for path in _start_states(folder)])
    replay = LedgerReplay(run, models, findings)
    replay.replay(chain)
    for folder in folders:
        check_statements(folder / "statements.log", run, replay.voting_keys, findings)
        for log in replay.features:
            log.layout = models.state.layout if models.state else models.layout
            log.check_directory(folder, replay.application.state)
    unbanned = [
        LedgerFault(name, str(Fault.DOUBLE_VOTE), None, True, "signed a conflicting block")
        for name in sorted(chain.convicted - replay.convicted)
    ]
    off_ledger = [x for log in replay.features for x in log.compare_directories(run, folders)]
    state = replay.application.state
    is_finished = state.phase == RoundPhase.FINISHED
    if with_models and is_finished:
        _check_final_model(replay, models, run_dir)
    summaries: dict[str, Any] = {
        key: summary for log in replay.features for key, summary in log.summaries(state).items()
    }
    if run.parent and with_models:
        from torchbft.verify.parent import check_parent  # other runs need not load the trainer

        summaries["parent"] = check_parent(run, run_dir, findings)
    return Verdict(
        checked=dict(findings.checked),
        problems=tuple(findings.problems),
        rounds=tuple(replay.rounds[number] for number in sorted(replay.rounds)),
        convicted=tuple(sorted(replay.convicted | chain.convicted)),
        head=chain.head(),
        not_replayed=tuple(findings.not_replayed),
        run_id=run.run_id.hex(),
        pruned=tuple(findings.pruned),
        model=models.model,
        faults=(
            *replay.faults,
            *(fault for log in replay.features for fault in log.faults(state)),
            *unbanned,
            *off_ledger,
        ),
        finished=is_finished,
        halted=not is_finished and state.void_streak >= MAX_VOID_STREAK,
        audits=summaries.get("audits"),
        accounts=summaries.get("accounts"),
        settlements=summaries.get("settlements", ()),
        unchecked="" if progress else "".join(log.unchecked for log in replay.features),
        rollouts=summaries.get("rollouts"),
        summaries=summaries,
        standings=standings(state),
        weaknesses=tuple(known_weaknesses(run)),
    )


def _start_states(folder: Path) -> list[Path]:
    """Return a peer's files of the state before round 0. A rollback can have saved a second one."""
    paths = (folder / START_FILE, folder / "checkpoints" / checkpoint_name(Round(0)))
    return [path for path in paths if path.exists()]
