"""``export`` writes only a state whose root a quorum signed. Uses stored version 1 runs."""

import dataclasses
import shutil
import tarfile
from pathlib import Path

import pytest
from safetensors.torch import load_file

from torchbft.primitives.site_metrics import SiteReport
from torchbft.pytorch.task import evaluate, load_task
from torchbft.storage.metrics_file import append_record
from torchbft.tensors.state import AgreedState
from torchbft.verify.run import verify

STORED = Path(__file__).parents[2] / "compat" / "data"


def unpack(name, directory):
    with tarfile.open(STORED / f"{name}.tar.xz") as archive:
        archive.extractall(directory, filter="tar")
    return directory / name


@pytest.fixture
def run(tmp_path):
    return unpack("embedded-finished", tmp_path)


def forge(checkpoint, to=None):
    state = AgreedState.load(checkpoint)
    dataclasses.replace(state, parameters_D=state.parameters_D + 1).save(to or checkpoint)


@pytest.mark.parametrize("name", ["embedded-finished", "cometbft-finished", "embedded-stopped"])
def test_a_stored_run_exports_its_last_signed_model_without_payloads(torchbft, tmp_path, name):
    run = unpack(name, tmp_path)
    last = [item for item in verify(run).rounds if item.root][-1]
    for payloads in run.glob("peers/*/payloads"):
        shutil.rmtree(payloads)
    chosen = () if name.endswith("finished") else ("--round", last.round)
    result = torchbft("export", run, *chosen, "--json").data
    assert (result["round"], result["root"]) == (last.round + 1, last.root)
    assert result["final"] == name.endswith("finished")
    task = load_task("digits")
    exported, agreed = task.build_model(), task.build_model()
    exported.load_state_dict(load_file(result["weights"]), strict=True)
    checkpoint = f"peers/{result['member']}/checkpoints/round-{result['round']}.safetensors"
    AgreedState.load(run / checkpoint).load_into(agreed)
    assert evaluate(task, exported) == evaluate(task, agreed)


@pytest.mark.parametrize("name", ["embedded-finished", "embedded-stopped"])
def test_verify_and_the_best_round_say_if_the_run_is_unfinished(torchbft, tmp_path, name):
    run = unpack(name, tmp_path)
    is_finished = name.endswith("finished")
    for folder in run.glob("peers/*"):
        append_record(folder, SiteReport(1, folder.name, {"loss": 1.0}))
    verified = torchbft("verify", run, "--json")
    assert verified.data["finished"] == is_finished
    assert verified.code == 0
    assert torchbft("verify", run).out.startswith("verified: ") == is_finished
    for options in ((), ("--best",)):
        ran = torchbft("export", run, "--force", *options)
        assert (ran.code, "run-unfinished" in ran.err) == ((0, False) if is_finished else (3, True))
        assert (run / "export").exists() == is_finished


def test_forged_and_unsigned_checkpoints_are_passed_over(torchbft, run):
    root = verify(run).rounds[-1].root
    last = run / "peers/peer-1/checkpoints/round-3.safetensors"
    forge(last, to=last.with_name("round-4.safetensors"))
    forge(last)
    (run / "peers/peer-2/checkpoints/round-3.safetensors").write_bytes(b"damaged")
    ran = torchbft("export", run, "--json")
    assert (ran.data["member"], ran.data["round"], ran.data["root"]) == ("peer-3", 3, root)
    assert "peer-1" in ran.err
    assert "peer-2" in ran.err


@pytest.mark.parametrize("damage", [Path.unlink, forge])
def test_a_lost_last_checkpoint_is_rebuilt_or_nothing_is_written(torchbft, run, damage):
    root = verify(run).rounds[-1].root
    damage(run / "peers/peer-2/checkpoints/round-3.safetensors")
    ran = torchbft("export", run, "--name", "peer-2", "--json")
    assert (ran.data["round"], ran.data["root"], ran.data["final"]) == (3, root, True)

    shutil.rmtree(run / "export")
    for payloads in run.glob("peers/*/payloads"):
        shutil.rmtree(payloads)
    assert (run / "peers/peer-2/checkpoints/round-2.safetensors").exists()
    ran = torchbft("export", run, "--name", "peer-2")
    assert (ran.code, "round-not-kept" in ran.err) == (4, True)
    assert not (run / "export").exists()


@pytest.mark.parametrize(
    ("fault", "code"), [("forged", 4), ("damaged logs", 4), ("no logs", 2), ("edited run file", 2)]
)
def test_nothing_is_written_without_a_signed_checkpoint(torchbft, run, fault, code):
    for path in run.glob("peers/*/checkpoints/*") if fault == "forged" else ():
        forge(path)
    for path in run.glob("peers/*/payloads") if fault == "forged" else ():
        shutil.rmtree(path)
    for log in run.glob("peers/*/blocks.log"):
        if fault == "damaged logs":
            log.write_bytes(log.read_bytes()[:40] + b"flip" + log.read_bytes()[44:])
        elif fault == "no logs":
            log.unlink()
    if fault == "edited run file":
        text = (run / "run.toml").read_text()
        (run / "run.toml").write_text(text.replace("rounds = 3", "rounds = 2"))
    ran = torchbft("export", run)
    assert (ran.code, ran.out) == (code, "")
    assert not (run / "export").exists()


def test_an_existing_file_is_overwritten_only_with_force(torchbft, run, tmp_path):
    out = tmp_path / "mine.safetensors"
    out.write_bytes(b"precious")
    assert torchbft("export", run, "--out", out).code == 2
    assert out.read_bytes() == b"precious"
    assert torchbft("export", run, "--out", out, "--force").code == 0
    assert load_file(out)
    (tmp_path / "ordinary").touch()
    assert out.stat().st_mode == (tmp_path / "ordinary").stat().st_mode


def test_wrong_arguments_are_usage_errors(torchbft, run, tmp_path):
    assert torchbft("export", run, "--name", "nobody").code == 2
    assert torchbft("export", run, "--out", run / "run.toml").code == 2
    assert torchbft("export", tmp_path / "nowhere").code == 2
