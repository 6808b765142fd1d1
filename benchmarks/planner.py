"""Fit the planner's law of learning, check its plans on other models, and measure overlap's merge.

    python benchmarks/planner.py fit
    python benchmarks/planner.py check [llama256 muon finetuning skewed ten]
    python benchmarks/planner.py merge

Members train in one process, with the product's own round, codecs, merge and outer step. They are
honest and unscreened, and use the rate that is best for one machine with all the data.

* ``fit`` finds the constants of ``runfile/planner/learning.py`` on two Llamas.
* ``check`` trains the plan and a grid of other settings, on models that ``fit`` has not seen. The
  learning is measured. The clock is the planner's own forecast, which ``pretraining.py`` compares
  with real members. Its job has 124M parameters, and steps so long that the run lasts as long as
  that benchmark's.
* ``merge`` compares the merge after a head start with the plain one, which keeps no deviation.

Needs Debian's bible-kjv and dataset-fashion-mnist. Finished runs are kept in ``--out``, so an
interrupted benchmark resumes. After changing code, delete that directory.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

from parts.planner import check, fit, merge
from parts.planner.studies import CHECKED, FITTED
from support.host import Host
from support.results import Results

SEEDS = {"fit": [1], "check": [3], "merge": [4, 5]}
"""The merge and the momentum were chosen on seeds 0 to 2."""


def main() -> None:
    """Run one part."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=SEEDS)
    parser.add_argument("models", nargs="*", help="default: all of the part")
    parser.add_argument("--seeds", nargs="+", type=int)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--out", type=Path, default=Path("runs/planner"))
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    known = FITTED | CHECKED
    if unknown := [name for name in options.models if name not in known]:
        parser.error(f"the models are {', '.join(known)}, got {unknown[0]!r}")
    names = options.models or (CHECKED if options.part == "check" else FITTED)
    studies = {name: known[name] for name in names}
    part = {"fit": fit, "check": check, "merge": merge}[options.part]
    host = Host()
    results = Results(options.out, options.jobs)
    found = part.measure(results, studies, options.seeds or SEEDS[options.part])
    print(
        json.dumps(found | {"host": host.report()})
        if options.json
        else "\n".join(part.lines(found))
    )


if __name__ == "__main__":
    main()
