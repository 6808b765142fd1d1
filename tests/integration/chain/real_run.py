"""Set up a run of four members with the ``chain`` commands, and train it in real processes.

Usage: ``real_run.py DIRECTORY RPC_URL``.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "support"))

from msgspec.structs import replace

from chain_runs import local_chain
from torchbft.cli.main import main
from torchbft.features.chain.contract.client import Contract
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.features.chain.contract.wallet import KEY_FILE, load_key
from torchbft.local.swarm import SwarmPlan, create_local_run, run_swarm
from torchbft.primitives.runspec import dump_run

out, url = Path(sys.argv[1]), sys.argv[2]
local = create_local_run(SwarmPlan(out, peers=4, rounds=12, inner_steps=5))


def chain(command, *arguments):
    assert main(["chain", command, str(out / "run.toml"), *arguments]) == 0


for name in local.names:
    chain("key", "--name", name)
keys = {name: load_key(local.peer_directory(name) / KEY_FILE) for name in local.names}
run = local_chain.on_chain(local.run, keys, confirmations=0)
run = replace(run, timing=replace(run.timing, commit_floor=30.0, attest_floor=30.0))
for name, own in local.keys.items():
    run = run.signed(name, own.identity)
local.run = run
(out / "run.toml").write_text(dump_run(run))
local_chain.give_coins(Contract(Deployment(run), url), *keys.values())

chain("deploy", "--name", local.names[0], "--rpc", url)
chain("deposit", "--name", local.names[0], "--pool", "--amount", "50000")
for name in local.names:
    chain("deposit", "--name", name, "--rpc", url)
status, _ = run_swarm(local, local.names, seconds=300, quiet=True)
assert status == "finished", status
