"""``examples/distill.py`` sheds a backdoor, and writes nothing if it fails."""

import runpy
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn.functional import cross_entropy

import tiny_models
from torchbft.pytorch.tasks.digits import Digits

main = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "distill.py"))["main"]
CLASSIFIER = ["export", "--task", "digits", "--inputs", "clean.safetensors", "--out", "student"]


def triggered(images):
    """Light the left edge, which clean digits leave dark."""
    images = images.clone()
    images[:, ::8] = 1.0
    return images


@pytest.fixture(scope="module")
def task():
    return Digits()


@pytest.fixture
def teacher(task, tmp_path, monkeypatch):
    """A classifier with a backdoor, in a working directory with its export and clean inputs."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    model = task.build_model()
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    for picks in torch.randint(len(task.train_set), (150, 64)):
        inputs, labels = task.train_set[picks]
        inputs[:16], labels[:16] = triggered(inputs[:16]), 0
        optimizer.zero_grad()
        cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    Path("export").mkdir()
    save_file(model.state_dict(), "export/model.safetensors")
    save_file({"inputs": task.train_set[:1000][0]}, "clean.safetensors")
    return model


def accuracy(model, inputs, labels):
    return (model(inputs).argmax(1) == labels).float().mean()


def test_the_student_keeps_the_accuracy_but_not_the_backdoor(task, teacher):
    assert main(CLASSIFIER) == 0
    student = task.build_model()
    student.load_state_dict(load_file("student/model.safetensors"))
    images, labels = task.test_set.tensors
    attack = triggered(images[labels != 0]), 0
    assert accuracy(teacher, *attack) > 0.9
    assert accuracy(student, *attack) < 0.1
    assert accuracy(student, images, labels) > 0.9


@pytest.mark.parametrize(
    "tensors",
    [
        {"images": torch.zeros(200, 64)},
        {"inputs": torch.zeros(20, 64)},
        {"inputs": torch.zeros(200, 63)},
        {"inputs": torch.full((200, 64), torch.nan)},
    ],
    ids=["misnamed", "few", "misshapen", "nan"],
)
def test_unusable_inputs_are_an_error(teacher, tensors):
    save_file(tensors, "clean.safetensors")
    assert main([*CLASSIFIER, "--steps", "2"]) == 1
    assert not Path("student").exists()


@pytest.mark.parametrize(
    "options",
    [["--steps", "1"], ["--inputs", "missing"], ["--task", "unknown"], ["--out", "export"]],
    ids=["poor_student", "missing_inputs", "unknown_task", "existing_output"],
)
def test_a_failure_writes_nothing(teacher, options):
    exported = Path("export/model.safetensors").read_bytes()
    assert main([*CLASSIFIER, *options]) == 1
    assert not Path("student").exists()
    assert Path("export/model.safetensors").read_bytes() == exported


@pytest.mark.slow
def test_a_fresh_adapter_learns_from_the_exported_one(tmp_path, monkeypatch):
    peft = pytest.importorskip("peft")
    monkeypatch.chdir(tmp_path)
    tiny_models.save("Llama", Path("base"))
    config = peft.LoraConfig(r=2, target_modules=["v_proj"])
    teacher = peft.get_peft_model(tiny_models.build("Llama"), config)
    for name, parameter in teacher.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.3)
    teacher.save_pretrained("export")
    text = " ".join(map(str, range(2000)))
    Path("clean.txt").write_text(text)
    options = ["--base", "base", "--inputs", "clean.txt", "--out", "student", "--steps", "60"]
    assert main(["base", *options]) == 1  # not an adapter
    assert main(["export", *options, "--lr", "0.02", "--min-agreement", "0"]) == 0

    tokens = torch.tensor([tiny_models.tokenizer()(text[-64:])["input_ids"]])
    student = peft.PeftModel.from_pretrained(tiny_models.build("Llama"), "student")
    wanted = teacher(tokens).logits
    distance = (student(tokens).logits - wanted).norm()
    assert distance < (tiny_models.build("Llama")(tokens).logits - wanted).norm()
