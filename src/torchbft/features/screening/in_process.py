"""Screen the rounds of ``LocalSwarm`` and the benchmarks, with the ledger's own tallies."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from torchbft.features.scoring.ledger import decode_scores
from torchbft.features.screening.jobs import SCREEN_JOB, ScreenRequest
from torchbft.features.screening.ledger import attempts, summary, transition
from torchbft.features.screening.ledger.attempts import ScreeningQuestion
from torchbft.features.screening.ledger.draws import Draws
from torchbft.features.screening.ledger.history import ScreeningHistory
from torchbft.features.screening.ledger.records import ModelReviewed, RoundScreened
from torchbft.features.screening.ledger.rules import settings_of
from torchbft.features.screening.ledger.schedule import budget_of, schedule_of
from torchbft.features.screening.trainer import earlier
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import temporary_space
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import encode
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.round_aggregate import Advanced

Judge = Callable[[RoundCandidates, AgreedState, ScreeningQuestion], Sequence[int] | None]
"""Returns the scores for a candidate, or None to abstain. See ``UpdateJudge.judge``."""

_Ask = Callable[[attempts.Attempt], attempts.Rows]


class InProcessScreening:
    """What the ledger does for screening, with judges that always answer.

    Attributes:
        schedule: Decides which rounds have a trial without an alarm.
        history: The exclusions.
        latest: The result of the latest round.
        secret: Stands in for the judges' secrets and the beacon.
    """

    def __init__(self, run: RunSpec) -> None:
        self._run = run
        self.schedule = schedule_of(budget_of(run))
        self.history = ScreeningHistory()
        self._draws = Draws()
        self.latest = RoundScreened(0, (), "", is_news=False)
        self.secret = bytes.fromhex(run.seed)
        self._untried: tuple[attempts.ScreenedRound, attempts.Attempt, attempts.Rows] | None = None

    @property
    def notice(self) -> str:
        """What a node would log about the latest round, if anything."""
        return summary.notice(self.latest)

    @property
    def is_untried(self) -> bool:
        """Whether the latest round has had a check, but no trial."""
        return self._untried is not None

    def is_final(self, number: int) -> bool:
        """Return whether a round is so near the end that it has a final trial."""
        return self._run.training.rounds - number <= self.schedule.final_rounds

    def step(
        self, candidates: RoundCandidates, judges: Mapping[str, Judge], *, is_last: bool = False
    ) -> tuple[AgreedState, Advanced]:
        """Screen a round, and return the result of its step. Only its authors' judges are asked."""
        number = candidates.base.inner_step // self._run.training.inner_steps
        candidates = replace(candidates, known={})
        limit = candidates.f
        if not self._run.format.checks_candidates:
            limit = min(limit, len(candidates.updates) - self._run.m_min)
        ask = partial(self._ask, candidates, judges, number, limit)
        is_due, self._draws = self.schedule.draw(
            self.history, self._draws, number, len(candidates.updates), self.secret + encode(number)
        )
        screened = attempts.ScreenedRound(
            tuple(candidates.updates),
            candidates.f,
            limit,
            is_due,
            is_final=is_last or self.is_final(number),
            number=number,
        )
        if limit <= 0:
            self.latest = RoundScreened(number, (), transition.NO_SPARE_UPDATE, is_news=False)
        elif self._run.format.checks_candidates:
            self.latest = self._check(number, screened, ask)
        else:
            rows = ask(attempts.Attempt())
            why, is_news = self._shortage(screened, rows)
            margin = settings_of(self._run).margin
            dropped = () if why else earlier.dropped_authors(screened, rows, margin)
            self.latest = RoundScreened(number, dropped, why, is_news)
        return candidates.step(self.latest.dropped)

    def review(self, candidates: RoundCandidates, judges: Mapping[str, Judge]) -> str:
        """Hold a final trial of the latest round's model, which ``is_untried``.

        Returns:
            What a node would log if that model needs a round of repair, or else nothing.
        """
        assert self._untried is not None, "the model has had no trial"
        screened, check, rows = self._untried
        self._untried = None
        screened = replace(screened, is_final=True)
        trial = attempts.next_attempt(screened, check, rows)
        assert trial is not None, "more than f judges have checked it"
        rows = self._ask(candidates, judges, screened.number, screened.limit, trial)
        last, is_harmed = attempts.review_result(screened, trial, rows)
        self._remember(screened, last)
        return summary.notice(ModelReviewed(screened.number, is_harmed, last.clear))

    def _remember(self, screened: attempts.ScreenedRound, last: attempts.Attempt) -> None:
        was_known = self.schedule.is_known(self.history, screened.number)
        self.history = self.history.after(screened.number, last, screened.f, was_known=was_known)

    def _ask(
        self,
        candidates: RoundCandidates,
        judges: Mapping[str, Judge],
        number: int,
        limit: int,
        attempt: attempts.Attempt,
    ) -> attempts.Rows:
        candidate, _ = candidates.step(attempt.left_out)
        rows = {}
        for name in filter(judges.__contains__, candidates.updates):
            seed = sha256("local/judge", self.secret, encode((number, attempt.number, name)))
            question = ScreeningQuestion(number, attempt, limit, seed)
            if scores := judges[name](candidates, candidate, question):
                rows[name] = scores
        return rows

    def _check(self, number: int, screened: attempts.ScreenedRound, ask: _Ask) -> RoundScreened:
        first = last = self.history.first_attempt(number, screened.authors, screened.limit)
        rows = ask(first)
        while following := attempts.next_attempt(screened, last, rows):
            last = following
            rows = ask(last)
        self._remember(screened, last)
        is_only_checked = not last.number and len(rows) > screened.f
        self._untried = (screened, last, rows) if is_only_checked else None
        is_rejected = attempts.is_rejected(screened, last, rows)
        dropped = tuple(name for name in screened.authors if is_rejected or name in last.left_out)
        named = self.history.named(number, first, last)
        return RoundScreened(number, dropped, *self._shortage(screened, rows), named, is_rejected)

    def _shortage(self, screened: attempts.ScreenedRound, rows: attempts.Rows) -> tuple[str, bool]:
        why = transition.TOO_FEW_JUDGES if len(rows) <= 2 * screened.f else ""
        return why, why != self.latest.why_unscreened

    @staticmethod
    @contextmanager
    def trainers(
        runners: Mapping[str, JobRunner], payloads: Mapping[str, bytes]
    ) -> Iterator[dict[str, Judge]]:
        """Yield judges that give waiting trainers a node's jobs, and run those on this thread."""
        with temporary_space(), tempfile.TemporaryDirectory(prefix="torchbft-") as name:
            directory = Path(name)
            for author, payload in payloads.items():
                (directory / f"{author}.payload").write_bytes(payload)
            # The ranks of a job take a step only together, so such a member abstains.
            single = {peer: jobs for peer, jobs in runners.items() if jobs.forward is None}
            yield {peer: partial(_run_job, jobs, directory) for peer, jobs in single.items()}


def request_in(
    directory: Path,
    candidates: RoundCandidates,
    candidate: AgreedState,
    question: ScreeningQuestion,
) -> ScreenRequest:
    """Return a job whose files are in a directory that already has each ``AUTHOR.payload``."""

    def saved(state: AgreedState) -> str:
        path = directory / state.root().hex()
        if not path.exists():
            with path.open("wb") as file:
                file.writelines(state.encode_chunks())
        return str(path)

    return ScreenRequest(
        question,
        saved(candidates.base),
        saved(candidate),
        tuple((name, str(directory / f"{name}.payload")) for name in candidates.updates),
        candidates.f,
        candidates.ledger,
        str(directory / "scratch"),
    )


def _run_job(
    jobs: JobRunner,
    directory: Path,
    candidates: RoundCandidates,
    candidate: AgreedState,
    question: ScreeningQuestion,
) -> Sequence[int]:
    results: list[bytes] = []
    jobs.reply = lambda kind, result, failure: results.append(result)
    jobs.add(SCREEN_JOB, request_in(directory, candidates, candidate, question).encode(), 0)
    jobs.run_until(lambda: False)
    return decode_scores(results[0])
