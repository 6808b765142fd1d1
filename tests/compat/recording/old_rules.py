"""Let a release compute the results of the transitions in an unpacked ``old-rules`` archive.

    git archive RELEASE src | tar -x -C /tmp/release
    PYTHONPATH=/tmp/release/src python tests/compat/recording/old_rules.py DIRECTORY

Each JSON file has a ledger state and a block, from a scenario in which one format flag decides the
next state. This writes that state's SHA-256 into the files of the release's own format version.
Releases up to 0.2.0 also need the package ``tomli_w``.
"""

import hashlib
import json
import sys
from pathlib import Path

from torchbft.primitives import runspec
from torchbft.primitives.wire import encode

try:
    from torchbft.protocols.round.ledger.state import decode_state
    from torchbft.protocols.round.ledger.transition import apply_block
except ImportError:  # before version 3
    from torchbft.protocols.round.state import decode_state

    try:
        from torchbft.protocols.round.transition import apply_block
    except ImportError:
        from torchbft.protocols.round.reader import apply_block


def record(path):
    case = json.loads(path.read_text())
    if case["version"] != getattr(runspec, "LATEST_VERSION", 1):
        return
    encoded = bytes.fromhex(case["state"])
    state = decode_state(encoded)
    assert encode(state) == encoded, f"{path.name}: the release reads another state"
    applied = apply_block(state, [*map(bytes.fromhex, case["txs"])])
    case["next_state_sha256"] = hashlib.sha256(encode(applied.state)).hexdigest()
    path.write_text(json.dumps(case, indent=1))
    print(f"recorded {path.name}")


if __name__ == "__main__":
    for path in sorted(Path(sys.argv[1]).glob("*.json")):
        record(path)
