"""Make the benchmark scripts importable, as they are to each other when run."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3] / "benchmarks"))
