"""Models with frozen weights of bitsandbytes and torchao train, and their exports load."""

import pytest
import torch
from torch import nn
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, TorchAoConfig

from checks import raises
from exporting import outputs
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.pytorch.joining.model_checks import check_model
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

NF4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}
METHODS = {
    "nf4": lambda: BitsAndBytesConfig(**NF4, bnb_4bit_use_double_quant=True),
    "nf4-in-floats": lambda: BitsAndBytesConfig(**NF4, bnb_4bit_quant_storage="float32"),
    "int8": lambda: BitsAndBytesConfig(load_in_8bit=True),
    "torchao-int8": lambda: TorchAoConfig(torchao().Int8WeightOnlyConfig()),
    "torchao-float8": lambda: TorchAoConfig(torchao().Float8WeightOnlyConfig()),
}


def torchao():
    """Importing it takes seconds, which collecting the tests should not."""
    from torchao import quantization

    return quantization


def load(path, **options):
    model = AutoModelForCausalLM.from_pretrained(path, device_map="cpu", **options)
    for module in model.modules():
        module.support_avx512bf16_for_cpu = False  # that kernel rounds the scales
    return model


@pytest.fixture(scope="module")
def source(save_model):
    return save_model("llama", hidden_size=64, num_hidden_layers=1, attention_bias=True)


@pytest.mark.parametrize("method", METHODS)
def test_an_adapter_trains_and_exports_without_a_warning(
    trained, torchbft, tmp_path, peft, source, method, caplog
):
    base, fresh = (load(source, quantization_config=METHODS[method]()) for _ in range(2))
    expected = trained(peft.get_peft_model(base, peft.LoraConfig()))
    assert not [each for each in caplog.records if each.name.startswith("torchbft")]
    assert torchbft("export", tmp_path, "--json").data["tensors"] == 4
    assert outputs(peft.PeftModel.from_pretrained(fresh, tmp_path / "export")).equal(expected)


@pytest.mark.parametrize("method", ["nf4", "nf4-in-floats", "int8", "torchao-int8"])
def test_a_whole_model_is_exported_with_its_scales(trained, torchbft, tmp_path, source, method):
    model = load(source, quantization_config=METHODS[method]()).requires_grad_(False)
    model.lm_head.requires_grad_(True)
    expected = trained(model)
    assert torchbft("export", tmp_path).code == 0
    torch.testing.assert_close(outputs(load(tmp_path / "export")), expected)


@pytest.mark.parametrize("has_joined", [False, True])
def test_a_forward_pass_in_another_precision_keeps_the_layout(has_joined):
    import bitsandbytes

    layer = bitsandbytes.nn.Linear4bit(64, 64).to("cpu")
    if has_joined:
        check_model(ModelInventory.of(layer), (), ())
    before = StateLayout.from_module(layer)
    layer(torch.ones(2, 64, dtype=torch.bfloat16)).sum().backward()
    assert (StateLayout.from_module(layer) == before) == has_joined
    assert layer.bias.grad.eq(2).all()


def int8_layer():
    torchao().quantize_(layer := nn.Linear(8, 8), torchao().Int8WeightOnlyConfig())
    return layer


def test_the_agreed_state_holds_the_values_and_scales_of_torchao():
    ours, theirs, inputs = int8_layer(), int8_layer(), torch.eye(8)
    assert not ours(inputs).equal(theirs(inputs))
    AgreedState.initial(ours, version=3).load_into(theirs)
    assert ours(inputs).equal(theirs(inputs))


def test_a_trainable_tensor_that_hides_its_values_is_rejected():
    with raises(MisuseError, "unsupported-tensor"):
        check_model(ModelInventory.of(int8_layer().requires_grad_(True)), (), ())
