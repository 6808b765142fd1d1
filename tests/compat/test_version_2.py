"""A run stored in format version 2 keeps its id, replays and exports.

``data/version-2-unfrozen.tar.xz`` is a finished run of ``Members`` in
``tests/unit/node/test_frozen_runs.py``, without its keys: four members train a head for two rounds
and then unfreeze the layer below it.
"""

from safetensors.torch import load_file

from torchbft.cli.main import main
from torchbft.verify.run import verify

RUN_ID = "84c1f23b9ea1aaf8aaf9a4eff62d5295ae29735051aee03ee8090b67bc097272"
FINAL_ROOT = "f134d3b038ce479d2ddbc607c0dd12835e23f3a4565a0995c7f0008e8495c232"


def test_a_run_with_frozen_tensors_replays_to_its_final_root(stored_run):
    verdict = verify(stored_run("version-2-unfrozen"))
    assert verdict.ok, verdict.problems
    assert (verdict.run_id, verdict.rounds[-1].root) == (RUN_ID, FINAL_ROOT)
    assert verdict.checked["rounds aggregated again"] == 4


def test_a_run_with_frozen_tensors_exports_all_of_them(stored_run):
    directory = stored_run("version-2-unfrozen")
    assert main(["export", str(directory)]) == 0
    exported = load_file(directory / "export/model.safetensors")
    assert sorted(exported) == ["0.bias", "0.weight", "2.bias", "2.weight"]
