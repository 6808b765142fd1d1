"""Tiny, randomly initialized language models in directories, and the program as a function."""

import json
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import TensorDataset

from exporting import TOKENS, outputs, pretend_signed
from torchbft import join
from torchbft.cli.main import main
from torchbft.pytorch.export.model_config import save_model_config
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.lora import DEFAULT_TEXT
from torchbft.verify import signed_checkpoint as signed

VOCABULARY = 300


@pytest.fixture(scope="session")
def transformers():
    return pytest.importorskip("transformers")


@pytest.fixture(scope="session")
def peft():
    return pytest.importorskip("peft")


@pytest.fixture(scope="session")
def save_model(transformers, peft, tmp_path_factory):
    """``save_model(kind, **config)`` saves a model and a tokenizer and returns the directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TOKENIZERS_PARALLELISM", "false")
        tokenizer = transformers.GPT2Tokenizer().train_new_from_iterator(
            [DEFAULT_TEXT.read_text()[:20_000]], VOCABULARY, show_progress=False
        )

    def save(kind, auto=transformers.AutoModelForCausalLM, **changes):
        sizes = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
        sizes |= {"vocab_size": VOCABULARY, "bos_token_id": 0, "eos_token_id": 0}
        if kind != "gpt2":
            sizes["intermediate_size"] = 64
        with torch.random.fork_rng():
            torch.manual_seed(0)
            model = auto.from_config(transformers.AutoConfig.for_model(kind, **sizes | changes))
        directory = tmp_path_factory.mktemp(kind)
        model.save_pretrained(directory)
        tokenizer.save_pretrained(directory)
        return directory

    return save


@pytest.fixture(scope="session")
def tiny_gpt2(save_model):
    return save_model("gpt2")


@pytest.fixture
def torchbft(capsys):
    """``torchbft("export", ...)`` runs the program in this process."""

    def run(*arguments):
        capsys.readouterr()
        code = int(main([str(argument) for argument in arguments]))
        out, err = capsys.readouterr()
        data = json.loads(out) if out and "--json" in arguments else None
        return SimpleNamespace(code=code, out=out, err=err, data=data)

    return run


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """Train a model for two rounds, and make its agreed state the one that ``export`` finds."""

    def train(model, **settings):
        folder = tmp_path / "peers" / "a"
        folder.mkdir(parents=True)
        save_model_config(model, folder)
        run = local_run(training={"rounds": 2, "inner_steps": 2, "batch_size": 4}, **settings)
        optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=0.01)
        swarm = join(run, model.train(), optimizer, link=SoloNode(run, samples=len(TOKENS)))
        before = outputs(model)
        model.train()
        for (batch,) in swarm.batches(TensorDataset(TOKENS)):
            optimizer.zero_grad()
            result = model(batch)
            (getattr(result, "logits", result) - 1).square().mean().backward()
            optimizer.step()
        found = signed.SignedCheckpoint(run, swarm.state, folder, True, ())
        pretend_signed(monkeypatch, found)
        assert not outputs(model).equal(before)
        return outputs(model)

    return train
