"""Four sites with different data: what each ends with, alone, together and under attack.

    python benchmarks/sites.py --data DIR
    python benchmarks/sites.py --short

DIR has the four files processed.*.data of the UCI dataset "Heart Disease" (Janosi, Steinbrunn,
Pfisterer and Detrano 1988; CC BY 4.0). Without it, the job ``hospitals`` is left out. Needs
Debian's dataset-fashion-mnist.

A figure is a site's held-out quality in points out of 100. torchbft has the defaults for private
data. All methods have the same optimizer, rate and class prior. ``flower`` is the best of FedAvg,
FedAvgM and FedAdam for the job, and ``pooled`` trains until it stops gaining. Under attack, each
site is the attacker on one of four seeds. A tuned model is what ``Swarm.tune`` gives a site after
the run. The defaults and the references' settings were chosen on seeds below 10, and the defaults
without the job ``survival``.

Each run is stored as it ends, so an interrupted benchmark resumes.

The spread is the standard deviation of FedAvg's mean site over the seeds. The gap closed is the
share of pooled data's gain over training alone that torchbft reaches. The worst pair is the two
honest sites that do worst on their own, which is about what a defence can promise. Gossip runs on
the complete graph, and its closing round is not screened.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from parts.sites import jobs, plan, plot, summary, tuning
from parts.sites.runs import play
from support.arguments import argument_parser
from support.results import Results

SHORT_JOBS = ("own_classes", "survival")


def main() -> None:
    """Run what is missing, and print the tables."""
    parser = argument_parser(__doc__)
    parser.add_argument("--data", type=Path, help="the directory of the hospitals' files")
    parser.add_argument("--only", nargs="+", choices=jobs.JOBS, metavar="JOB", help="these jobs")
    parser.add_argument("--short", action="store_true", help="one seed, no tuning, and two jobs")
    parser.add_argument("--jobs", type=int, default=2, help="processes")
    parser.add_argument("--results", type=Path, default=Path("runs/sites"))
    parser.add_argument("--plot", type=Path, help="an SVG or PNG file; needs matplotlib")
    given = parser.parse_args()

    names = [*(given.only or (SHORT_JOBS if given.short else jobs.JOBS))]
    if "hospitals" in names and given.data is None and not given.only:
        print("hospitals is left out, because it needs --data", file=sys.stderr)
        names.remove("hospitals")
    if "hospitals" in names and (error := jobs.hospital_files_error(given.data)):
        parser.error(error)

    stored = Results(given.results, given.jobs)
    data_of = {name: str(given.data) if name == "hospitals" else "" for name in names}
    variants = dict.fromkeys(names, tuning.UNTUNED) if given.short else tuning.tune(stored, data_of)
    cases = [case for name in names for case in plan.cases(name, is_short=given.short)]
    calls = [(*case, variants[case.job].get(case.method, ""), data_of[case.job]) for case in cases]
    results = dict(zip(cases, stored.map(play, calls), strict=True))
    found = {x: summary.summarize(x, results) | {"variants": variants[x]} for x in names}
    if given.plot:
        plot.plot(found, given.plot)
    print(json.dumps(found) if given.json else summary.tables(found))


if __name__ == "__main__":
    main()
