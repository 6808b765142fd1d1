"""``torchbft sim``: run the protocol in the deterministic simulator."""

from __future__ import annotations

import math
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.options import Jobs, Json, Peers
from torchbft.cli.output import ExitCode, print_result
from torchbft.primitives import formats
from torchbft.primitives.children import safe_child_imports
from torchbft.primitives.console import print_status
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.machine import usable_cores
from torchbft.primitives.runspec import LATEST_VERSION

if TYPE_CHECKING:
    from torchbft.sim.round.fuzz import RoundFuzzer, RoundSimResult
    from torchbft.sim.round.slowdown import Slowdown


MAX_SEEDS = 1_000_000
"""More than this is almost certainly a typo."""
PROGRESS_SECONDS = 30.0
MAX_FAILURES_SHOWN = 10
"""Failures printed to stderr. The JSON output lists all of them."""


def sim(
    seeds: Annotated[
        str, typer.Option(help="Number of seeds (200), or an inclusive range (0-4, 7-7).")
    ] = "20",
    peers: Peers = 7,
    byzantine: Annotated[int, typer.Option(help="Number of Byzantine members.", min=0)] = 2,
    jobs: Jobs = 0,
    as_json: Json = False,
    features: Annotated[
        str | None,
        typer.Option(
            help="Let each seed draw some of these features: all, or a list of audits,"
            " adaptive_steps, overlap, credit, stake, rollouts, light_members, screening and"
            " short_rounds."
        ),
    ] = None,
    run_version: Annotated[
        int,
        typer.Option(help="With --features: whose ledger rules apply.", min=2, max=LATEST_VERSION),
    ] = LATEST_VERSION,
    slowdown: Annotated[
        bool,
        typer.Option("--slowdown", help="Check by how much the attackers can slow a run down."),
    ] = False,
) -> None:
    """Simulate rounds with crashes, network faults and attackers.

    Each seed determines a network, a fault schedule and the attackers. Safety is checked
    throughout. Then the network heals, and the honest members must complete further rounds
    (liveness). The same seed always gives the same trace hash. With a single seed, its scenario is
    printed. Exits with 1 if any seed violates safety or liveness, or raises an exception.

    With --features, members also come and go, side jobs fail or are slow, and attackers mix their
    tricks and mutate their statements. The features' guarantees are checked, and the run must end.

    With --slowdown, the network is healthy, and the attackers know every deadline. Each seed runs a
    job with and without them. The rounds must stay within the stated bound, and keep all honest
    updates.

    Example: torchbft sim --seeds 200 --peers 7 --byzantine 2 --json
    """
    from torchbft.sim.round import feature_fuzz, fuzz

    if slowdown and (features is not None or not formats.of(run_version).limits_lateness):
        what = "draws its own features, in the latest version"
        hint = "omit --features and --run-version"
        raise ConfigError(what, where="--slowdown", hint=hint, code="conflicting-options")
    if slowdown:
        _check_slowdown(parse_seeds(seeds), peers, byzantine, jobs, as_json=as_json)
        return
    build: Callable[[int], RoundFuzzer] = partial(
        fuzz.RoundFuzzer, peers=peers, byzantine=byzantine
    )
    options = f"--peers {peers} --byzantine {byzantine}"
    allowed = () if features is None else feature_fuzz.parse_features(features)
    if allowed:
        build = partial(
            feature_fuzz.FeatureFuzzer,
            peers=peers,
            byzantine=byzantine,
            allowed=allowed,
            version=run_version,
        )
        options += f" --features {','.join(allowed)} --run-version {run_version}"
    elif not formats.of(run_version).is_latest:
        what, hint = "needs --features", "without it, each seed draws its version"
        raise ConfigError(what, where="--run-version", hint=hint, code="conflicting-options")
    results = run_seeds(parse_seeds(seeds), partial(_play, build), jobs or usable_cores())
    data = summarize(results, peers, byzantine)
    drawn = Counter(name for result in results for name in result.parameters.features)
    data["features"] = dict.fromkeys(allowed, 0) | drawn
    for failure in data["failures"][:MAX_FAILURES_SHOWN]:
        seed = failure["seed"]
        print_status(
            f"seed {seed}: {'; '.join(failure['what'])}\nscenario: {failure['drawn']}\n"
            f"reproduce: torchbft sim --seeds {seed}-{seed} {options}"
        )
    if len(results) == 1 and not data["failures"]:
        print_status(f"scenario: {results[0].parameters.describe()}")
    text = (
        f"{data['seeds']} seeds: {data['safety_violations']} safety violations,"
        f" {data['liveness_failures']} liveness failures; {data['rounds_signed']} rounds signed,"
        f" {data['rounds_void']} void; trace hash {data['trace_hash'][:16]}…"
    )
    if allowed:
        text += f"\nseeds by feature: {', '.join(f'{x} {n}' for x, n in data['features'].items())}"
    print_result(data, as_json=as_json, text=text)
    if data["failures"]:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _play(build: Callable[[int], RoundFuzzer], seed: int) -> RoundSimResult:
    """Simulate one seed. An exception fails only that seed, so that the sweep goes on."""
    fuzzer = build(seed)
    try:
        return fuzzer.play()
    except Exception:
        return fuzzer.result([traceback.format_exc()])


def _check_slowdown(seeds: range, peers: int, byzantine: int, jobs: int, *, as_json: bool) -> None:
    from torchbft.sim.round import slowdown

    play = partial(slowdown.run, peers=peers, byzantine=byzantine)
    results = run_seeds(seeds, play, jobs or usable_cores())
    failures = [
        {"seed": result.seed, "what": result.violations, "drawn": repr(result.job)}
        for result in results
        if result.violations
    ]
    for failure in failures[:MAX_FAILURES_SHOWN]:
        print_status(f"seed {failure['seed']}: {failure['what']}\nscenario: {failure['drawn']}")
    worst = max(results, key=lambda result: result.ratio)
    data = {"seeds": len(results), "worst_seed": worst.seed, "failures": failures}
    data["worst_slowdown"] = worst.ratio if worst.ratio < math.inf else None
    data["worst_bound"] = worst.job.bound(worst.undisturbed) / worst.undisturbed
    text = (
        f"{len(failures)} of {len(results)} seeds failed; with seed {worst.seed}, a round of"
        f" {worst.undisturbed:.3g} s took {worst.ratio:.2f} times as long"
        f" (its bound is {data['worst_bound']:.2f})"
    )
    print_result(data, as_json=as_json, text=text)
    if failures:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def parse_seeds(text: str) -> range:
    """Parse ``--seeds``. Raises ConfigError unless it selects 1 to ``MAX_SEEDS`` seeds.

    Example:
        >>> parse_seeds("200"), parse_seeds("3-9")
        (range(0, 200), range(3, 10))
    """
    first, dash, last = text.partition("-")
    try:
        seeds = range(int(first), int(last) + 1) if dash else range(int(first))
    except ValueError:
        seeds = range(0)
    if not 0 < len(seeds) <= MAX_SEEDS:
        what = f"must be a count or a range of 1 to {MAX_SEEDS:,} seeds, got {text!r}"
        raise ConfigError(what, code="invalid-seeds", where="--seeds", hint="use 200, or 0-4")
    return seeds


def run_seeds[Result: ("RoundSimResult", "Slowdown")](
    seeds: range, play: Callable[[int], Result], jobs: int
) -> list[Result]:
    """Simulate each seed in up to ``jobs`` processes, and return the results in seed order."""
    with ExitStack() as stack:
        running: Iterator[Result] = map(play, seeds)
        if jobs > 1 and len(seeds) > 1:
            stack.enter_context(safe_child_imports())
            pool = stack.enter_context(ProcessPoolExecutor(max_workers=min(jobs, len(seeds))))
            running = pool.map(play, seeds)
        results, reported_at = [], time.monotonic()
        for result in running:
            results.append(result)
            if len(seeds) > 1 and result.violations:
                print_status(f"seed {result.seed} failed; the details follow at the end")
            if time.monotonic() > reported_at + PROGRESS_SECONDS:
                failed = sum(bool(x.violations) for x in results)
                print_status(f"{len(results):,} of {len(seeds):,} seeds done, {failed:,} failed")
                reported_at = time.monotonic()
        return results


def summarize(results: Sequence[RoundSimResult], peers: int, byzantine: int) -> dict[str, Any]:
    """Return the output of ``sim --json``: totals, and details of each failed seed."""
    failures = [
        {"seed": r.seed, "what": violations, "drawn": r.parameters.describe()}
        for r in results
        if (violations := r.violations)
    ]
    return {
        "seeds": len(results),
        "peers": peers,
        "byzantine": byzantine,
        "safety_violations": sum(len(r.safety_violations) for r in results),
        "liveness_failures": sum(len(r.liveness_failures) for r in results),
        "trace_hash": sha256("sim/traces", *(r.trace_hash.encode() for r in results)).hex(),
        "rounds_signed": sum(r.signed for r in results),
        "rounds_void": sum(r.void for r in results),
        "runs_halted": sum(r.halted for r in results),
        "runs_stopped": sum(r.stopped for r in results),
        "messages": sum(r.messages for r in results),
        "virtual_seconds": sum(r.seconds for r in results),
        "failures": failures,
    }
