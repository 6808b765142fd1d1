"""The roots that a stored ledger has signed, and the models that have them.

This checks the run file's signatures and the chain of blocks. It repeats an aggregation only for a
model that no checkpoint holds. ``verify`` does the full replay.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.errors import ConfigError, StorageError, TorchbftError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.ids import Round
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.events import RootSigned, RoundDecided
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.rules import aggregated_updates
from torchbft.protocols.round.ledger.state import Jury, PayloadRef, RoundPhase, RoundState
from torchbft.storage.checkpoints import REPLAY_DIRECTORY, checkpoint_name
from torchbft.storage.payloads import stored_files
from torchbft.tensors.advance import step_stream
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.verify.chain import apply_block, load_chain
from torchbft.verify.feature_log import VERIFIER_PARTS, FeatureLog
from torchbft.verify.findings import Findings
from torchbft.verify.replay import ModelReplay, fields_after
from torchbft.verify.run_directory import (
    earlier_run_directory,
    member_directories,
    member_name,
    unstarted_error,
)


@dataclass(frozen=True)
class SignedRound:
    """A round whose root a quorum signed, with what it takes to aggregate it again."""

    root: bytes
    decided: RoundState
    updates: Sequence[PayloadRef]
    jury: Jury


class SignedLedger:
    """The valid prefix of a run's ledger, read from all members' logs in a directory.

    Args:
        run: The run.
        run_dir: The directory with ``peers/``.
        name: Use only this member's checkpoints.

    Attributes:
        run: As given.
        folders: The directories of all members.
        holders: The directories whose checkpoints are used.
        rounds: The signed rounds by number, in order. There is at least one.
        state: The ledger's state after its last block.
        skipped: Why checkpoints that were tried were not used.

    Raises:
        ConfigError: There is no such member, or no round has been signed yet.
        StorageError: The logs are damaged.
    """

    def __init__(self, run: RunSpec, run_dir: Path, name: str = "") -> None:
        run.check_signed()
        if error := unstarted_error(run_dir, run):
            raise error
        self.run = run
        self.folders = member_directories(run_dir, run.run_id)
        self.holders = [x for x in self.folders if name in ("", member_name(x))]
        if name and not self.holders:
            raise ConfigError(
                f"has no member named {name!r}",
                where=str(run_dir / "peers"),
                hint=f"--name is one of: {', '.join(map(member_name, self.folders))}",
                code="unknown-member",
            )
        self.rounds: dict[int, SignedRound] = {}
        self.skipped: list[str] = []
        self._logs: list[FeatureLog] = [create(Findings()) for create in VERIFIER_PARTS.parts(run)]
        is_intact, height = self._read()
        if self.rounds:
            return
        if not is_intact:
            raise StorageError(
                f"the ledger is missing or damaged at block {height}, before any signed root",
                where=str(run_dir / "peers"),
                hint="run torchbft verify for details, or copy another member's directory into"
                " peers/",
                code="ledger-damaged",
            )
        hint = f"check the run's progress with torchbft status {shell_path(run_dir)}"
        if run.parent and (earlier := earlier_run_directory(run_dir, run.parent.run_id)).is_dir():
            hint += f"; the model that it starts from is in {shell_path(earlier)}"
        raise ConfigError(
            "no round has been completed and signed yet, so there is no agreed model",
            where=str(run_dir),
            hint=hint,
            code="no-signed-round",
        )

    @property
    def is_finished(self) -> bool:
        """Whether the blocks reach the end of the run."""
        return self.state.phase == RoundPhase.FINISHED

    def model_warnings(self, number: int) -> list[str]:
        """Return the features' warnings about the model after a round."""
        return [text for log in self._logs for text in log.model_warnings(number, self.state)]

    def _read(self) -> tuple[bool, int]:
        """Apply the blocks. Return whether all were valid, and the first height not applied."""
        findings = Findings()
        chain = load_chain(self.run, self.folders, findings)
        application = create_application(self.run)
        chain.begin(application)
        unsigned: dict[int, RoundState | None] = {}
        height = 1
        while height in chain.places and not chain.block_error(height):
            for event in apply_block(chain, application, height).events:
                for log in self._logs:
                    log.on_event(event, application.state, f"block {height}")
                if isinstance(event, RoundDecided):
                    unsigned[event.round] = application.state.round_of(event.round)
                elif isinstance(event, RootSigned) and (decided := unsigned.pop(event.round, None)):
                    updates = aggregated_updates(application.state, decided) or ()
                    jury = jury_of(application.state, decided)
                    self.rounds[event.round] = SignedRound(event.root, decided, updates, jury)
            height += 1
        self.state = application.state
        return not findings.problems and height > len(chain.places), height

    def stored_after(self, number: int) -> Iterator[tuple[Path, AgreedState]]:
        """Yield the checkpoints that have a signed round's root, each with its holder."""
        for folder in self.holders:
            path = folder / "checkpoints" / checkpoint_name(Round(number + 1))
            if not path.exists():
                continue
            try:
                state = AgreedState.load(path, copy=False)
            except TorchbftError as error:
                self.skipped.append(str(error))
                continue
            if state.root() == self.rounds[number].root:
                yield folder, state
            else:
                self.skipped.append(f"{path}: does not have the root that a quorum signed")

    def stored_rounds(self) -> list[int]:
        """Return the signed rounds that have a checkpoint file, which may be damaged."""
        names = {path.name for x in self.holders for path in x.glob("checkpoints/*.safetensors")}
        return [number for number in self.rounds if checkpoint_name(Round(number + 1)) in names]

    def model_after(self, number: int) -> tuple[Path, AgreedState]:
        """Return the model after a round, from a checkpoint or from stored updates, and a holder.

        Raises:
            ConfigError: No root was signed for that round.
            StorageError: The files do not suffice.
        """
        if number not in self.rounds:
            last = max(self.rounds)
            why = "was void" if number < last else "has no signed root"
            hint = f"choose a round that counted, from {min(self.rounds)} to {last}"
            raise ConfigError(f"round {number} {why}", hint=hint, code="no-such-round")
        if found := next(self.stored_after(number), None) or self.replay_to(number):
            return found
        kept = ", ".join(map(str, self.stored_rounds()[-20:])) or "none"
        file = self.holders[0] / "checkpoints" / checkpoint_name(Round(number + 1))
        damage = f" ({self.skipped[0]})" if self.skipped else ""
        raise StorageError(
            f"the model after round {number} was not kept, nor all updates that lead to it{damage}",
            hint=f"choose a kept round ({kept}). Other members usually keep the same ones; if"
            f" torchbft keep lists round {number} at one of them, copy its {file.name} to"
            f" {file.parent}. A run created with --archive can go back to any round",
            code="round-not-kept",
        )

    def replay_to(self, number: int) -> tuple[Path, AgreedState] | None:
        """Aggregate the rounds since the nearest earlier checkpoint again."""
        payloads = {
            root: store / str(stored_in) / root.hex()
            for folder in self.folders
            for store in (folder / "payloads", folder / REPLAY_DIRECTORY)
            for stored_in, root, _ in stored_files(store)
        }
        pending: list[SignedRound] = []
        bases = self._start_states()
        for earlier in (x for x in reversed(self.rounds) if x <= number):
            if pending and (found := next(self.stored_after(earlier), None)):
                bases = iter([found])
                break
            pending.append(self.rounds[earlier])
        for one in pending:
            has_updates = all(item.payload_root in payloads for item in one.updates)
            if not (has_updates or self._recorded_aggregates(one)):
                return None
        pipeline = UpdatePipeline.from_run(self.run)
        for folder, base in bases:
            models = ModelReplay(self.run, pipeline, payloads, (), Findings(), base)
            if all(self._repeat(models, one) for one in reversed(pending)):
                assert models.state is not None, "the last round has its signed root"
                return folder, models.state
        return None

    def _recorded_aggregates(self, signed: SignedRound) -> list[Path]:
        """Return the files that a run with light members has recorded in place of the updates."""
        if not self.run.aggregation.aggregate_bits:
            return []
        return [
            folder / REPLAY_DIRECTORY / str(number) / root.hex()
            for folder in self.folders
            for number, root, _ in stored_files(
                folder / REPLAY_DIRECTORY, str(signed.decided.number)
            )
        ]

    def _repeat(self, models: ModelReplay, signed: SignedRound) -> bool:
        """Advance ``models`` by one round, and return whether that gave its signed root."""
        before, pipeline = models.state, models.pipeline
        for path in self._recorded_aggregates(signed):
            assert before is not None, "the previous round has its signed root"
            assert pipeline.rounding is not None, "the run has light members"
            with suppress(TorchbftError, OSError):
                aggregate = pipeline.rounding.decode(map_file(path), before)
                ledger = fields_after(self.run, before, signed.decided)
                after = step_stream(before, aggregate, pipeline.outer, ledger).collect()
                if after.root() == signed.root:
                    models.state = after
                    return True
        return models.replay_round(signed.decided, signed.updates, signed.root) is not None

    def _start_states(self) -> Iterator[tuple[Path, AgreedState]]:
        for folder in self.holders:
            try:
                yield folder, AgreedState.load(folder / START_FILE, copy=False)
            except TorchbftError as error:
                self.skipped.append(str(error))
