"""The tasks and scripts of the stored runs: ``python member.py SCRIPT NAME``.

Each archive has its own copy. ``STEP_SECONDS`` slows a member down, and ``CHEAT`` scales its loss.
"""

import json
import math
import os
import sys
import time

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import torchbft
from torchbft.pytorch.tasks.rl import Characters

TOKENS = torch.randint(16, (256, 8), generator=torch.Generator().manual_seed(0))
LABELS = (TOKENS[:, 0] > TOKENS[:, 1]).long()
EDITED_STEP = 6


def pause(*_):
    time.sleep(float(os.environ.get("STEP_SECONDS", 0)))


def portable(model):
    """Give the model weights that are bitwise identical on every CPU."""
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        parameter.data = torch.randint(-16, 17, parameter.shape, generator=generator) / 64
    return model


class Points(torchbft.Task):
    train_set = TensorDataset(TOKENS / 8 - 1, LABELS)

    def build_model(self):
        return portable(nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2)))

    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.01)

    def loss(self, model, batch, rng):
        pause()
        scale = float(os.environ.get("CHEAT", 1))
        return scale * cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model):
        x, y = self.train_set.tensors
        return cross_entropy(model(x), y).item(), None


class DropoutPoints(Points):
    def build_model(self):
        return nn.Sequential(nn.Dropout(0.125), super().build_model())


class Echo(torchbft.rl.Task):
    prompts, tokenizer = ["a", "b", "c"] * 8, Characters("abc")
    max_new_tokens, group_size, lr = 1, 4, 0.1

    def build_model(self):
        return nn.Embedding.from_pretrained(torch.zeros(4, 4), freeze=False)

    def reward(self, prompt, completion):
        return float(completion == prompt)


def loop_model():
    """Half of the embedding's rows get no gradient, and module 3 is local."""
    hidden = nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))
    return nn.Sequential(nn.EmbeddingBag(32, 8), hidden, nn.BatchNorm1d(8), nn.Linear(8, 2))


def loop(name):
    model = loop_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    schedulers = [scheduler, plateau]
    swarm = torchbft.join("run.toml", model, optimizer, schedulers, name=name, private=True)
    swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]))

    @swarm.on_round
    def step_schedulers(*_):
        scheduler.step()
        plateau.step(1.0)

    first = {}
    for tokens, labels in swarm.batches(TensorDataset(TOKENS, LABELS)):
        first = first or {
            "adam_steps": adam_steps(optimizer),
            "head": model[3].bias.tolist(),
            "scheduler_steps": [each.last_epoch for each in schedulers],
            "round": swarm.round,
        }
        pause()
        optimizer.zero_grad()
        cross_entropy(model(tokens), labels).backward()
        optimizer.step()
    return swarm, first


def adam_steps(optimizer):
    return max((int(state["step"]) for state in optimizer.state.values()), default=0)


def site(name):
    """Judge updates, share metrics, and keep a moving average of the weights."""
    model = Points().build_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    average = torch.optim.swa_utils.AveragedModel(model)
    options = {"name": name, "private": True, "keep": {"average": average}}
    swarm = torchbft.join("run.toml", model, optimizer, **options)
    restored = {"averaged": int(average.n_averaged)}
    swarm.score_with(
        lambda model, batch: cross_entropy(model(batch[0]), batch[1]), Points.train_set
    )
    swarm.keep_best("loss")
    auroc = math.nan if name == "m1" else 0.5  # as at a site with one class
    swarm.on_round(lambda _: ({"loss": Points().evaluate(model)[0], "auroc": auroc}, len(LABELS)))
    for batch in swarm.batches(Points.train_set):
        optimizer.zero_grad()
        Points().loss(model, batch, None).backward()
        optimizer.step()
        average.update_parameters(model)
    return swarm, restored


def pretrainer(name):
    """Loop over steps with a batch function. m3 has other initial weights, and all edit a bias."""
    model = Points().build_model()
    if name == "m3":
        nn.init.zeros_(model[0].weight)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    swarm = torchbft.join("run.toml", model, optimizer, name=name)
    x, y = Points.train_set.tensors

    def get_batch():
        rows = torch.randint(len(y), (8,))
        return x[rows], y[rows]

    swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]), get_batch)
    first = {}
    for step in swarm.steps():
        first = first or {"first_step": step}
        if step == EDITED_STEP:
            with torch.no_grad():
                model[2].bias.add_(1.0)
        optimizer.zero_grad()
        Points().loss(model, get_batch(), None).backward()
        optimizer.step()
    return swarm, first


def uneven(name):
    """Train an embedding, of which m2 uses eight times as many rows as the others."""
    model = portable(nn.Sequential(nn.EmbeddingBag(2048, 64), nn.Linear(64, 2)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    swarm = torchbft.join("run.toml", model, optimizer, name=name, private=True)
    rows = 2048 if name == "m2" else 256
    tokens = torch.randint(rows, (len(LABELS), 64))
    for batch in swarm.batches(TensorDataset(tokens, LABELS)):
        optimizer.zero_grad()
        Points().loss(model, batch, None).backward()
        optimizer.step()
    return swarm, {}


def sharded(name):
    """Train as an FSDP2 job under torchrun, and otherwise as one process."""
    model, group = Points().build_model(), None
    if "RANK" in os.environ:
        from torch.distributed.fsdp import fully_shard

        torch.distributed.init_process_group("gloo")
        fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (2,)))
        group = torch.distributed.group.WORLD
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    swarm = torchbft.join("run.toml", model, optimizer, name=name, process_group=group)
    first = {}
    for batch in swarm.batches(Points.train_set):
        first = first or {"adam_steps": adam_steps(optimizer)}
        optimizer.zero_grad()
        Points().loss(model, batch, None).backward()
        optimizer.step()
    return swarm, first


def private(name):
    """Train with Opacus."""
    import opacus

    engine, model = opacus.PrivacyEngine(), Points().build_model()
    model, optimizer, loader = engine.make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=DataLoader(Points.train_set, 8),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
    )
    swarm = torchbft.join("run.toml", model, optimizer, name=name, private=True)
    restored = {"accounted_steps": sum(steps for *_, steps in engine.accountant.history)}
    for batch in swarm.batches(loader):
        optimizer.zero_grad()
        Points().loss(model, batch, None).backward()
        optimizer.step()
    return swarm, restored


def llama():
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=16, num_hidden_layers=1, **sizes)
    return portable(transformers.LlamaForCausalLM(config))


def tokenizer():
    import tokenizers
    import transformers

    letters = {letter: index for index, letter in enumerate("abcdefghijklmnop")}
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(tokenizers.models.BPE(letters, [])),
        pad_token="p",
        chat_template="{% for message in messages %}{{ message.content }}{% endfor %}",
    )


def trainer(name):
    """Train the head of the 4-bit model in ``base``."""
    import transformers

    from torchbft.integrations.huggingface import SwarmCallback

    model = transformers.AutoModelForCausalLM.from_pretrained("base", device_map="cpu")
    model.requires_grad_(False).lm_head.requires_grad_(True).register_forward_hook(pause)
    model.is_quantized = False  # or the Trainer insists on an adapter
    callback = SwarmCallback("run.toml", name=name)
    arguments = transformers.TrainingArguments("out", logging_steps=4, save_strategy="no")
    data = [{"input_ids": row, "labels": row} for row in TOKENS]
    own = transformers.Trainer(
        model, arguments, train_dataset=data, processing_class=tokenizer(), callbacks=[callback]
    )
    own.remove_callback(transformers.ProgressCallback)
    own.train()
    return callback.swarm, {"first_logged_step": own.state.log_history[0]["step"]}


def lightning(name):
    """Train a transformers model inside a wrapper."""
    import lightning

    from torchbft.integrations.lightning import SwarmCallback

    class Wrapper(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = llama()

        def training_step(self, batch):
            pause()
            return self.model(batch, labels=batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    class Starts(lightning.Callback):
        count = 1

        def state_dict(self):
            return {"count": self.count}

        def load_state_dict(self, state):
            self.count = state["count"] + 1

    callback, starts = SwarmCallback("run.toml", name=name), Starts()
    quiet = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    lightning.Trainer(callbacks=[callback, starts], **quiet).fit(Wrapper(), DataLoader(TOKENS, 8))
    return callback.swarm, {"starts": starts.count}


if __name__ == "__main__":
    torch.manual_seed(0)
    functions = (loop, site, pretrainer, uneven, sharded, private, trainer, lightning)
    scripts = {each.__name__: each for each in functions}
    swarm, extra = scripts[sys.argv[1]](sys.argv[2])
    print(json.dumps({"status": swarm.over.status, "root": swarm.state.root().hex(), **extra}))
