"""The runs that ``recording/record.py`` stores for each release verify and resume."""

import json
from functools import cache
from itertools import product

import pytest

from stored_runs import MEMBERS, lasting_findings, resume, starts_nodes
from thinning import further
from torchbft.cli.main import main
from torchbft.primitives.runspec import dump_run, load_run, parse_run
from torchbft.verify.run import verify

VERSIONS = (4, 5, 6, 7, 8)
RESUMED = [x if x in (VERSIONS[0], VERSIONS[-2]) else further(x) for x in VERSIONS]
"""CI resumes the oldest version, and the one that users upgrade from."""
RUNS = (
    *("public", "chain", "loop", "sites", "sharded", "private"),
    *("rollouts", "trainer", "lightning", "gossip"),
)
LATER_RUNS = (
    *((5, "relayed"), (6, "relayed"), (6, "planned")),
    *((7, "relayed"), (7, "planned"), (7, "masked")),
    *((8, "relayed"), (8, "planned"), (8, "masked"), (8, "uneven")),
)
RECEIPTS = ("chat", "stream", "completion", "embedding")

verify_once = cache(verify)


@pytest.fixture(params=VERSIONS)
def version(request):
    return request.param


@pytest.mark.parametrize(("version", "name"), [*product(VERSIONS, RUNS), *LATER_RUNS])
def test_a_run_keeps_its_id_and_replays_to_the_same_roots(shared_run, version, name):
    directory = shared_run(f"v{version}-{name}")
    expected = json.loads((directory / "expected.json").read_text())
    assert lasting_findings(verify_once(directory)) == expected
    assert expected["gossip_signatures"] or (expected["ok"] and any(expected["roots"]))
    run = parse_run(dump_run(load_run(directory / "run.toml")))
    assert (run.version, run.run_id.hex()) == (version, expected["run_id"])


def test_a_run_for_serving_keeps_its_signature(stored_run, version):
    run = load_run(stored_run(f"v{version}-serving") / "run.toml")
    assert run.serve is True
    assert run.countersigned_by() == ("m0",)


@starts_nodes
@pytest.mark.parametrize("version", RESUMED)
def test_a_continued_run_resumes_between_two_saves(stored_run, version):
    results = resume(stored_run(f"v{version}-sites"), "member.py", "site", rounds=10)
    assert all(result["averaged"] > 0 for result in results)


@starts_nodes
@pytest.mark.parametrize("version", RESUMED)
def test_a_private_member_resumes_with_its_accountant(stored_run, version):
    (result,) = resume(stored_run(f"v{version}-private"), "member.py", "private", names=MEMBERS[:1])
    assert result["accounted_steps"] >= 3 * 4, "every round that was sent"


@starts_nodes
def test_a_public_run_resumes_with_its_guest(stored_run):
    join = "-m torchbft.cli.main join run.toml --task member.py:DropoutPoints --json --name"
    resume(stored_run("v5-public"), *join.split(), rounds=48, names=[*MEMBERS, "guest"])


@starts_nodes
def test_a_loop_resumes_with_its_optimizer(stored_run):
    results = resume(stored_run("v5-loop"), "member.py", "loop", rounds=12)
    assert all(result["adam_steps"] > 0 for result in results)


@starts_nodes
@pytest.mark.parametrize("version", RESUMED[2:])
def test_a_planned_run_resumes_at_its_step(stored_run, version):
    results = resume(stored_run(f"v{version}-planned"), "member.py", "pretrainer", rounds=12)
    assert all(result["first_step"] >= 5 * 4 for result in results)


@pytest.mark.parametrize("name", ["public", "sites", "serving"])
def test_status_reads_a_run(shared_run, version, capsys, name):
    assert main(["status", str(shared_run(f"v{version}-{name}")), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)


def test_a_continued_run_has_its_parent_and_its_signed_metrics(shared_run, version):
    checked = verify_once(shared_run(f"v{version}-sites")).checked
    assert checked["links to a parent run"] == 1
    assert checked["signed metrics"] > 0


@pytest.mark.parametrize(
    ("name", "has_drops"), [("public", True), ("rollouts", True), ("sites", False)]
)
def test_screening_drops_the_updates_that_version_4_dropped(shared_run, name, has_drops):
    verdict = verify_once(shared_run(f"v4-{name}"))
    assert verdict.ok
    assert verdict.checked["screened rounds"] > 0
    assert ("m3" in verdict.summaries["screening"].dropped) == has_drops


@pytest.mark.parametrize(
    ("version", "name"), [*product(VERSIONS[1:], RECEIPTS), (8, "json"), (8, "tool")]
)
def test_a_receipt_verifies_for_its_own_request_only(stored_run, version, name):
    path = stored_run(f"v{version}-receipts") / f"{name}.json"
    command = ["verify-receipt", str(path), "--run", str(path.with_suffix(".toml"))]
    assert main(command) == 0
    answer = json.loads(path.read_text())
    answer["request"]["extra_body"]["nonce"] = "another"
    path.write_text(json.dumps(answer))
    assert main(command) == 1
