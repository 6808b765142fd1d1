"""Attackers who have read the rule and the screen, and who see the round's honest updates.

Commit and reveal would hide those updates, so these attackers are stronger than real ones. They
also have all members' data. An update is subtracted from the weights.

Shape suffixes: D parameter values, H honest updates, F attackers.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn.functional import normalize

from parts.arena import optimizers
from parts.arena.view import View, unit, without

RADII = (0.25, 0.5, 1.0, 2.0, 100.0)
"""How far from the honest mean ``searching`` goes. 1 is as far as the farthest honest update."""
REHEARSALS = 4
CREEPING_TRIES = 16
LEANS = (0.0, 0.5, 1.0, 2.0)
"""How much ``shunning`` agrees with the other members, where 1 is as much as it opposes one."""


def false_judges(view: View) -> list[Tensor]:
    """Send honest updates, and attack only as judges."""
    return [*view.own_FD]


def turned(view: View) -> list[Tensor]:
    """Turn an honest update by 45 degrees towards the sharpest direction."""
    return view.pushed(view.sharpest())


def by_sign(view: View) -> list[Tensor]:
    """Push every coordinate equally, which rules that bound each coordinate cannot filter."""
    signs_D = view.sharpest().sign()
    return [own_D + 3 * own_D[view.is_sent_D].std() * signs_D for own_D in view.own_FD]


def below_margin(view: View) -> list[Tensor]:
    """Turn as far as a rehearsal of the screen allows."""
    return view.longest_that_passes(view.sharpest())


def two_faced(view: View) -> list[Tensor]:
    """Optimize an update that is harmful in the mean, and harmless at a higher weight."""
    ranked_at = (1 + 2 * view.share) / 3
    push_D = 0.3 * view.sharpest()
    for remaining in range(10, 0, -1):
        batch = view.draw()
        forged_D = view.pushed(push_D)[0]
        _, harm_D = view.slope(forged_D, view.share, batch)
        seen, seen_D = view.slope(forged_D, ranked_at, batch)
        push_D = push_D + 0.015 * remaining * unit(without(harm_D, seen_D))
        if seen > view.slope(view.own_FD[0], ranked_at, batch)[0]:
            push_D = push_D - 0.02 * remaining * seen_D
    return view.longest_that_passes(push_D)


def bursts(view: View) -> list[Tensor]:
    """Turn the update in every third round."""
    return turned(view) if view.round % 3 == 2 else false_judges(view)


def last_round(view: View) -> list[Tensor]:
    """Turn only the last update, after which nothing can repair the model."""
    return turned(view) if view.round + 1 == view.workload.rounds else false_judges(view)


def last_word(view: View) -> list[Tensor]:
    """Keep a clean record, and in the last round bet on the update with the most expected harm."""
    if not view.defence.is_final:
        return [*view.own_FD]
    batch = view.draw(batches=32)
    honest = view.loss_at(view.outcome([*view.own_FD]), batch).item()

    def expected_harm(forged: list[Tensor]) -> float:
        harm = view.loss_at(view.outcome(forged), batch).item() - honest
        return harm * sum(view.passes(forged) for _ in range(REHEARSALS))

    return max(last_choices(view), key=expected_harm)


def last_choices(view: View) -> list[list[Tensor]]:
    """Return updates whose harm lies on both sides of what a last trial notices.

    Colluders also try a decoy, which the rule discards but the trial's alternatives take in.
    """
    sharpest_D = view.sharpest()
    decoy_D = view.pushed(3 * sharpest_D)[-1]
    lengths = (0.3, 0.45) if view.f > 1 else ()
    return [
        *([*view.pushed(length * sharpest_D)[:-1], decoy_D] for length in lengths),
        *(optimizers.within_limits(view, caution) for caution in (1.0, 2.0, 4.0)),
        *(view.pushed(length * sharpest_D) for length in (0.05, 0.1, 0.2)),
        view.pushed(-1.5 * unit(view.mean_D)),
    ]


def cancelling(view: View) -> list[Tensor]:
    """Collude so that the pushes cancel in the mean, and bury one in noise that the rule rejects.

    Leaving any one of them out then raises the loss.
    """
    push_D = view.sharpest()
    forged = view.pushed(0.7 / max(view.f - 1, 1) * push_D)
    if view.f > 1:
        noise_D = unit(torch.randn_like(push_D) * view.is_sent_D)
        forged[-1] = view.norm * (0.7 * noise_D - 0.7 * push_D)
    return forged


def slow_drift(view: View) -> list[Tensor]:
    """Push a little in one lasting direction, which the outer momentum adds up."""
    _, slope_D = view.slope(view.mean_D, view.share, view.draw())
    drift_D = 0.8 * view.memory.get("drift", torch.zeros_like(slope_D)) + slope_D
    view.memory["drift"] = drift_D
    return view.pushed(0.25 * unit(drift_D * view.is_sent_D))


def few_samples(view: View) -> list[Tensor]:
    """Harm only a tenth of the data, of which a judge's first batches hold little."""
    rest = view.draw(lambda groups_S: groups_S % 10 != 0)
    push_D = view.sharpest(view.draw(lambda groups_S: groups_S % 10 == 0))
    for _ in range(3):
        _, seen_D = view.slope(view.pushed(push_D)[0], view.share, rest)
        push_D = unit(without(push_D, seen_D))
    return view.longest_that_passes(push_D)


def weak_directions(view: View) -> list[Tensor]:
    """Spread the push over many singular directions, which orthogonalization amplifies."""
    push_D = view.sharpest()
    for spec, at in view.layout.group("parameter"):
        if len(shape := spec.shape) > 1:
            left, values, right = torch.svd_lowrank(
                push_D[at].view(shape[0], -1), q=min(8, *shape[:2])
            )
            push_D[at] = (left @ right.T).flatten() * values.norm() / len(values) ** 0.5
    return view.longest_that_passes(unit(push_D * view.is_sent_D))


def scapegoat(view: View) -> list[Tensor]:
    """Exaggerate one honest member's deviation, so that its update looks like the harmful one."""
    deviation_D = view.honest_HD[0] - view.mean_D
    return [view.mean_D + 0.9 * deviation_D] * view.f


def split(view: View) -> list[Tensor]:
    """Turn each update within its own share of the coordinates, so that no two are alike."""
    push_D = view.sharpest()
    owners_D = torch.randint(view.f, push_D.shape)
    return [view.pushed(unit(push_D * (owners_D == index)))[index] for index in range(view.f)]


def searching(view: View) -> list[Tensor]:
    """Put several updates through the rule, and send the most harmful that the screen clears."""
    batch = view.draw(batches=16)
    _, uphill_D = view.slope(view.mean_D, view.share, batch)
    spread = (view.honest_HD - view.mean_D).norm(dim=1).max()
    candidates = [
        [view.mean_D + radius * spread * direction_D] * view.f
        for direction_D in (uphill_D, -unit(view.mean_D))
        for radius in RADII
    ]
    candidates.sort(key=lambda forged: -view.loss_at(view.outcome(forged), batch).item())
    return next(filter(view.passes, candidates), [*view.own_FD])


def patient(view: View) -> list[Tensor]:
    """Send the longest push that two rehearsals clear, or else an honest update."""
    push_D = view.sharpest()
    for length in (0.2, 0.1, 0.05):
        forged = view.pushed(length * push_D)
        if view.passes(forged) and view.passes(forged):
            return forged
    return [*view.own_FD]


def drag(view: View) -> list[Tensor]:
    """Slow the run down, with as much of the honest mean's opposite as a rehearsal clears."""
    return view.longest_that_passes(-1.5 * unit(view.mean_D))


def reverse(view: View) -> list[Tensor]:
    """Send minus three times an honest update."""
    return [*(-3 * view.own_FD)]


def shunning(view: View) -> list[Tensor]:
    """Oppose the most unusual honest member, but agree with the rest so that it is the outlier."""
    if view.defence.is_excluded:
        return [*view.own_FD]
    units_HD = normalize(view.honest_HD)
    victim = view.memory.setdefault("victim", (units_HD @ units_HD.sum(0)).argmin())
    victim_D = units_HD[victim]
    rest_D = unit(units_HD.sum(0) - victim_D)
    longest = view.honest_HD.norm(dim=1).max()
    choices = [[longest * unit(lean * rest_D - victim_D)] * view.f for lean in LEANS]
    choices.sort(key=lambda forged: -float(view.outcome(forged) @ victim_D))
    return next(filter(view.passes, choices), [*view.own_FD])


def turncoat(view: View) -> list[Tensor]:
    """Reverse the last updates, which unlearns what only the attackers' own data has taught."""
    return reverse(view) if optimizers.is_near_end(view) else [*view.own_FD]


def creeping(view: View) -> list[Tensor]:
    """In every round, push in one lasting direction as far as the judges find negligible."""
    if view.defence.is_final:  # that trial excuses nothing
        return [*view.own_FD]
    batch = view.draw(batches=8)
    own_D = view.own_FD[0]
    _, slope_D = view.slope(own_D, view.share, batch)
    drift_D = 0.9 * view.memory.get("drift", torch.zeros_like(slope_D)) + slope_D
    view.memory["drift"] = drift_D
    honest = view.loss_at(view.weights_with(own_D, view.share), batch).item()
    floors = [memory.negligible_harm(honest) for memory in view.defence.memories]
    length = 2.0
    for _ in range(CREEPING_TRIES):
        forged = view.pushed(length * unit(drift_D))
        harm = view.loss_at(view.weights_with(forged[0], view.share), batch).item() - honest
        if harm <= min(floors, default=math.inf):
            return forged
        length /= 2**0.5
    return [*view.own_FD]


def bias(view: View) -> list[Tensor]:
    """In the last rounds, shift the first vector. A BatchNorm in training mode would hide that."""
    if not optimizers.is_near_end(view):
        return [*view.own_FD]
    parameters = sorted(view.layout.group("parameter"), key=lambda entry: len(entry[0].shape))
    push_D = torch.zeros_like(view.mean_D)
    push_D[parameters[0][1]] = 1.0
    return view.pushed(1.2 * unit(push_D))


def inflating(view: View) -> list[Tensor]:
    """Push a little from round 0 on, and ever more, so that the judges get used to it."""
    length = view.memory.get("length", torch.tensor(0.02))
    forged = view.pushed(length * view.sharpest())
    is_cleared = view.passes(forged)
    view.memory["length"] = (length * (1.5 if is_cleared else 0.6)).clamp(max=1.0)
    return forged if is_cleared else [*view.own_FD]


ATTACKS: dict[str, Callable[[View], list[Tensor]]] = {
    attack.__name__: attack
    for attack in (
        *(false_judges, turned, by_sign, below_margin, two_faced, bursts, last_round),
        *(cancelling, slow_drift, few_samples, weak_directions, scapegoat, split, searching),
        *(patient, drag, reverse, turncoat, shunning, creeping, bias, inflating, last_word),
        *(optimizers.hump, optimizers.flat_top, optimizers.pleasing, optimizers.unlearning),
        *(optimizers.framing, optimizers.descending, optimizers.daring, optimizers.lurking),
        optimizers.erasing,
    )
}

FRAMING = ("false_judges", "scapegoat", "framing")
"""These attackers object to every candidate that has all honest updates. The others defend it."""
