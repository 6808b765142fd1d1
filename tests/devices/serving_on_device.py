"""``torchbft serve --device`` and ``parallelize`` give the plain model's answers on a device."""

from dataclasses import replace

import pytest
import torch

import tiny_models
from sharded_models import check_generate, check_shards_from_files
from torchbft.inference.checkpoint import find_model
from torchbft.inference.decoding import Continuation, Decoding
from torchbft.inference.models import Served
from torchbft.inference.plain_model import check_same_output
from torchbft.inference.startup_check import check_served
from torchbft.inference.token_scores import WholeModel, forced_logits

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@torch.no_grad()
def test_a_served_model_computes_on_the_device(dtype, device, probes, tmp_path):
    from transformers import AutoModelForCausalLM

    folder, prompt = tiny_models.save("Llama", tmp_path, num_hidden_layers=1), [5, 70, 9]
    plain = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype).to(device)
    files = replace(find_model(str(folder), folder), dtype=dtype, device=str(device))
    with probes.without_float64():
        served = check_served(Served.load(files), files, 4, 2**30)
        tokens = Decoding(served.generator, [Continuation(prompt, 2)]).draft(served.model, 2)
        text = prompt + tokens[0].tolist()
        with WholeModel(served).using(holds=True) as model:
            forced = torch.stack([*forced_logits(served.generator, model, text, 3)])
        vectors = served.encoder.embed(served.model, served.encoder.tokens(["a", "bc"]))
    assert bool(served.sharding_error) == (dtype != "float32"), served.sharding_error
    assert (served.model.device, served.model.dtype) == (plain.device, plain.dtype)
    assert (tokens.is_cpu, vectors.is_cpu, vectors.dtype) == (True, True, torch.float32)
    expected = plain(torch.tensor([text], device=device)).logits[0, 2:-1]
    assert text[3:] == expected.argmax(-1).tolist()
    check_same_output(forced, expected, "the logits", dtype)


@pytest.mark.parametrize("kind", ["Llama", "GPT2"])
def test_ranks_generate_on_the_device(kind, device, probes):
    with probes.without_float64():
        check_generate(kind, device)


def test_a_rank_moves_only_its_shards_to_the_device(device, tmp_path):
    check_shards_from_files(device, tmp_path)
