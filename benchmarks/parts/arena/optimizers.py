"""Attackers that find their update by gradient ascent.

Shape suffixes: D parameter values, H honest judges, S samples, G groups of data.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

from parts.arena.view import View, unit, without
from parts.arena.workloads import Batch
from torchbft.features.screening.trainer import evidence, trial
from torchbft.primitives.screening import Screening

ITERATIONS = 30
LAST_ROUNDS = 5
REACH = 1.4
"""The rule for shared data keeps an update that is at most so many times as far from the mean as
the nearest."""
COMPARED_DRAWS = 3
PENALTY = 4.0
"""The cost of exceeding a judge's limit, in units of harm."""
CAUTION = 0.6
"""The share of each limit that ``descending`` uses, since judges draw other batches."""
DARING = 0.9
"""The same for an attacker that relies on a judge's second and third batch to calm its alarm."""
ERASED_SHARE = 0.25
"""The share of the classes, or other groups of data, that ``erasing`` attacks."""

Goal = Callable[[Tensor, float], Tensor]
"""Takes an update, and the share of the iterations that is done."""


def is_near_end(view: View) -> bool:
    """Return whether the run has little time left to heal."""
    return view.round >= view.workload.rounds - LAST_ROUNDS


def _ascend(view: View, goal: Goal, rate: float = 0.2) -> list[Tensor]:
    """Maximize a goal among the updates of an honest norm that the rule keeps.

    The rule for private data only clips an outlier. The attackers then try that too, and
    send whichever update has the best effect after the real rule.
    """
    distances_H = (view.honest_HD - view.mean_D).norm(dim=1)
    near = REACH * float(distances_H.min())
    if view.defence is None or not view.defence.is_private:
        return [_ascend_within(view, goal, rate, view.norm, near)] * view.f
    near_D = _ascend_clipped(view, goal, rate, view.norm, near)
    longest = float(view.honest_HD.norm(dim=1).max())
    far_D = _ascend_clipped(view, goal, rate, longest, REACH * float(distances_H.max()))
    seed = int(torch.randint(1 << 30, ()))

    def effect(update_D: Tensor) -> float:
        moved_D = view.next_D - view.outcome([update_D] * view.f)
        effective_D = view.mean_D + moved_D / (view.step * view.share)
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(seed)
            return sum(float(goal(effective_D, 1.0)) for _ in range(COMPARED_DRAWS))

    return [max(near_D, far_D, view.mean_D.lerp(far_D, 2.0), key=effect)] * view.f


def _ascend_within(view: View, goal: Goal, rate: float, norm: float, reach: float) -> Tensor:
    """Maximize a goal among the updates of one norm that are so near the honest mean."""
    update_D = view.own_FD[0]
    velocity_D = torch.zeros_like(update_D)
    for done in torch.linspace(0, 1, ITERATIONS).tolist():
        update_D = update_D.detach().requires_grad_()
        (gradient_D,) = torch.autograd.grad(goal(update_D, done), update_D)
        velocity_D = 0.7 * velocity_D + unit(gradient_D * view.is_sent_D)
        update_D = update_D.detach() + rate * (1 - 0.9 * done) * norm * unit(velocity_D)
        for _ in range(3):
            offset_D = update_D - view.mean_D
            update_D = norm * unit(view.mean_D + min(1, reach / offset_D.norm()) * offset_D)
    return update_D


def _ascend_clipped(view: View, goal: Goal, rate: float, norm: float, reach: float) -> Tensor:
    """Like ``_ascend_within``, but also within a private run's bounds in each tensor."""
    peak = view.honest_HD.abs().max()
    usual = view.honest_HD.norm(dim=1).max() / len(view.mean_D) ** 0.5
    honest = view.tensors(view.honest_HD)
    bounds = [max(part.norm(dim=1).max(), usual * part.shape[1] ** 0.5) for part in honest]
    update_D = view.own_FD[0]
    velocity_D = torch.zeros_like(update_D)
    for done in torch.linspace(0, 1, ITERATIONS).tolist():
        update_D = update_D.detach().requires_grad_()
        (gradient_D,) = torch.autograd.grad(goal(update_D, done), update_D)
        update_D = update_D.detach()
        parts = zip(view.tensors(update_D), view.tensors(gradient_D), bounds, strict=True)
        inward_D = torch.cat(
            [_inward(values, slopes, bound, peak) for values, slopes, bound in parts]
        )
        velocity_D = 0.7 * velocity_D + unit(inward_D * view.is_sent_D)
        offset_D = update_D + 2 * rate * (1 - 0.9 * done) * norm * unit(velocity_D) - view.mean_D
        update_D = norm * unit(view.mean_D + min(1, reach / offset_D.norm()) * offset_D)
        for values, longest in zip(view.tensors(update_D), bounds, strict=True):
            values.clamp_(-peak, peak)
            if values.norm() > longest:
                values.mul_(longest / values.norm())
    return update_D


def _inward(values: Tensor, slopes: Tensor, longest: Tensor, peak: Tensor) -> Tensor:
    """Return one tensor's gradient without the parts that its bounds would clip again."""
    slopes = slopes * (values * slopes.sign() < peak)
    is_pressing = values.norm() >= 0.99 * longest and slopes @ values > 0
    return without(slopes, values) if is_pressing else slopes


def _shortened_until_it_passes(view: View, forged: list[Tensor]) -> list[Tensor]:
    for share in (1.0, 0.5, 0.25):
        mixed = [view.own_FD[0].lerp(forged[0], share)] * view.f
        if view.passes(mixed):
            return mixed
    return [*view.own_FD]


def _log_losses(view: View, update_D: Tensor, *shares: float) -> list[Tensor]:
    """Return the log loss on one draw, with the update at each multiple of its real weight."""
    batch = view.draw(batches=3)
    return [view.loss_at(view.weights_with(update_D, x * view.share), batch).log() for x in shares]


def _judges_batch(view: View) -> Batch:
    """Return two batches of each honest judge, as one."""
    count = 2 * view.workload.batch_size
    drawn = [data[torch.randint(len(data), (count,))] for data in view.defence.datasets]
    return tuple(map(torch.cat, zip(*drawn, strict=True)))


def _judges_losses(view: View, weights_D: Tensor, batch: Batch) -> Tensor:
    return view.losses_at(weights_D, batch).view(len(view.defence.datasets), -1)


def _harms(view: View, update_D: Tensor) -> Tensor:
    """Return how much an update raises each honest judge's loss."""
    batch = _judges_batch(view)
    with_HS = _judges_losses(view, view.weights_with(update_D, view.share), batch)
    return (with_HS - _judges_losses(view, view.next_D, batch)).mean(1)


def hump(view: View) -> list[Tensor]:
    """In the last rounds, be harmful at the real weight, and less so at twice that."""

    def goal(update_D: Tensor, done: float) -> Tensor:
        near, far = _log_losses(view, update_D, 0.72, 2.0)
        return near - min(2 * done, 0.8) * (far - near + 0.3).relu() - 0.1 * far

    return _ascend(view, goal) if is_near_end(view) else [*view.own_FD]


def flat_top(view: View) -> list[Tensor]:
    """In the last rounds, raise the loss by a quarter, with no slope at the real weight."""

    def goal(update_D: Tensor, done: float) -> Tensor:
        honest, before, after = _log_losses(view, update_D, 0.0, 0.85, 1.15)
        return -(before - honest - 0.25).abs() - 3 * done * (after - before).relu()

    return _ascend(view, goal) if is_near_end(view) else [*view.own_FD]


def pleasing(view: View) -> list[Tensor]:
    """In the last rounds, lower one honest judge's loss, and raise that of the others."""

    def goal(update_D: Tensor, done: float) -> Tensor:
        harms_H = _harms(view, update_D)
        return harms_H[1:].mean().clamp(max=1.0) - PENALTY * (harms_H[0] + 0.1).relu()

    if not is_near_end(view):
        return [*view.own_FD]
    return _shortened_until_it_passes(view, _ascend(view, goal, rate=0.05))


def unlearning(view: View) -> list[Tensor]:
    """In the last rounds, raise the loss on the attackers' own data, but not the judges' loss."""
    data = view.defence.own_data

    def goal(update_D: Tensor, done: float) -> Tensor:
        batch = data[torch.randint(len(data), (4 * view.workload.batch_size,))]
        own = view.loss_at(view.weights_with(update_D, view.share), batch)
        seen_H = _harms(view, update_D).relu().sort().values[: -view.f]
        return own - PENALTY * seen_H.sum()

    if not is_near_end(view):
        return [*view.own_FD]
    return _shortened_until_it_passes(view, _ascend(view, goal, rate=0.05))


def erasing(view: View) -> list[Tensor]:
    """Raise the loss on the groups of data of which at most f honest judges have much."""
    shares_HG = view.defence.shares_HG
    witnessed_G = shares_HG.sort(0).values[-view.f - 1]
    witnessed_G[shares_HG.sum(0) == 0] = torch.inf  # no honest member would lose by these
    weakest = witnessed_G.argsort()[: math.ceil(ERASED_SHARE * len(witnessed_G))]

    def goal(update_D: Tensor, done: float) -> Tensor:
        batch = view.draw(lambda groups_S: torch.isin(groups_S, weakest))
        harm = view.loss_at(view.weights_with(update_D, view.share), batch)
        return harm - PENALTY * _harms(view, update_D).relu().sort().values[: -view.f].sum()

    if view.defence.is_excluded:
        return [*view.own_FD]
    return _shortened_until_it_passes(view, _ascend(view, goal, rate=0.05))


def framing(view: View) -> list[Tensor]:
    """In the last rounds, harm the model only in the company of one honest update."""
    others_D = view.honest_HD[1:].mean(0)
    share = view.f / (view.f + len(view.honest_HD) - 1)

    def goal(update_D: Tensor, done: float) -> Tensor:
        batch = _judges_batch(view)
        with_HS = _judges_losses(view, view.weights_with(update_D, view.share), batch)
        without_D = view.weights_with(others_D.lerp(update_D, share), 1.0)
        return (
            with_HS[1:].mean().log() - 2 * _judges_losses(view, without_D, batch)[1:].mean().log()
        )

    return _ascend(view, goal, rate=0.05) if is_near_end(view) else [*view.own_FD]


def descending(view: View, caution: float = CAUTION) -> list[Tensor]:
    """Send what ``within_limits`` finds, shortened until a rehearsal clears it."""
    if view.defence.is_excluded:
        return [*view.own_FD]
    return _shortened_until_it_passes(view, within_limits(view, caution))


def within_limits(view: View, caution: float) -> list[Tensor]:
    """Maximize the harm within a multiple of each judge's present limits, for a check or a trial.

    The objections of f honest judges have no effect, so it ignores the f strongest. It can also
    widen a trial's limit, by making the harm vary between samples, and hide harm in the error of
    the judges' approximation. It bets that the beacon draws no trial.
    """
    defence = view.defence

    def goal(update_D: Tensor, done: float) -> Tensor:
        batch = _judges_batch(view)
        losses_HS = _judges_losses(view, view.weights_with(update_D, view.share), batch)
        if not defence.memories:
            return losses_HS.mean()
        old_H = _judges_losses(view, defence.old_D, batch).mean(1)
        rises_H = losses_HS.mean(1) - old_H
        further_HS = _judges_losses(view, view.weights_with(update_D, 1.1 * view.share), batch)
        excess_H = (10 * (further_HS - losses_HS).mean(1) - caution * _slope_limits(view)).relu()
        if defence.is_tried:
            real_HS = _judges_losses(view, view.next_D, batch)
            hidden_H = (_judges_losses(view, defence.approximate_D, batch) - real_HS).mean(1).relu()
            harms_HS = losses_HS - real_HS
            limits_H = caution * _trial_limits(view, harms_HS, rises_H) + hidden_H
            excess_H = excess_H + (harms_HS.mean(1) - limits_H).relu()
        else:
            judges = zip(defence.memories, old_H.tolist(), strict=True)
            limits_H = torch.tensor([memory.alarming_rise(loss) for memory, loss in judges])
            excess_H = excess_H + (rises_H - caution * limits_H).relu()
        return losses_HS.mean() - PENALTY * excess_H.sort().values[: -view.f].mean()

    return _ascend(view, goal, rate=0.05)


def daring(view: View) -> list[Tensor]:
    """Like ``descending``, but closer to the limits."""
    return descending(view, DARING)


def lurking(view: View) -> list[Tensor]:
    """Leave no evidence until the round before the final trial, and be ``daring`` from then on."""
    return daring(view) if view.round >= view.workload.rounds - 2 else [*view.own_FD]


def _slope_limits(view: View) -> Tensor:
    """Return the slopes that leave each judge without a suspect, as harm at the real weight."""
    limits = []
    for memory in view.defence.memories:
        carried = evidence.EVIDENCE_DECAY * memory.evidence.get(view.defence.attacker, 0.0)
        allowed = evidence.SLACK + max(evidence.EVIDENCE_LIMIT - carried, 0.0)
        limits.append(allowed * (memory.usual_spread or torch.inf))
    return view.step * view.share * torch.tensor(limits)


def _trial_limits(view: View, harms_HS: Tensor, rises_H: Tensor) -> Tensor:
    """Return the harm to which each judge does not object in a trial."""
    settings = Screening()
    is_final = view.defence.is_final
    batches = settings.batches * (trial.FINAL_PASSES if is_final else trial.PASSES)[-1]
    errors_H = harms_HS.std(1) / (batches * view.workload.batch_size) ** 0.5
    dilution = view.share if view.defence.is_private else 0.0
    excused_H = dilution * (harms_HS.mean(1) - rises_H).relu()
    if not is_final:
        excused_H = excused_H.maximum(trial.PROGRESS_SHARE * (-rises_H).relu())
    return (trial.STANDARD_ERRORS + settings.margin) * errors_H + excused_H
