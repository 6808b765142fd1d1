"""LoRA fine-tuning by real members: the demo, the example, and the adapters that they export."""

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from torchbft.net.ports import free_ports
from torchbft.pytorch.task import evaluate
from torchbft.pytorch.tasks import DEFAULT_LANGUAGE_MODEL
from torchbft.pytorch.tasks.lora import DEFAULT_TEXT, LoraFineTuning
from warm_python import WITH_FRAMEWORKS, warm_python

EXAMPLE = Path(__file__).parents[3] / "examples" / "finetune_lora.py"
TIMEOUT = 3000

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]


def run_python(python, *arguments):
    command = [*python, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    return done.stdout


def check_demo(torchbft, peft, out, model, text, *options):
    needs_download = not Path(model).is_dir()
    python = warm_python() if needs_download else warm_python(WITH_FRAMEWORKS)
    printed = run_python(
        python, "-m", "torchbft.cli.main", "demo", "--data", "lora", "--peers", 4, "--byzantine", 1,
        "--json", "--out", out, *options,
    )  # fmt: skip
    result = json.loads(printed)
    assert result["honest_roots_equal"]
    assert result["ledger_verified"], result["problems"]
    assert result["down_weighted"] == result["liars"]
    assert result["loss"] < result["loss_before"]
    assert 0 < result["payload_bytes"] <= 1.05 * result["trainable_bytes"]
    shown = re.search(r">loss</span><b>(\d+\.\d{4})<", Path(result["report"]).read_text())
    assert float(shown[1]) == pytest.approx(result["loss"], abs=2e-4)
    exported = torchbft("export", out, "--json").data
    assert (exported["root"], exported["final"]) == (result["root"], True)
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(out / "export")
    loss, accuracy = evaluate(LoraFineTuning(model, text), loaded)
    assert loss == pytest.approx(result["loss"], abs=1e-4)
    assert 100 * accuracy == pytest.approx(result["accuracy"], abs=0.1)
    return result


def test_the_demo_fine_tunes_a_local_model_despite_an_attacker(torchbft, peft, tiny_gpt2, tmp_path):
    options = ("--model", tiny_gpt2, "--rounds", 3, "--batch-size", 8)
    result = check_demo(torchbft, peft, tmp_path / "run", str(tiny_gpt2), DEFAULT_TEXT, *options)
    drop_without_attacker = result["loss_before"] - result["reference_loss"]
    assert result["loss_before"] - result["loss"] >= 0.8 * drop_without_attacker > 0
    assert result["undefended_loss"] > result["loss_before"] > result["honest_only_loss"]


def test_the_demo_fine_tunes_distilgpt2_despite_an_attacker(torchbft, peft, tmp_path):
    text = tmp_path / "text.txt"
    text.write_text(DEFAULT_TEXT.read_text()[:7_000])  # 3 windows to evaluate instead of 24
    options = ("--rounds", 2, "--inner-steps", 2, "--batch-size", 2, "--text", text)
    # Judging would take minutes. The local model's test has it.
    options += ("--no-references", "--no-screening")
    check_demo(torchbft, peft, tmp_path / "run", DEFAULT_LANGUAGE_MODEL, text, *options)


def losses_in(printed):
    return [float(loss) for loss in re.findall(r"held-out loss (\d+\.\d+)", printed)]


def test_the_example_learns_alone(tiny_gpt2, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [EXAMPLE.name, "--model", str(tiny_gpt2)])
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    losses = losses_in(capsys.readouterr().out)
    assert len(losses) == 5
    assert losses[-1] < losses[0]


def test_the_example_joins_a_run_whose_adapter_can_be_exported(
    torchbft, peft, tiny_gpt2, tmp_path, monkeypatch
):
    run_file, (port,) = tmp_path / "run.toml", free_ports(1)
    sizes = ("--rounds", 2, "--inner-steps", 2, "--batch-size", 2, "--rule", "mean")
    assert torchbft("init", run_file, "--name", "a", "--port", port, "--private", *sizes).code == 0
    monkeypatch.setattr(sys, "argv", [EXAMPLE.name, str(run_file), "--model", str(tiny_gpt2)])
    try:
        script = runpy.run_path(str(EXAMPLE), run_name="__main__")
        exported = torchbft("export", tmp_path, "--json").data
    finally:
        torchbft("leave", run_file)
    assert exported["root"] == script["swarm"].state.root().hex()
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "export")
    tokens = script["held_out"].cpu()
    assert loaded(tokens).logits.equal(script["model"].cpu().eval()(tokens).logits)
