"""Runs with the optional features of format version 2 keep their ids, verify, and resume.

Commit acfa5f1 made every archive used here, with four members on loopback and throwaway keys. Each
holds the ``task.py`` that its run file pins.

1. ``torchbft init --name m0 --port PORT --task task.py:TASK --rounds 8 --inner-steps 4
   --batch-size 8``, with:

   * ``audited-staked``: port 24200, ``Points``, ``--audit-rate 0.5 --exact --stake``, and then
     ``inner_state = "keep"`` in the run file, so that AdamW's state is carried.
   * ``rollouts``: port 24210, ``Echo``.
   * ``gossip``: port 24220, ``Points``, ``--topology complete``.
   * ``mask-overlap``: port 24230, ``Points``, ``--codec mask:parts=2,dense=8 --overlap``.
2. ``init`` and ``request`` for m1 to m3 on the next ports, then ``admit`` by all four.
3. ``torchbft join run.toml --task task.py:TASK`` for each member. Once all had ended three rounds,
   trainers and nodes got SIGKILL.
4. ``tar -cJf NAME.tar.xz NAME``.

A gossip run has no ledger to verify before its last round, so ``gossip-finished`` is
``gossip-stopped`` after the same commit resumed it.
"""

import json

import pytest
from msgspec.structs import replace

from stored_runs import resume
from thinning import further
from torchbft.cli.doctor import run_checks
from torchbft.cli.main import main
from torchbft.primitives.runspec import dump_run, load_run, parse_run
from torchbft.pytorch.task import exact_version
from torchbft.runfile.weaknesses import known_weaknesses
from torchbft.tensors.state import AgreedState
from torchbft.verify.run import verify

RUN_IDS = {
    "audited-staked-stopped": "f40511393255737b33ae1eee38a25ad19928344fbffa3e2b9c750077f64bd9f4",
    "rollouts-stopped": "f74c54847a18e95c0cab5ad6a93b02d7e8357f7ee24cff1088efbdfa7253a2e2",
    "mask-overlap-stopped": "16f0f7427d400281fcac7646bca4eb9bbe6058f7c8c724efb821fafaa3b0ef6f",
    "gossip-stopped": "14be01a552622322296b36666899f3466092a2264d5b0ad24b3d1cf60933005f",
    "gossip-finished": "14be01a552622322296b36666899f3466092a2264d5b0ad24b3d1cf60933005f",
}
LAST_SIGNED_ROOTS = {
    "audited-staked-stopped": "393b806ebef0eb1cb67362d63be8728381b4eb16cf5b062036cc870d6928d928",
    "rollouts-stopped": "70137c00f7164e7407bacf632dd548bfd9e7932b702524f926bc356f38299f24",
    "mask-overlap-stopped": "2c620184fed919bcf4c657c15b0e0dbc9f6a2961fac123af0a8aedec4edb2b8e",
    "gossip-finished": "e738b1e2df0d88e8d8d010eb20db44bfdfa963604dd98416bb21910651824361",
}
GOSSIP_ROOT = "9e93921a0a7c163a2430f29a92f7014e9c184e5f72eb2e910c087339a6040135"


@pytest.mark.parametrize("name", RUN_IDS)
def test_run_id_and_signatures_survive_reading_and_writing(stored_run, name):
    run = load_run(stored_run(name) / "run.toml")
    assert run.run_id.hex() == RUN_IDS[name]
    assert parse_run(dump_run(run)).run_id == run.run_id
    run.check_signed()


@pytest.mark.parametrize("name", LAST_SIGNED_ROOTS)
def test_run_replays_to_its_last_signed_root(stored_run, name):
    verdict = verify(stored_run(name))
    assert verdict.ok, verdict.problems
    assert verdict.checked["rounds aggregated again"] == len(verdict.rounds)
    assert [each.root for each in verdict.rounds if each.root][-1] == LAST_SIGNED_ROOTS[name]


CASES_IN_CI = {
    "audited-staked-stopped": ("verify", "report"),
    "rollouts-stopped": ("status", "report"),
    "mask-overlap-stopped": ("report",),
    "gossip-finished": ("verify",),
}


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (command, name) if command in CASES_IN_CI[name] else further(command, name)
        for command in ("verify", "status", "report")
        for name in LAST_SIGNED_ROOTS
    ],
)
def test_commands_read_a_stored_run(stored_run, capsys, name, command):
    assert main([command, str(stored_run(name)), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("name", "named"),
    [
        (
            "audited-staked-stopped",
            ["raises f", "avoid audits", "false accusations", "keeps its stake", "forged"],
        ),
        ("rollouts-stopped", ["suspend honest workers"]),
        ("mask-overlap-stopped", []),
    ],
)
def test_the_weaknesses_of_a_stored_runs_settings_are_named(stored_run, capsys, name, named):
    directory = stored_run(name)
    run = load_run(directory / "run.toml")
    weaknesses = known_weaknesses(run)
    assert all(part in text for part, text in zip(named, weaknesses, strict=True))
    assert known_weaknesses(replace(run, version=5)) == []
    assert main(["verify", str(directory), "--json"]) == 0
    shown = capsys.readouterr()
    assert json.loads(shown.out)["weaknesses"] == weaknesses
    assert all(text in shown.err for text in weaknesses)
    warnings = [x.detail for x in run_checks(directory / "run.toml") if x.state == "warn"]
    assert set(weaknesses) <= set(warnings)


def test_interrupted_gossip_keeps_its_signatures_and_models(stored_run):
    directory = stored_run("gossip-stopped")
    assert verify(directory).checked["gossip signatures"] == 54
    assert AgreedState.load(directory / "peers/m0/gossip.safetensors").root().hex() == GOSSIP_ROOT
    assert main(["status", str(directory)]) == 0


@pytest.mark.parametrize("command", ["verify", "report"])
def test_commands_say_how_far_interrupted_gossip_has_come(stored_run, capsys, command):
    directory = stored_run("gossip-stopped")
    assert len(verify(directory).problems) == 1
    assert main([command, str(directory)]) == 1
    assert "4 of 8 rounds" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("features")
@pytest.mark.parametrize("name", [name for name in RUN_IDS if name.endswith("stopped")])
def test_interrupted_run_resumes_and_finishes(stored_run, name):
    directory = stored_run(name)
    run = load_run(directory / "run.toml")
    if run.is_exact and run.audit.exact_version != exact_version():
        pytest.skip(f"the run pins {run.audit.exact_version}")
    task = "task.py:Echo" if name.startswith("rollouts") else "task.py:Points"
    join = ("-m", "torchbft.cli.main", "join", "run.toml", "--task", task, "--json", "--name")
    resume(directory, *join, rounds=1 if name.startswith("gossip") else 8)
