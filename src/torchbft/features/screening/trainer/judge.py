"""Answer the checks and trials of a round. ``evidence`` and ``trial`` turn losses into scores."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Generator, Sequence
from functools import cache, cached_property, partial
from itertools import chain, islice, pairwise
from pathlib import Path

from msgspec import UNSET
from torch import Tensor

from torchbft.features.scoring.ledger import MAX_SCORE, encode_scores
from torchbft.features.scoring.trainer.self_test import TRIES, Inability
from torchbft.features.screening.jobs import ScreenRequest
from torchbft.features.screening.ledger.attempts import Attempt, ScreeningQuestion
from torchbft.features.screening.ledger.rows import CheckScores
from torchbft.features.screening.trainer import trial
from torchbft.features.screening.trainer.approximation import approximate
from torchbft.features.screening.trainer.evidence import ALARM_BATCHES, MAX_FLOOR, JudgeMemory
from torchbft.features.screening.trainer.fit import FitWatch
from torchbft.features.screening.trainer.meter import (
    Approximation,
    CandidateMeter,
    MeasuredRound,
    Model,
)
from torchbft.features.screening.trainer.slopes import UpdateMatrix
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import StorageError
from torchbft.primitives.screening import Screening
from torchbft.pytorch.links.jobs import JobSteps, isolated, run_to_end
from torchbft.pytorch.sharding.state_shard import momentum_of
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

_Scores = Generator[None, None, tuple[int, ...] | None]
_Sample = tuple[float, ...]
"""One batch's loss at the old model and at the candidate, and then each update's slope."""
_STEEPEST = 1e30
"""Replaces a slope that is not finite."""


class UpdateJudge(CandidateMeter):
    """Scores a round's candidates. With several ranks, its methods are collective."""

    _fatal: tuple[int, tuple[str, ...]] | None = None
    """The round and the left-out authors of a candidate that has disabled the device."""

    @cached_property
    def memory(self) -> JudgeMemory:
        """What this judge knows from earlier rounds."""
        return JudgeMemory(excuses_dilution=self._settings.excuse_dilution is True)

    @cached_property
    def fit_watch(self) -> FitWatch:
        """How well the agreed model fits this member's data."""
        return FitWatch()

    @property
    def _settings(self) -> Screening:
        assert self._run.screening is not UNSET, "the run has screening"
        return self._run.screening

    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's ``ScreenRequest``. Its steps run within ``lending``."""
        request = ScreenRequest.decode(data)
        ranks = self._ranks
        try:
            states = ranks.lead(partial(self._open_states, request)) or (None, None)
        except StorageError:  # the screening has closed, and the node has moved the candidate
            return b""
        base, candidate = map(self._share_state, states)
        with ranks.together():
            candidates = self._open_updates(request, base)
        measured = self._measured(candidates, base, candidate)
        scores = yield from self._answer(measured, request.question)
        return encode_scores(scores or ())

    def judge(
        self, candidates: RoundCandidates, candidate: AgreedState, question: ScreeningQuestion
    ) -> tuple[int, ...] | None:
        """Answer at once, in a single process. None abstains."""
        with isolated(), self.lending():
            measured = self._measured(candidates, candidates.base, candidate)
            return run_to_end(self._answer(measured, question))

    # --- Opening a round --------------------------------------------------------------------------

    @standard_tensor_defaults()
    def _open_states(self, request: ScreenRequest) -> tuple[AgreedState, AgreedState]:
        load = partial(AgreedState.load, initial_values=self._initial_values, trusted=True)
        return load(request.base), load(request.candidate)

    @standard_tensor_defaults()
    def _open_updates(self, request: ScreenRequest, base: AgreedState) -> RoundCandidates | None:
        """A payload's file is named by its hash, so any rank that finds it has the right one."""
        open_payload = partial(self._codec.open, layout=base.layout, validated=True)
        try:
            updates = {author: open_payload(Path(file)) for author, file in request.updates}
        except StorageError:
            if self._ranks.is_first:
                raise
            return None
        pipeline = UpdatePipeline.from_run(self._run)
        scratch = Path(request.scratch)
        return RoundCandidates(pipeline, base, updates, request.f, request.ledger, scratch)

    @standard_tensor_defaults()
    def _share_state(self, state: AgreedState | None) -> AgreedState:
        if self._ranks.size > 1 and self._member is not None:
            return self._member.node.share_state(state)
        assert state is not None, "this is rank 0"
        return state

    def _measured(
        self, candidates: RoundCandidates | None, base: AgreedState, candidate: AgreedState
    ) -> MeasuredRound:
        ranks = self._ranks
        with ranks.together():
            matrix = UpdateMatrix(candidates) if candidates else None
            live = base.layout.find(self._model)
        names = {name for name, tensor in live.items() if tensor.requires_grad}
        names.update(base.layout.slices, candidate.layout.slices, matrix.moving if matrix else ())
        layout = base.layout.select(set(ranks.broadcast([*names])))
        authors, f = ranks.broadcast(
            ([*candidates.updates], candidates.f) if candidates else ([], 0)
        )

        def build(left_out: tuple[str, ...]) -> AgreedState:
            state = ranks.lead(lambda: candidates.step(left_out)[0] if candidates else None)
            return self._share_state(state)

        def approximated(left_out: tuple[str, ...]) -> Approximation | None:
            device = local_values(max(live.values(), key=Tensor.numel)).device
            if all(ranks.gather(candidates is not None and momentum_of(base) is not None)):
                assert candidates is not None, "every rank has them"
                with ranks.together():
                    model = approximate(candidates, left_out, device)
                is_finite = all(ranks.gather(model is not None))
                return Approximation(model, is_everywhere=True) if is_finite else None
            model = ranks.lead(
                lambda: approximate(candidates, left_out, device) if candidates else None
            )
            return Approximation(model) if ranks.broadcast(model is not None) else None

        return MeasuredRound(
            tuple(authors), f, base, candidate, layout, matrix, build, approximated
        )

    # --- Scores -----------------------------------------------------------------------------------

    def _answer(self, measured: MeasuredRound, question: ScreeningQuestion) -> _Scores:
        """Return the scores, or None to abstain. This changes the global generators."""
        candidate = question.round, question.attempt.left_out
        if self._fatal != candidate:
            try:
                return (yield from self._measure(measured, question))
            except Exception:
                was_loaded = all(self._ranks.gather(self._loaded is measured.candidate))
                can_object = was_loaded and self._run.format.checks_candidates
                if not (can_object and self.faults.record_if_tripped()):
                    raise
        # Nothing more can be measured, so this judge asks for a trial, and rejects all its models.
        self._fatal = candidate
        self.inability = Inability("device")
        return (MAX_SCORE,) * question.attempt.row_length(len(measured.authors))

    def _measure(self, measured: MeasuredRound, question: ScreeningQuestion) -> _Scores:
        self.memory.begin(question.round)
        self.fit_watch.begin(question.round)
        if not self._run.format.checks_candidates:
            scores = yield from self._harm_scores(measured, question)
        elif question.attempt.is_trial:
            scores = yield from self._trial_scores(measured, question)
        else:
            scores = yield from self._check_scores(measured, question)
        if scores is None:
            self._note_useless_loss()
        return scores

    def _check_scores(self, measured: MeasuredRound, question: ScreeningQuestion) -> _Scores:
        """An alarm must hold for the mean of more batches, since one is noisy."""
        samples: list[_Sample] = []
        scores = None
        for number in range(ALARM_BATCHES):
            seed = sha256("screen/check", question.seed, bytes([number]))
            if (sample := (yield from self._sample(measured, question, seed))) is None:
                break
            if not samples and self._member is not None:
                self._member.node.link.report_judged_loss(question.round, sample[0])
            if _is_flat(sample):  # no harm, and nothing to learn about what is usual
                if scores is None and self._is_constant(measured, question):
                    return None
                return scores or CheckScores(False, [0] * len(measured.authors)).to_row()
            samples.append(sample)
            before, after, *slopes = map(statistics.fmean, zip(*samples, strict=True))
            kept = {
                name: slope
                for name, slope in zip(measured.authors, slopes, strict=True)
                if name not in question.attempt.left_out
            }
            is_alarm, suspicions = self.memory.check(before, after, kept, measured.f)
            if is_alarm and self._turn_to_current_data():
                return (yield from self._check_scores(measured, question))
            ranks = [suspicions.get(name, 0) for name in measured.authors]
            scores = CheckScores(is_alarm, ranks).to_row()
            if not is_alarm:
                break
            yield
        return scores

    def _turn_to_current_data(self) -> bool:
        """Forget earlier rounds' batches if the loss has risen, and return whether there were any.

        Training may have moved on to other data. So no alarm and no trial rests on such a rise.
        """
        return self.memory.has_seen_rise and self._source.forget_earlier()

    def _sample(
        self, measured: MeasuredRound, question: ScreeningQuestion, seed: bytes
    ) -> Generator[None, None, _Sample | None]:
        """Skip batches with nothing to learn from, such as those without events for a Cox loss.

        Both models must show that. A loss of 0 at the old model alone must not hide harm. If
        all batches are such, return one.
        """
        flat = None
        for _ in range(TRIES):
            sample = yield from self._sample_once(measured, question, seed)
            if sample is None:
                break
            if not _is_flat(sample):
                return sample
            flat = sample
            seed = sha256("screen/again", seed)
        return flat

    def _is_constant(self, measured: MeasuredRound, question: ScreeningQuestion) -> bool:
        """Return whether even a blank model has the old one's loss.

        Otherwise equal losses show that a round did no harm, as with a hinge at 0 or in bfloat16.
        """
        seed = sha256("screen/constant", question.seed)
        batches = self._source.draw(self._settings.batches, seed)
        old = self._losses(measured, measured.base, batches)
        pairs = zip(old, self._blank_losses(measured, batches), strict=True)
        return all(own == blank for own, blank in pairs if math.isfinite(own))

    def _sample_once(
        self, measured: MeasuredRound, question: ScreeningQuestion, seed: bytes
    ) -> Generator[None, None, _Sample | None]:
        self._load(measured, measured.base)
        with self._sharing_state():
            batches, losses = self._draw_usable(1, seed, question.trained)
            if not batches:
                return None
            (batch,) = batches
            (before,) = losses
            yield
            after, slopes = yield from self._slopes(measured, measured.candidate, batch)
        if not slopes:  # the candidate has no loss, but a trial still needs an order of suspects
            _, slopes = yield from self._slopes(measured, measured.base, batch)
        if not slopes:
            return None
        if self.fit_watch.latest is None:
            fit = self.fit_watch.rate(before, lambda: self._blank_losses(measured, batches)[0])
            if self._member is not None:
                self._member.node.link.report_fit(question.round, fit)
        return before, after, *(x if abs(x) < _STEEPEST else _STEEPEST for x in slopes)

    def _trial_scores(self, measured: MeasuredRound, question: ScreeningQuestion) -> _Scores:
        attempt = question.attempt
        memory = self.memory
        suspects = memory.suspects().union(attempt.left_out)
        result = yield from self._hold_trial(measured, question, attempt, suspects)
        if result is None:
            return None
        if self._run.data.mode == "private" and result.loss < MAX_FLOOR:
            floor = yield from self._loss_floor(measured, question)
            result = result._replace(loss=max(result.loss, floor))
        limit = memory.rejected_rise(result.loss)
        scores = result.scores(limit, self._usual_gain(measured) or math.inf)
        memory.note_trial(is_rejected=scores.is_rejected)
        return scores.to_row()

    def _usual_gain(self, measured: MeasuredRound) -> float:
        """Return the gain that differences between honest members explain, or 0 in round 0."""
        weight = self._run.outer.learning_rate / len(measured.authors)
        return trial.CLEAR_HARM * weight * self.memory.usual_spread

    def _loss_floor(
        self, measured: MeasuredRound, question: ScreeningQuestion
    ) -> Generator[None, None, float]:
        """Return the floor under the loss that regrets are shares of. It is measured once.

        Without it, a judge whose own loss is near 0 would find any change disastrous, and outvote
        those that still learn. The judge's first loss would not do, since after a restart or in a
        continued run that is near 0 too.
        """
        if self.memory.loss_floor is None:
            yield
            seed = sha256("screen/floor", question.seed)
            batches = self._source.draw(self._scaled(self._settings.batches), seed)
            self.memory.note_blank_losses(self._blank_losses(measured, batches))
        return self.memory.loss_floor or 0.0

    def _harm_scores(self, measured: MeasuredRound, question: ScreeningQuestion) -> _Scores:
        from torchbft.features.screening.trainer import (
            earlier,  # it loads the ledger's rules
        )

        check = yield from self._check_scores(measured, question)
        if check is None:
            return None
        attempt = earlier.trial_after(check, measured.authors, question.limit)
        result = yield from self._hold_trial(measured, question, attempt, {*measured.authors})
        return None if result is None else earlier.harm_scores(result, attempt, measured.authors)

    def _hold_trial(
        self,
        measured: MeasuredRound,
        question: ScreeningQuestion,
        attempt: Attempt,
        suspects: set[str],
    ) -> Generator[None, None, trial.TrialResult | None]:
        """Each pass has its own batches and random numbers, which are the same for all models."""
        self._turn_to_current_data()
        draw = cache(partial(self._source.draw, trained=question.trained))
        passes = trial.passes_of(self._scaled(self._settings.batches), is_final=attempt.is_final)
        counts = [each.batches for each in passes]
        kept = len(measured.authors) - len(attempt.left_out)
        is_routine = attempt.is_final and not (attempt.left_out or attempt.was_rejected)
        excused_share = 1 / kept if self._settings.excuse_dilution is True else 0.0

        def losses_of(build: Callable[[], Model | None]) -> trial.Losses:
            model = cache(build)
            found: dict[int, Sequence[float]] = {0: ()}

            def losses(count: int) -> Generator[None, None, list[float]]:
                ends = pairwise([0, *counts[: counts.index(count) + 1]])
                if missing := [(done, end) for done, end in ends if end not in found]:
                    yield
                    drawn = [draw(end - done, _pass_seed(question, end)) for done, end in missing]
                    new = iter(self._losses(measured, model(), [*chain(*drawn)]))
                    for (done, end), batches in zip(missing, drawn, strict=True):
                        found[end] = [*found[done], *islice(new, len(batches))]
                return [*found[count]]

            return losses

        def alternative(names: tuple[str, ...]) -> trial.Alternative:
            return trial.Alternative(
                losses_of(partial(measured.approximate, names)),
                losses_of(partial(measured.build, names)),
                is_suspected=suspects.issuperset(names),
                dilution=excused_share * len(set(names).difference(attempt.left_out)),
            )

        result = yield from trial.hold_trial(
            losses_of(lambda: measured.base),
            losses_of(lambda: measured.candidate),
            losses_of(partial(measured.approximate, attempt.left_out)),
            map(alternative, attempt.alternatives),
            passes,
            margin=self._settings.margin,
            is_final=attempt.is_final,
            usual_gain=self._usual_gain(measured) if is_routine else 0.0,
            negligible_at=self.memory.negligible_harm,
        )
        is_flat = result is not None and not any(x.mean for x in (result.rise, *result.gains))
        return None if is_flat and self._is_constant(measured, question) else result


def _is_flat(sample: _Sample) -> bool:
    before, after, *slopes = sample
    return after == before and not any(slopes)


def _pass_seed(question: ScreeningQuestion, batches: int) -> bytes:
    return sha256("screen/pass", question.seed, batches.to_bytes(4, "big"))
