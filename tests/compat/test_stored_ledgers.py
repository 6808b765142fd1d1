"""The ledgers that each release stored replay block by block to the same hashes."""

import pytest
from msgspec.structs import replace

from stored_runs import replay_ledger
from torchbft.primitives import formats
from torchbft.primitives.runspec import load_run
from torchbft.protocols.round.ledger.kinds import all_kinds
from torchbft.storage.wal import read_log

SIGNED_UNTIL_VERSION_4 = {"screen", "screen-timeout"}


@pytest.mark.parametrize(
    ("version", "real_runs", "unused"),
    [
        (3, ("public", "chain"), set()),
        (4, ("public", "chain", "sites"), set()),
        (5, ("public", "chain", "sites", "relayed", "trainer"), SIGNED_UNTIL_VERSION_4),
        (6, ("public", "chain", "sites", "relayed", "trainer"), SIGNED_UNTIL_VERSION_4),
        (7, ("public", "chain", "sites", "relayed", "trainer"), SIGNED_UNTIL_VERSION_4),
        (8, ("public", "chain", "sites", "relayed", "trainer"), SIGNED_UNTIL_VERSION_4),
    ],
    ids=["v3", "v4", "v5", "v6", "v7", "v8"],
)
def test_the_ledgers_replay_and_hold_every_kind_of_statement(
    stored_run, version, real_runs, unused
):
    simulated = stored_run(f"v{version}-ledgers").glob("*.toml")
    logs = {path: path.with_suffix(".log") for path in simulated}
    for name in real_runs:
        directory = stored_run(f"v{version}-{name}", only=("run.toml", "peers/m0/blocks.log"))
        logs[directory / "run.toml"] = directory / "peers/m0/blocks.log"
    seen = set()
    for run, log in logs.items():
        seen |= replay_ledger(load_run(run), read_log(log, strict=False))
    accepted = (x for x, kind in all_kinds().items() if formats.of(version).has(kind.needs))
    tags = {x.__struct_config__.tag for x in accepted}
    assert tags - seen == {"root", *unused}  # root votes reach the ledger only as a certificate


def test_a_ledger_does_not_replay_under_other_rules(stored_run):
    directory = stored_run("v3-ledgers", only=("0.toml", "0.log"))
    run = replace(load_run(directory / "0.toml"), version=2)
    with pytest.raises(AssertionError):
        replay_ledger(run, read_log(directory / "0.log"))
