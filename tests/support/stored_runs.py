"""Read or resume a run that a released version stored."""

import fcntl
import json
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from torchbft.cli.main import main
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.messages import parse
from torchbft.verify.run import verify
from warm_python import warm_python

MEMBERS = ("m0", "m1", "m2", "m3")


def starts_nodes(test):
    return pytest.mark.slow(pytest.mark.integration(pytest.mark.xdist_group("features")(test)))


def summarize(directory):
    return lasting_findings(verify(directory))


def lasting_findings(verdict):
    """Return the findings of ``verify`` that no later release may change."""
    return {
        "ok": verdict.ok,
        "run_id": verdict.run_id,
        "roots": [each.root for each in verdict.rounds],
        "convicted": list(verdict.convicted),
        "not_replayed": list(verdict.not_replayed),
        "gossip_signatures": verdict.checked.get("gossip signatures", 0),
    }


def replay_ledger(run, blocks):
    """Check each block's hash of the ledger state. Return the kinds of statements and events."""
    application, seen = create_application(run), set()
    for block in (decode_finalized(data).block for data in blocks):
        assert block.app_hash == application.info().last_app_hash, f"height {block.height}"
        result = application.finalize_block(block.height, block.txs, ())
        application.commit()
        seen |= {parse(tx).statement.__struct_config__.tag for tx in block.txs}
        seen |= {type(event).__name__ for event in result.events}
    return seen


@contextmanager
def _signed_ports():
    """Wait until no other checkout on this machine resumes a run, whose ports are signed."""
    with open(Path(tempfile.gettempdir(), "torchbft-stored-runs.lock"), "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@_signed_ports()
def resume(directory, *arguments, rounds=8, names=MEMBERS):
    """Run ``python ARGUMENTS NAME`` for each member, check the run, and return their JSON."""
    members = [
        subprocess.Popen([*warm_python(), *arguments, name], cwd=directory, stdout=subprocess.PIPE)
        for name in names
    ]
    try:
        results = [json.loads(member.communicate(timeout=300)[0]) for member in members]
    finally:
        for member, name in zip(members, names, strict=True):
            member.kill()
            main(["leave", str(directory / "run.toml"), "--name", name])
    assert {result["status"] for result in results} == {"finished"}
    verdict = verify(directory)
    assert verdict.ok, verdict.problems
    assert len(verdict.rounds) == rounds
    assert verdict.not_replayed == ()
    assert {result["root"] for result in results} == {verdict.rounds[-1].root}
    return results
