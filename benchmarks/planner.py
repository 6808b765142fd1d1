"""Fit the planner's law of learning, check its plans on other models, and measure overlap's merge.

    python benchmarks/planner.py fit
    python benchmarks/planner.py check [llama112 gpt-muon ...]
    python benchmarks/planner.py merge

Members are honest, and use the rate that is best for one machine with all the data. In ``fit`` and
``merge`` they train unscreened in one process, with the product's round, codecs and outer step.

* ``fit`` finds the constants of ``runfile/planner/learning.py`` on two Llamas for each optimizer.
* ``check`` runs real members with the plan, and with the other choice of overlap, on models that
  ``fit`` has not seen. Devices and links are emulated as in ``pretraining.py``, and it has the same
  needs. Run it on an idle machine.
* ``merge`` compares the merge after a head start with the plain one, which keeps no deviation.

Needs Debian's bible-kjv. Finished runs are kept in ``--out``, so an
interrupted benchmark resumes. After changing code, delete that directory.
"""

from __future__ import annotations

import json
from pathlib import Path

from parts.planner import check, fit, merge
from parts.planner.studies import CHECKED, FITTED, RANGED
from support.arguments import argument_parser
from support.host import Host
from support.results import Results

SEEDS = {"fit": [1], "check": [3], "merge": [4, 5]}
"""The merge and the momentum were chosen on seeds 0 to 2."""


def main() -> None:
    """Run one part."""
    parser = argument_parser(__doc__)
    parser.add_argument("part", choices=SEEDS)
    parser.add_argument("models", nargs="*", help="default: all of the part")
    parser.add_argument("--seeds", nargs="+", type=int)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--out", type=Path, default=Path("runs/planner"))
    options = parser.parse_args()
    known = FITTED | RANGED | CHECKED
    if unknown := [name for name in options.models if name not in known]:
        parser.error(f"the models are {', '.join(known)}, got {unknown[0]!r}")
    defaults = {"fit": FITTED, "check": CHECKED, "merge": ("llama32", "llama64")}
    names = options.models or defaults[options.part]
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
