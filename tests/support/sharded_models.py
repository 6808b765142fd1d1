"""Tensor parallelism on an accelerator, for the simulated one and for the stand-in GPU."""

import copy

import torch

import tiny_models
import torchbft
from torchbft.inference.checkpoint import load_model
from torchbft.inference.tensor_parallel.module import WRONG_PART

IDS = torch.tensor([[256, 256, 70, 9], [5, 6, 7, 8]])
PROMPTS = {"input_ids": IDS, "attention_mask": (IDS != 256).long()}


def check_generate(kind, device):
    """The text is that of the plain model on the CPU, although a rank sends wrong sums."""
    plain = tiny_models.build(kind, num_hidden_layers=1)
    lies = {1: lambda what, tensor: tensor + 1 if what == "partial" else tensor}
    parallel = torchbft.parallelize(copy.deepcopy(plain).to(device), 4, lies=lies)
    prompts, passes = {name: tensor.to(device) for name, tensor in PROMPTS.items()}, []
    parallel.register_forward_hook(lambda *_: passes.append(1))
    for samples in (False, True):
        options = {"max_new_tokens": 8, "min_new_tokens": 8, "do_sample": samples}
        found = parallel.generate(**prompts, **options, seed=3)
        torch.default_generator.manual_seed(3)
        assert found.device == prompts["input_ids"].device
        assert found.tolist() == plain.generate(**PROMPTS, **options).tolist()
    assert parallel.excluded == {1: WRONG_PART}
    assert len(passes) < 12, "no drafts were kept"


def check_shards_from_files(device, directory):
    plain, model = tiny_models.build("Llama"), load_model(tiny_models.save("Llama", directory))
    with torch.no_grad():
        expected = plain(IDS).logits
    for exact in (False, True):
        parallel = torchbft.parallelize(model.to(device), 4, exact=exact)
        found = parallel(IDS.to(device)).logits
        assert (found.device.type, parallel.excluded) == (device.type, {})
        torch.testing.assert_close(found.cpu(), expected, atol=0.02, rtol=0)
    assert not [name for name, _ in model.named_parameters() if "_proj" in name]
