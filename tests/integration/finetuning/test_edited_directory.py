"""Whatever a member edits in the directory that it hands on, an export is the same or rejected."""

import json
import random
import shutil
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import save_file

from exporting import TOKENS
from torchbft import join
from torchbft.cli.main import main
from torchbft.features.configuration.verifier import log as configuration
from torchbft.features.configuration.verifier import stored_form
from torchbft.net.ports import free_ports
from torchbft.primitives.configuration import entries_of
from torchbft.primitives.formats import of
from torchbft.pytorch.export.configuration import _of_files, check_settings
from torchbft.pytorch.export.model_config import MODEL_CONFIG, MODEL_CONSTANTS
from torchbft.pytorch.export.saved_form import ModelConfig
from torchbft.storage.lock import lock_holder, stop_lock_holder

UP, GATE = (f"model.layers.0.mlp.{x}_proj.weight" for x in ("up", "gate"))
ADDITIONS = {
    "renamed": {UP: GATE, GATE: UP},
    "module": "model.",
    "key_prefix": "x.",
    "metadata": {"x": "1"},
    "parts": {"x": {"library": "state_dict", "files": {}}},
    "auto_map": {"AutoModel": "x.Y"},
}


@pytest.fixture(scope="module", params=["full", "adapter with constants"])
def run(request, tmp_path_factory, transformers, peft, save_model):
    source = save_model("llama", num_hidden_layers=1)
    model = transformers.AutoModelForCausalLM.from_pretrained(source)
    if request.param != "full":
        model = peft.get_peft_model(model, peft.ShiraConfig(r=2, task_type="CAUSAL_LM"))
    optimizer = torch.optim.SGD([x for x in model.parameters() if x.requires_grad], 0.1)
    directory = tmp_path_factory.mktemp("run")
    with chdir(directory):
        sizes = "--rounds 1 --inner-steps 2 --batch-size 4"
        assert main(f"init --name a --port {free_ports(1)[0]} --private {sizes}".split()) == 0
        for tokens in join("run.toml", model, optimizer, private=True).batches(TOKENS):
            model(input_ids=tokens, labels=tokens).loss.backward()
            optimizer.step()
        if pid := lock_holder(Path("peers/a")):
            stop_lock_holder(Path("peers/a"), pid)
    return directory


@pytest.fixture
def exported(run, torchbft, tmp_path):
    """Return the content of an export, or None if it is rejected."""

    def content(path):
        return json.loads(path.read_text()) if path.suffix == ".json" else path.read_bytes()

    def export(*options):
        out = tmp_path / "out"
        shutil.rmtree(out, ignore_errors=True)
        ran = torchbft("export", run, "--out", out, *options)
        assert "Traceback" not in ran.err
        return None if ran.code else {x: content(x) for x in out.rglob("*") if x.is_file()}

    return export


@contextmanager
def edited(path, data):
    before = path.read_bytes()
    path.unlink()
    if data is not None:
        path.write_bytes(data)
    try:
        yield
    finally:
        path.write_bytes(before)


def variants(value):
    """Yield a JSON value with each field changed, deleted or added, also inside JSON texts."""
    if isinstance(value, str) and value.startswith("{"):
        yield from map(json.dumps, variants(json.loads(value)))
    elif isinstance(value, dict):
        yield from (value | {key: new} for key, new in ADDITIONS.items())
        yield dict(zip(value, reversed(value.values()), strict=True))
        for key in value:
            yield {other: x for other, x in value.items() if other != key}
            yield from (value | {key: new} for new in variants(value[key]))
    elif isinstance(value, bool):
        yield not value
    else:
        yield value * 2 if value else 1


def edits_of(path):
    data = path.read_bytes()
    yield None
    yield data[: len(data) // 2]
    for place in random.Random(0).sample(range(len(data)), min(len(data), 3)):
        yield data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :]
    if path.name == MODEL_CONFIG:
        yield from (json.dumps(x).encode() for x in variants(json.loads(data)))
    if path.suffix == ".safetensors":
        end = 8 + int.from_bytes(data[:8], "little")
        for header in (json.dumps(x).encode() for x in variants(json.loads(data[8:end]))):
            padded = header + b" " * (-len(header) % 8)
            yield len(padded).to_bytes(8, "little") + padded + data[end:]


def unnoticed_edits(paths, exported):
    right = exported()
    assert right
    for path in paths:
        for data in list(edits_of(path)):
            with edited(path, data):
                is_wrong = exported() not in (None, right)
            if is_wrong:
                yield path.name, data


@pytest.mark.slow
def test_no_edit_changes_the_export(run, exported, torchbft, tmp_path):
    assert torchbft("export", run, "--out", tmp_path / "x", "--json").data["unchecked"] == []
    paths = [path for path in sorted(run.rglob("*")) if path.is_file()]
    assert next(unnoticed_edits(paths, exported), None) is None


@pytest.mark.slow
def test_an_edit_is_unnoticed_if_the_digests_ignore_it(run, exported, monkeypatch):
    export_form = stored_form.export_form
    files = stored_form.load_model_config(run / "peers/a").files
    monkeypatch.setattr(
        stored_form, "export_form", lambda x, *rest: export_form(replace(x, files=files), *rest)
    )
    assert next(unnoticed_edits([run / "peers/a" / MODEL_CONFIG], exported), None)


@pytest.mark.slow
def test_verify_reports_an_edit_and_its_author_can_still_export(run, exported, torchbft):
    path = run / "peers/a" / MODEL_CONFIG
    assert torchbft("verify", run).code == 0
    with edited(path, json.dumps(json.loads(path.read_text()) | {"metadata": {"x": ""}}).encode()):
        assert torchbft("verify", run).code == 1
        assert exported() is None
        assert exported("--trust-config")


@pytest.mark.parametrize("has_adapter", [False, True])
def test_an_older_run_rejects_keys_that_contradict_the_agreed_state(
    trained, torchbft, tmp_path, transformers, peft, save_model, has_adapter
):
    model = transformers.AutoModelForCausalLM.from_pretrained(save_model("llama"))
    trained(peft.get_peft_model(model, peft.LoraConfig()) if has_adapter else model)
    path = tmp_path / "peers/a" / MODEL_CONFIG
    stored = json.loads(path.read_text())
    save_file({"own": torch.ones(64, 32)}, path.with_name(MODEL_CONSTANTS))
    table = "adapter_keys" if has_adapter else "renamed"
    names = stored.get(table) or {UP: UP, GATE: GATE}
    first, second, *_ = names

    def export(keys, **edits):
        path.write_text(json.dumps(stored | {table: names | keys} | edits))
        return torchbft("export", tmp_path, "--json", "--force")

    assert not any(x.startswith("tensor ") for x in export({}).data["unchecked"])
    assert any("which settings" in x for x in export({}).data["unchecked"])
    assert export({first: names[second], second: names[first]}).code == 2
    assert export({first: names[second], second: names[first]}, module="x.").code == 2
    assert export({"unused": names[first]}, constants={first: "own"}).code == 2
    assert "tensor extra" in export({}, constants={"extra": "own"}).data["unchecked"]


@pytest.mark.parametrize("value", [False, 0, None])
@pytest.mark.parametrize("name", ["attention_bias", "tie_word_embeddings"])
def test_an_older_run_names_deleted_and_added_settings(name, value):
    def config(**settings):
        return ModelConfig("transformers", {"config.json": json.dumps({"width": 8} | settings)})

    signed = entries_of(_of_files(config(**{name: value}, is_encoder_decoder=False)))
    assert check_settings(config(**{name: value}), signed, of(5)) == ("", [], [], [])
    found = check_settings(config(new=1), signed, of(5))
    assert found == ("", [json.dumps(value)], ["config.json: new"], [])
    assert check_settings(replace(config(), module="x."), signed, of(5)).unknown == [
        "x.config.json"
    ]


def test_a_local_tensor_cannot_replace_an_agreed_one(trained, torchbft, tmp_path, monkeypatch):
    model = torch.nn.Sequential(torch.nn.Embedding(300, 6), torch.nn.Linear(6, 2))
    model[1].bias.requires_grad_(False)
    trained(model)
    monkeypatch.setattr("torchbft.cli.export._local_tensors", lambda *_: {"1.bias": torch.ones(2)})
    assert "local-mismatch" in torchbft("export", tmp_path).err


@pytest.mark.slow
def test_verify_checks_the_keys_against_the_layout_without_the_payloads(
    run, torchbft, tmp_path, monkeypatch
):
    pruned = shutil.copytree(run, tmp_path / "pruned")
    for name in ("payloads", "checkpoints"):
        shutil.rmtree(pruned / "peers/a" / name, ignore_errors=True)
    layouts = []
    monkeypatch.setattr(configuration, "check_form", lambda _, __, layout: layouts.append(layout))
    torchbft("verify", pruned)
    (layout,) = layouts
    assert any("up_proj" in name for name in layout.specs)
