"""The audit options of the commands, and ``torchbft verify-evidence``."""

import json
import random
from pathlib import Path

import pytest
from msgspec import UNSET
from msgspec.structs import replace

import audit_tasks
from checks import raises
from torchbft.attacks.cheats import ForeignPayload, Interpolated, LowPrecision
from torchbft.features.audit.bench import SoloMember, audit
from torchbft.features.audit.interface import AuditTask, Duty
from torchbft.features.audit.ledger.statements import AuditOpening
from torchbft.features.audit.storage import AuditFiles
from torchbft.features.audit.trainer.evidence import read_evidence, write_evidence
from torchbft.features.audit.trainer.opening import Subject
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.audit.view import audit_view
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Data, Task, dump_run, load_run, new_member, parse_run
from torchbft.protocols.round.ledger import messages as m
from torchbft.report.run_view import RunView
from torchbft.signing.task_pin import pin_task

TASK = f"{audit_tasks.__file__}:Plain"
IDENTITY, VOTING = (SigningKey.derive(bytes(32), name) for name in ("identity", "voting"))


@pytest.fixture(scope="module")
def run():
    draft = audit_tasks.tiny_run(audit={"exact": True})
    draft = replace(draft, members=(new_member("a", IDENTITY, VOTING),))
    return pin_task(draft, TASK).signed("a", IDENTITY)


def signed_opening(run, presented, key=VOTING):
    claim = presented.claim
    head = (1, run.run_id, 0, claim.round, claim.member)
    return m.sign(AuditOpening(*head, 0, claim.digest(), True, presented.full_opening, 1), key)


def evidence_against(run, folder, cheat, key=VOTING):
    member = SoloMember(audit_tasks.Plain(), run, folder, cheat)
    member.train()
    presented = member.present(member.train())
    auditor = MemberAudits(audit_tasks.Plain(), run, "b", folder)
    audit(auditor, folder, presented, signed_opening(run, presented, key))
    return AuditFiles(folder).publish(presented.claim.digest(), "a")


@pytest.fixture(scope="module")
def evidence(run, tmp_path_factory):
    return evidence_against(run, tmp_path_factory.mktemp("evidence"), Interpolated())


@pytest.mark.parametrize(
    ("cheat", "step"), [(LowPrecision, 1), (Interpolated, 2), (ForeignPayload, 4)]
)
def test_evidence_proves_the_wrong_step(torchbft, run, tmp_path, cheat, step):
    path = evidence_against(run, tmp_path, cheat())
    ran = torchbft("verify-evidence", str(path), "--task", TASK, "--json")
    assert ran.code == 0, ran.err
    found = json.loads(ran.out)
    assert (found["proven"], found["member"], found["step"]) == (True, "a", step)


@pytest.mark.parametrize(("step", "state_of"), [(0, 0), (1, 1), (2, 2), (4, 4), (3, 2)])
def test_an_auditor_cannot_frame_an_honest_member(torchbft, run, tmp_path, step, state_of):
    member = SoloMember(audit_tasks.Plain(), run, tmp_path)
    start, presented = member.state, member.present(member.train())
    subject = Subject(presented.claim, start, {})
    before = run_to_end(member.audits.replica.state_before(subject, state_of))
    task = AuditTask(0, Duty.JUDGE, presented.claim, opening_tx=signed_opening(run, presented))
    opening = AuditFiles(tmp_path).path("openings", presented.full_opening).read_bytes()
    write_evidence(tmp_path / "forged", run, task, step, opening, start, before)
    ran = torchbft("verify-evidence", str(tmp_path / "forged"), "--task", TASK)
    assert ran.code == 1
    assert "NOT proven" in ran.out if step == state_of else "[opening-not-committed]" in ran.err


def test_evidence_needs_the_members_own_signature(torchbft, run, tmp_path):
    path = evidence_against(run, tmp_path, LowPrecision(), key=IDENTITY)
    ran = torchbft("verify-evidence", str(path), "--task", TASK)
    assert (ran.code, ran.err.count("error:"), "[evidence-not-signed]" in ran.err) == (1, 1, True)


def test_any_changed_byte_makes_evidence_fail(evidence, tmp_path):
    data, draws = evidence.read_bytes(), random.Random(0)
    places = [*range(20), *range(-60, 0), *(draws.randrange(len(data)) for _ in range(100))]
    variants = [b"", data[:-1], data + b"\0"]
    for place in places:
        changed = bytearray(data)
        changed[place] ^= 1 << draws.randrange(8)
        variants.append(changed)
    for index, variant in enumerate(variants):
        (path := tmp_path / str(index)).write_bytes(variant)
        with raises(DecodeError, "evidence-malformed"):
            read_evidence(path)


def test_evidence_from_another_run_is_rejected(torchbft, run, evidence, tmp_path):
    (other := tmp_path / "other.toml").write_text(dump_run(replace(run, name="other")))
    ran = torchbft("verify-evidence", str(evidence), "--run", str(other), "--task", "missing.py:X")
    assert (ran.code, "[evidence-other-run]" in ran.err) == (1, True)


def test_evidence_runs_no_code_that_the_user_did_not_name(torchbft, evidence, tmp_path):
    torchbft("verify-evidence", str(evidence)).assert_error("task-required")
    (task := tmp_path / "task.py").write_text("raise SystemExit('ran')")
    ran = torchbft("verify-evidence", str(evidence), "--task", f"{task}:Plain")
    ran.assert_error("task-digest-mismatch")


@pytest.mark.parametrize(
    ("options", "code"),
    [
        (("--audit-rate", "0.1", "--exact", "--samples", "100"), "audit-needs-task"),
        (("--audit-rate", "0.1", "--task", TASK, "--private"), "audit-needs-assigned-data"),
        (("--audit-rate", "5", "--task", TASK), "invalid-audit-rate"),
        (("--audit-rate", "nan", "--task", TASK), "invalid-audit-rate"),
        (("--exact", "--task", TASK), "conflicting-options"),
        (("--audit-rate", "1", "--audit-tolerances", "0.1"), "invalid-audit-tolerances"),
        (("--audit-rate", "1", "--audit-tolerances", "0.1,nan"), "invalid-audit-tolerances"),
        (
            ("--audit-rate", "1", "--exact", "--task", TASK.replace("Plain", "Normed")),
            "inexact-layer",
        ),
    ],
)
def test_init_rejects_what_cannot_be_audited(torchbft, tmp_path, options, code):
    torchbft("init", str(tmp_path / "run.toml"), "--name", "a", *options).assert_error(code)
    assert not (tmp_path / "run.toml").exists()


def test_init_writes_the_audit_table(torchbft, tmp_path):
    path = tmp_path / "run.toml"
    ran = torchbft(
        "init",
        str(path),
        "--name",
        "a",
        "--task",
        TASK,
        "--audit-rate",
        "0.05",
        "--exact",
        "--audit-tolerances",
        "1e-3,0",
    )
    assert ran.code == 0, ran.err
    run = load_run(path)
    assert (run.audit.tolerance, run.audit.round_tolerance) == (1e-3, 0)
    assert (run.audit.rate, run.is_exact, bool(run.audit.exact_version)) == (0.05, True, True)
    with raises(ConfigError, "needs-version-2"):
        parse_run(dump_run(replace(run, version=1)))


def test_the_report_says_why_nothing_was_audited(run):
    def note(**fields):
        return audit_view(RunView(Path("run"), {}, spec=replace(run, audit=UNSET, **fields))).note

    assert "private data cannot be replayed" in note(data=Data(mode="private"))
    assert "audits are off" in note(task=Task())


@pytest.mark.slow
def test_calibration_separates_honest_replays_from_cheats(torchbft):
    sizes = ("--rounds", "2", "--inner-steps", "3", "--batch-size", "8")
    ran = torchbft("calibrate", "audit", "--task", TASK, *sizes, "--json")
    assert ran.code == 0, ran.err
    found = json.loads(ran.out)
    honest, cheats = ([e["step"] for e in found[key].values()] for key in ("honest", "cheats"))
    assert max(honest) < found["tolerance"] < min(cheats)
