"""Accuracy of aggregation rules under attack. Equivalent to ``torchbft bench accuracy``.

    python benchmarks/accuracy.py                      the grid `digits`, as a table
    python benchmarks/accuracy.py --json               the same as one JSON object
    python benchmarks/accuracy.py adaptive --jobs 1    another grid, or your own TOML file

Results are appended to runs/bench-GRID/results.jsonl, so an interrupted run resumes. Exits with 1
if the grid has a target that is missed.
"""

import sys

from torchbft.cli.main import main

if __name__ == "__main__":
    sys.exit(main(["bench", "accuracy", *sys.argv[1:]]))
