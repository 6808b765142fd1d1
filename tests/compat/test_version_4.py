"""What release 0.3.0 stored in format version 4 verifies, exports and resumes.

``recording/record.py`` made the archives, and shows the settings of each.
"""

import json
import shutil

import pytest
from msgspec.structs import replace

from checks import raises
from exporting import export_last_round
from stored_runs import MEMBERS, resume, starts_nodes, summarize
from torchbft.cli.main import main
from torchbft.inference.rendezvous import RankIdentity
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.runfile.weaknesses import known_weaknesses, missing_additions, upgrade_settings
from torchbft.signing.continuation.proposal import propose
from torchbft.signing.round_choice import RoundChoice
from torchbft.verify.parent import checked_start
from torchbft.verify.run import verify
from torchbft.verify.signed_ledger import SignedLedger


def test_a_run_continues_in_the_latest_version(stored_run):
    directory = stored_run("v4-sites")
    ledger = SignedLedger(load_run(directory / "run.toml"), directory)
    child = propose(ledger, directory, RoundChoice(), [], "").run
    assert child.format.is_latest
    assert child.screening
    assert checked_start(child, ledger, directory).root().hex() == child.task.start_root
    with raises(ConfigError, "bad-parent"):
        checked_start(replace(child, version=4), ledger, directory)


@pytest.mark.parametrize("name", ["gossip-finished", "v3-loop", "v4-loop", "embedded-finished"])
def test_doctor_names_what_a_run_lacks_and_a_continued_run_lacks_nothing(stored_run, capsys, name):
    directory = stored_run(name)
    main(["doctor", str(directory), "--json"])
    assert "relays, a signed model configuration" in capsys.readouterr().out
    run = load_run(directory / "run.toml")
    ledger = SignedLedger(run, directory)
    child = propose(ledger, directory, RoundChoice(), upgrade_settings(run), "").run
    assert child.screening
    assert known_weaknesses(child) + missing_additions(child) == []


def test_a_server_derives_the_same_run_from_its_secret():
    seat = RankIdentity.from_secret(b"s" * 32, 0, 4, ("127.0.0.1", 0))
    assert seat.run.run_id.hex()[:16] == "a0a80c7187744439"


@pytest.mark.parametrize("name", ["private", "sites"], ids=["from updates", "from aggregates"])
def test_a_round_without_a_checkpoint_is_exported_after_pruning(stored_run, capsys, name):
    directory = stored_run(f"v4-{name}")
    last_root = [root for root in summarize(directory)["roots"] if root][-1]
    for payloads in directory.glob("peers/*/payloads"):
        shutil.rmtree(payloads)
    command = [*export_last_round(directory), "--force", "--json"]
    assert main(command) == 0
    assert json.loads(capsys.readouterr().out)["root"] == last_root

    for replay in directory.glob("peers/*/replay"):
        shutil.rmtree(replay)
    main(command)
    assert last_root not in capsys.readouterr().out


@starts_nodes
def test_a_run_that_dropped_an_update_resumes_and_keeps_screening(stored_run):
    directory = stored_run("v4-rollouts")
    before = verify(directory).summaries["screening"]
    join = ("-m", "torchbft.cli.main", "join", "run.toml", "--task", "member.py:Echo")
    resume(directory, *join, "--json", "--name")
    after = verify(directory).summaries["screening"]
    assert after.screened > before.screened
    assert after.dropped["m3"] >= before.dropped["m3"] > 0


@starts_nodes
def test_one_process_resumes_from_the_files_of_two_ranks(stored_run):
    directory = stored_run("v4-sharded")
    assert list(directory.glob("peers/m0/optimizer-*/rank-1.safetensors"))
    (result,) = resume(directory, "member.py", "sharded", names=MEMBERS[:1])
    assert result["adam_steps"] > 0
