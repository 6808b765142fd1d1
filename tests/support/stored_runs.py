"""Resume a run that a released version stored."""

import json
import subprocess
import sys

from torchbft.cli.main import main
from torchbft.verify.run import verify

MEMBERS = ("m0", "m1", "m2", "m3")


def resume(directory, *arguments, rounds=8):
    """Run ``python ARGUMENTS NAME`` for each member, check the run, and return their JSON."""
    members = [
        subprocess.Popen([sys.executable, *arguments, name], cwd=directory, stdout=subprocess.PIPE)
        for name in MEMBERS
    ]
    try:
        results = [json.loads(member.communicate(timeout=300)[0]) for member in members]
    finally:
        for member, name in zip(members, MEMBERS, strict=True):
            member.kill()
            main(["leave", str(directory / "run.toml"), "--name", name])
    assert {result["status"] for result in results} == {"finished"}
    verdict = verify(directory)
    assert verdict.ok, verdict.problems
    assert len(verdict.rounds) == rounds
    assert verdict.not_replayed == ()
    assert {result["root"] for result in results} == {verdict.rounds[-1].root}
    return results
