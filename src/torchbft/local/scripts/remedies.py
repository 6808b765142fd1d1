"""What helps a site for which the agreed model is worse than its own.

``docs/benchmarks/sites.md`` measures the class prior, the weights and tuning.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from torchbft.local.scripts.verdict import Race
from torchbft.primitives.site_facts import SiteFacts
from torchbft.report.site_gains import LOSS

SKEWED = 0.2
"""The total variation distance of a site's class shares from the mean ones that a prior is for."""

TUNE = "the agreed model is worse than its own until it is tuned. Call swarm.tune() after the loop"
TRY_TUNING = (
    "a tuned model may do better, but none could be measured. Try swarm.tune() after the loop"
)
HARMFUL_TUNING = (
    "tuning helped on its training data, but made your metric worse. Keep the agreed model, or call"
    " swarm.tune(held_out=...)"
)
MORE_STEPS = (
    "alone, it wins only by taking more steps in the same time. Rehearse the real length with"
    " --steps"
)
PRIOR = (
    "the sites' class shares differ. At every site, add torchbft.ClassPrior(model, train_labels)"
    " before join"
)
WEIGHTS = (
    "it has most of the data, but not most of the weight. If all sites are trusted, add --trust-all"
    " and a --member-weight for each"
)
HELD_OUT = (
    "tuning found no gain on samples that the run has trained on. Call"
    " swarm.tune(held_out=...) with others"
)
OWN_LAYERS = (
    "its task may differ from the others'. Check its labels and preprocessing, or let each site"
    " keep its last layer with --local"
)


def remedies(
    race: Race, site: SiteFacts, sites: Sequence[SiteFacts], *, has_weights: bool
) -> list[str]:
    """Return what to try for one of the sites. ``has_weights`` says that the run sets them."""
    if race.outcome != LOSS:
        if race.is_harmed_by_tuning:
            return [HARMFUL_TUNING]
        return [TUNE] if race.needs_tuning and not site.has_tuned_itself else []
    if race.loses_only_by_time:
        return [MORE_STEPS]
    if found := [*_by_pattern(site, sites, has_weights=has_weights)]:
        return found
    if site.why_untuned:
        return [TRY_TUNING]
    has_kept_agreed = not (site.tuned or site.has_tuned_itself)
    return [HELD_OUT, OWN_LAYERS] if has_kept_agreed else [OWN_LAYERS]


def _by_pattern(site: SiteFacts, sites: Sequence[SiteFacts], *, has_weights: bool) -> Iterator[str]:
    if not site.has_prior and _are_classes_skewed(sites):
        yield PRIOR
    if not has_weights and 2 * site.samples > sum(each.samples for each in sites):
        yield WEIGHTS


def _are_classes_skewed(sites: Sequence[SiteFacts]) -> bool:
    known = [site.class_shares for site in sites if site.class_shares]
    totals: Counter[int] = Counter()
    for shares in known:
        totals.update(shares)
    distances = (
        sum(abs(shares.get(label, 0) - total / len(known)) for label, total in totals.items()) / 2
        for shares in known
    )
    return max(distances, default=0) > SKEWED
