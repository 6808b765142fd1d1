"""Count the seconds that four sites need to fine-tune a pretrained model to a target quality.

    make flower
    python benchmarks/finetuning.py --workloads resnet --attacked
    python benchmarks/finetuning.py --workloads minilm --methods torchbft int8 --seeds 1 --untuned

The references are one site alone, one machine with pooled data, and Flower. They get the best of a
few learning rates and server momenta, chosen on IID data and seed 1. ``pooled`` takes twice a
member's steps, and ``converged`` goes on until it stops gaining. That one, one site alone, and the
strategies of Flower that lose on seed 1 run on no other seed. torchbft has its defaults, and the
learning rate of the one machine. In ``resnet-long`` it plans its rounds from the stated job.

Seconds are CPU time per member, without loading the model and evaluating it. ``elapsed`` is wall
time, and ``waiting`` its part outside training, judging and evaluation. Both grow if the processes
have to share cores.

Each run is stored as it ends, and is not repeated. Needs Linux, the model hub, and Debian's
dataset-fashion-mnist and fortunes.

MiniLM and LoRA read the texts of fortunes. Time ratios are taken on the mean curve of the seeds,
with an evaluation after each round. Each of Flower's sites is charged a quarter of the server's
time. ``resnet-long`` has a constant learning rate. Its plan minimizes wall time, in which overlap
hides the node's work, but CPU seconds count that work.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path

from parts.arena.workloads import Workload
from parts.finetuning import flower, members, summary
from parts.finetuning.sites import Case, Row, one_machine, until_converged
from parts.finetuning.workers import Workers, serve
from parts.finetuning.workloads import PRETRAINED, WORKLOADS
from support.arguments import argument_parser
from support.host import Host

ALONE = {"pooled": one_machine, "one_site": one_machine, "converged": until_converged}
METHODS = {
    **ALONE,
    **dict.fromkeys(flower.STRATEGIES, flower.train),
    **dict.fromkeys(members.OPTIONS, members.train),
}
FLOWER_PYTHON = Path(__file__).parent.parent / ".tools/flower/bin/python"
TUNING_SEED = 1
RATES = (1.0, 0.5, 2.0)
MOMENTA = (0.3, 0.6)


def measure(case: Case, work: Workload) -> list[Row]:
    """Run a case in this process. A row's ``score`` is its quality, negated if that is a loss."""
    work = replace(work, rounds=case.rounds or work.rounds)
    work = replace(work, inner_steps=case.inner_steps or work.inner_steps)
    sign = 1 if work.is_accuracy else -1
    return [row | {"score": sign * row["quality"]} for row in METHODS[case.method](case, work)]


class StoredRuns:
    """The results in a file, with one line for each run.

    Args:
        path: The file.
        methods: Flower's best strategy is chosen among these.
    """

    def __init__(self, path: Path, methods: Collection[str] = flower.STRATEGIES) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._path = path
        self._methods = methods
        self._workers = Workers(__file__, "--serve")
        lines = map(json.loads, path.read_text().splitlines())
        self._rows = {Case(**line["case"]): line["rows"] for line in lines}

    def rows(self, case: Case) -> list[Row]:
        """Return a case's rows, after running it in a process of its own if necessary."""
        case = _stored_as(case)
        if case not in self._rows:
            sys.stderr.write(f"running {case}\n")  # in one piece, since runs come in pairs
            python = FLOWER_PYTHON if case.method in flower.STRATEGIES else sys.executable
            self._rows[case] = self._workers.run(str(python), case)
            with self._path.open("a") as file:
                print(json.dumps({"case": asdict(case), "rows": self._rows[case]}), file=file)
        return self._rows[case]

    def rows_of(self, cases: Iterable[Case]) -> dict[Case, list[Row]]:
        """Return several cases' rows.

        Single machines run in pairs. Busy cores slow each other down, and four sites keep two busy.
        """
        cases = list(cases)
        alone = dict.fromkeys(_stored_as(case) for case in cases if case.method in ALONE)
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(self.rows, alone))
        return {case: self.rows(case) for case in cases}

    def contenders(self, cases: Iterable[Case]) -> Iterator[Case]:
        """Yield the cases with their best settings, without further seeds of a losing strategy."""
        for case in cases:
            if self._is_contender(case):
                yield self._tuned(case)

    def _is_contender(self, case: Case) -> bool:
        if case.method not in flower.STRATEGIES:
            return case.seed == TUNING_SEED or case.method not in ("one_site", "converged")
        if case.method not in _strategies(case):
            return False
        return case.seed == TUNING_SEED or case.method == self._best_strategy(case)

    def _best_strategy(self, case: Case) -> str:
        names = [name for name in _strategies(case) if name in self._methods]
        return self._best(self._tuned(replace(case, method=name)) for name in names).method

    def _tuned(self, case: Case) -> Case:
        """Flower's strategies share FedAvg's rate, and all other methods that of pooled data."""
        plain = replace(case, method="pooled", alpha=0.0, is_attacked=False, momentum=0.0)
        best = self._best(replace(plain, rate=rate) for rate in RATES)
        if case.method in flower.STRATEGIES:  # averaging allows higher rates
            rates = [rate for rate in RATES if rate >= best.rate]
            best = self._best(replace(plain, method="FedAvg", rate=rate) for rate in rates)
        if case.method == "FedAvgM":
            best = self._best(replace(best, method="FedAvgM", momentum=x) for x in MOMENTA)
        return replace(case, rate=best.rate, momentum=best.momentum)

    def _best(self, cases: Iterable[Case]) -> Case:
        trials = self.rows_of(replace(case, seed=TUNING_SEED) for case in cases)
        return max(trials, key=lambda trial: summary.final_score(trials[trial]))


def _stored_as(case: Case) -> Case:
    """Pooled data is the same for every split."""
    return replace(case, alpha=0.0) if case.method in ("pooled", "converged") else case


def _strategies(case: Case) -> list[str]:
    """On IID data without an attacker, Multi-Krum is only FedAvg with one site fewer."""
    return [name for name in flower.STRATEGIES if case.alpha or name != "MultiKrum"]


def cases(given: argparse.Namespace) -> Iterator[Case]:
    """Yield the chosen runs, and those on pooled data, which set the target."""
    methods = dict.fromkeys(["pooled", *given.methods])
    for values in product(given.workloads, given.alphas, methods, given.seeds):
        case = Case(*values, rounds=given.rounds, inner_steps=given.inner_steps)
        if case.method == "FedAvgM":
            case = replace(case, momentum=MOMENTA[0])
        yield case
        if given.attacked and case.alpha and case.method not in ALONE:
            yield replace(case, is_attacked=True)


def main() -> None:
    """Run what is missing, plot the curves, and print the summary."""
    parser = argument_parser(__doc__)
    usual = [*ALONE, *flower.STRATEGIES, "torchbft"]
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=[*PRETRAINED])
    parser.add_argument("--alphas", nargs="+", type=float, default=[0.0, 0.3], help="0 is IID")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=usual)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--rounds", type=int, default=0)
    parser.add_argument("--inner-steps", type=int, default=0)
    parser.add_argument("--attacked", action="store_true", help="also attack the skewed runs")
    parser.add_argument("--untuned", action="store_true", help="do not tune the references")
    parser.add_argument("--results", type=Path, default=Path("runs/finetuning/results.jsonl"))
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        serve(measure)
        return
    if {*given.methods} & {*flower.STRATEGIES} and not FLOWER_PYTHON.exists():
        parser.error("Flower is not installed; run make flower")
    host = Host()
    runs = StoredRuns(given.results, given.methods)
    chosen = cases(given) if given.untuned else runs.contenders(cases(given))
    curves = summary.curves_of(runs.rows_of(chosen))
    summary.plot(curves, given.results.with_suffix(".svg"))
    found = {setting: summary.summarize(methods) for setting, methods in curves.items()}
    print(json.dumps(found | host.report(), indent=None if given.json else 2))


if __name__ == "__main__":
    main()
