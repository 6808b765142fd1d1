"""The jobs. Each has four sites, and its data depends on a seed.

Shape suffixes: S samples, C classes, N sites, T time steps or tokens, W features.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from sklearn.metrics import average_precision_score
from torch import Tensor, nn
from torch.nn import functional

from parts.arena import workloads
from parts.sites.job import Job, Site
from torchbft.pytorch.tasks import get_task

SITES = 4
CLASSES = 10
HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
SCRIPT_SIZE = 64
"""The tokens of one language. The model has twice as many."""
WINDOW = 24


def hospitals(directory: Path) -> Job:
    """Predict heart disease from the UCI data of four hospitals, as FLamby prepares it.

    The data is by Janosi, Steinbrunn, Pfisterer and Detrano (1988), under the licence CC BY 4.0.
    """
    sites = []
    for name in HOSPITALS:
        table = np.genfromtxt(directory / f"processed.{name}.data", delimiter=",")
        table = np.delete(table, [10, 11, 12], axis=1)
        table = table[~np.isnan(table).any(axis=1)]
        one_hot = [table[:, 2:3] == [2, 3, 4], table[:, 6:7] == [1, 2]]
        features = np.hstack([np.delete(table[:, :-1], [2, 6], axis=1), *one_hot])
        inputs_SW = torch.tensor(features, dtype=torch.float32)
        labels_S = torch.tensor(table[:, -1] > 0).long()
        own, held = torch.randperm(len(table)).tensor_split([round(0.66 * len(table))])
        inputs_SW = (inputs_SW - inputs_SW[own].mean(0)) / inputs_SW[own].std(0).clamp(min=0.1)
        labels = labels_S[own]
        sites.append(Site(inputs_SW[own], labels, labels, inputs_SW[held], labels_S[held]))
    return Job(partial(nn.Linear, 13, 2), sites, mislabel=lambda labels_S: 1 - labels_S)


def hospital_files_error(directory: Path | None) -> str:
    """Return what is missing for ``hospitals``, or nothing."""
    if directory is None:
        return "the job hospitals needs --data DIR"
    paths = (directory / f"processed.{name}.data" for name in HOSPITALS)
    missing = next((path for path in paths if not path.is_file()), None)
    return f"{missing} is missing; get it from the UCI dataset Heart Disease" if missing else ""


# --- Fashion-MNIST --------------------------------------------------------------------------------


@cache
def _fashion() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return training images and labels, and held-out ones, at 14 x 14 pixels."""
    task = get_task("fashion_mnist")
    images, labels_S = task.train_set[:24_000]
    held_images, held_labels_S = task.test_set[:2_000]

    def shrunk(images: Tensor) -> Tensor:
        return functional.avg_pool2d(images.reshape(-1, 1, 28, 28) / 255, 2)

    return shrunk(images), labels_S, shrunk(held_images), held_labels_S


def _perceptron(outputs: int = CLASSES) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, 48), nn.ReLU(), nn.Linear(48, outputs))


def _next_class(labels_S: Tensor) -> Tensor:
    return (labels_S + 1) % CLASSES


def _site(rows: Tensor, data: Sequence[Tensor]) -> Site:
    """Return a site that is tested on all classes alike."""
    images, labels_S, held_images, held_labels_S = data
    own_S = labels_S[rows]
    return Site(images[rows], own_S, own_S, held_images, held_labels_S, torch.arange(CLASSES))


def _random_rows(sizes: Sequence[int]) -> list[Tensor]:
    return [*torch.randperm(len(_fashion()[0]))[: sum(sizes)].split([*sizes])]


def of_sizes(*sizes: int) -> Job:
    """The sites have so many images, of the same kind."""
    sites = [_site(rows, _fashion()) for rows in _random_rows(sizes)]
    return Job(_perceptron, sites, _next_class)


def own_classes() -> Job:
    """The first site has two classes that the others lack."""
    labels_S = _fashion()[1]
    special = torch.randperm(CLASSES)[:2]
    first, *others = _random_rows([300] * SITES)
    common = [rows[~torch.isin(labels_S[rows], special)] for rows in others]
    sites = [_site(rows, _fashion()) for rows in (first, *common)]
    return Job(_perceptron, sites, _next_class)


def dirichlet(alpha: float) -> Job:
    """The arena's CNN. Each class is split among the sites by a Dirichlet distribution."""
    arena = workloads.load("cnn")
    data = *arena.train_set.tensors, *arena.held_out
    holdings_NS = arena.holdings(SITES, alpha, int(torch.randint(1 << 30, ())))
    sites = [_site(own_S.nonzero()[:, 0], data) for own_S in holdings_NS]
    return Job(arena.build_model, sites, _next_class, rounds=12, learning_rate=2e-3)


def feature_shift() -> Job:
    """Each site has another camera: plain, overexposed, blurred and dim, or noisy and shifted."""
    cameras: list[Callable[[Tensor], Tensor]] = [
        lambda images: images,
        lambda images: 0.3 + 0.7 * images.sqrt(),
        lambda images: 0.6 * functional.avg_pool2d(images, 3, stride=1, padding=1),
        lambda images: images.roll(1, dims=-1) + 0.15 * torch.randn_like(images),
    ]
    sites = []
    for camera, rows in zip(cameras, _random_rows([80] * SITES), strict=True):
        site = _site(rows, _fashion())
        held_inputs = camera(site.held_inputs)
        sites.append(replace(site, inputs=camera(site.inputs), held_inputs=held_inputs))
    return Job(_perceptron, sites, _next_class)


def partial_labels() -> Job:
    """All sites annotate four findings, and the first also four more. NaN marks a missing label."""
    findings = 8

    def targets_of(labels_S: Tensor, known: int) -> Tensor:
        targets_SC = functional.one_hot(labels_S, CLASSES)[:, :findings].float()
        targets_SC[:, known:] = math.nan
        return targets_SC

    def losses(logits_SC: Tensor, targets_SC: Tensor) -> Tensor:
        is_known_SC = ~targets_SC.isnan()
        losses_SC = functional.binary_cross_entropy_with_logits(
            logits_SC, targets_SC.nan_to_num(), reduction="none"
        )
        return (losses_SC * is_known_SC).sum(1) / is_known_SC.sum(1)

    def average_precision(logits_SC: Tensor, site: Site) -> float:
        is_known_C = ~site.held_targets[0].isnan()
        scores_SC = logits_SC[:, is_known_C].nan_to_num()
        return 100 * float(average_precision_score(site.held_targets[:, is_known_C], scores_SC))

    sites = []
    for known, rows in zip((8, 4, 4, 4), _random_rows([60] * SITES), strict=True):
        site = _site(rows, _fashion())
        targets_SC = targets_of(site.targets, known)
        held_SC = targets_of(site.held_targets, known)
        sites.append(replace(site, targets=targets_SC, held_targets=held_SC, population=None))
    build_model = partial(_perceptron, findings)
    return Job(build_model, sites, lambda targets: 1 - targets, losses, average_precision)


# --- Generated data -------------------------------------------------------------------------------


def masks() -> Job:
    """Find small lesions. Two sites scan only healthy people, and are tested on patients too."""
    side = 10

    def scans(count: int, lesions: int) -> tuple[Tensor, Tensor]:
        found = torch.zeros(count, 1, side, side)
        for index, (row, column) in enumerate(torch.randint(side - 2, (lesions, 2))):
            found[index, 0, row : row + 3, column : column + 3] = 1
        return found + 0.6 * torch.randn_like(found), found

    def losses(logits: Tensor, targets: Tensor) -> Tensor:
        weight = torch.tensor(10.0)
        found = functional.binary_cross_entropy_with_logits(
            logits, targets, reduction="none", pos_weight=weight
        )
        return found.flatten(1).mean(1)

    def dice(logits: Tensor, site: Site) -> float:
        found = logits > 0
        truth = site.held_targets
        return 200 * float((found * truth).sum() / (found.sum() + truth.sum()))

    def build_model() -> nn.Module:
        convolution = partial(nn.Conv2d, kernel_size=3, padding=1)
        return nn.Sequential(convolution(1, 6), nn.ReLU(), convolution(6, 1))

    held = scans(400, 200)
    sites = []
    for lesions in (100, 100, 0, 0):
        inputs, targets = scans(200, lesions)
        groups_S = targets.flatten(1).amax(1).long()
        sites.append(Site(inputs, targets, groups_S, *held, population=held[1]))
    schedule = {"batch_size": 8, "learning_rate": 1e-2}
    return Job(build_model, sites, lambda targets: 1 - targets, losses, dice, **schedule)


def forecasts() -> Job:
    """Forecast seasonal series with four periods, of which each site has mostly one.

    The quality is 100 less the root mean square error, in percent of the seasons' range.
    """
    periods_N = torch.tensor([7, 12, 17, 24])

    def series(index: int, count: int) -> tuple[Tensor, Tensor, Tensor]:
        kinds_S = torch.where(torch.rand(count) < 0.8, index, torch.randint(SITES, (count,)))
        cycles_ST = torch.arange(WINDOW + 1) / periods_N[kinds_S, None] + torch.rand(count, 1)
        angles_ST = 2 * math.pi * cycles_ST
        noise_ST = torch.randn_like(angles_ST) / 20
        values_ST = angles_ST.sin() / 2 + (2 * angles_ST + 1).sin() / 4 + noise_ST
        return values_ST[:, :-1], values_ST[:, -1:], kinds_S

    def losses(outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs - targets).square()[:, 0]

    def quality(outputs: Tensor, site: Site) -> float:
        error = functional.mse_loss(outputs, site.held_targets).sqrt()
        return 100 * max(1 - float(error.nan_to_num(1.0)), 0.0)

    def build_model() -> nn.Module:
        return nn.Sequential(nn.Linear(WINDOW, 32), nn.ReLU(), nn.Linear(32, 1))

    sites = [Site(*series(index, 30), *series(index, 1_000)[:2]) for index in range(SITES)]
    return Job(build_model, sites, torch.neg, losses, quality, learning_rate=1e-2)


def survival() -> Job:
    """Rank patients by their risk. The sites' patients differ, and so do their rates of events.

    The loss is Cox's, which is 0 for a batch without events. The quality is the concordance index.
    """
    features = 24
    effects_W = torch.randn(features) / 3

    def cohort(centre_W: Tensor, share: float, count: int) -> tuple[Tensor, Tensor]:
        inputs_SW = centre_W + torch.randn(count, features)
        times_S = torch.empty(count).exponential_() / (inputs_SW @ effects_W).exp()
        end = times_S.quantile(share)
        return inputs_SW, torch.stack([times_S.clamp(max=end), (times_S < end).float()], dim=1)

    def losses(outputs: Tensor, targets: Tensor) -> Tensor:
        times_S, events_S = targets.T
        is_at_risk_SS = times_S >= times_S[:, None]
        risks_SS = outputs.T.masked_fill(~is_at_risk_SS, -math.inf)
        return (risks_SS.logsumexp(1) - outputs[:, 0]) * events_S

    def concordance(outputs: Tensor, site: Site) -> float:
        times_S, events_S = site.held_targets.T
        is_earlier_SS = (times_S[:, None] < times_S) & events_S.bool()[:, None]
        return 100 * float((outputs > outputs.T)[is_earlier_SS].float().mean())

    sites = []
    for index, share in enumerate((0.03, 0.05, 0.1, 0.3)):
        centre_W = torch.randn(features) / 2
        inputs_SW, targets = cohort(centre_W, share, 120)
        groups_S = torch.full((len(inputs_SW),), index)
        sites.append(Site(inputs_SW, targets, groups_S, *cohort(centre_W, share, 1_500)))

    def mislabel(targets: Tensor) -> Tensor:
        return targets * torch.tensor([-1.0, 1.0])

    build_model = partial(nn.Linear, features, 1, bias=False)
    return Job(build_model, sites, mislabel, losses, concordance, learning_rate=5e-3)


# --- Text -----------------------------------------------------------------------------------------


def language() -> Job:
    """Predict the next character. The first site has English in its own tokens, the rest code."""
    arena = workloads.load("trigram")
    inputs_ST, targets_ST = arena.train_set[:20_000]
    code_ST = torch.cat([inputs_ST, targets_ST[:, -1:]], dim=1)
    sites = []
    for script in (1, 0, 0, 0):
        text_ST = workloads.english() if script else code_ST
        drawn_ST = _in_script(text_ST[torch.randperm(len(text_ST))[:360]], script)
        own_ST, held_ST = drawn_ST.split([60, 300])
        groups_S = torch.full((len(own_ST),), script)
        sites.append(Site(own_ST[:, :-1], own_ST[:, 1:], groups_S, held_ST[:, :-1], held_ST[:, 1:]))

    def mislabel(tokens_ST: Tensor) -> Tensor:
        return tokens_ST ^ 1

    return Job(arena.build_model, sites, mislabel, batch_size=4, learning_rate=5e-3)


def _in_script(characters: Tensor, script: int) -> Tensor:
    """Map ASCII to one language's tokens, without case."""
    is_lower = (characters >= ord("a")) & (characters <= ord("z"))
    upper = torch.where(is_lower, characters - (ord("a") - ord("A")), characters)
    return (upper - ord(" ")) % SCRIPT_SIZE + script * SCRIPT_SIZE


JOBS: dict[str, Callable[..., Job]] = {
    "hospitals": hospitals,
    "masks": masks,
    "partial_labels": partial_labels,
    "forecasts": forecasts,
    "language": language,
    "survival": survival,
    "own_classes": own_classes,
    "sizes": partial(of_sizes, 4_000, 1_000, 100, 30),
    "one_large": partial(of_sizes, 20_000, 30, 30, 30),
    "feature_shift": feature_shift,
    "iid": partial(of_sizes, 300, 300, 300, 300),
    "dirichlet_0.5": partial(dirichlet, 0.5),
    "dirichlet_0.1": partial(dirichlet, 0.1),
}


def load(name: str, seed: int, data: str = "") -> Job:
    """Return a job. ``data`` is the hospitals' directory."""
    torch.manual_seed(seed)
    return hospitals(Path(data)) if name == "hospitals" else JOBS[name]()
