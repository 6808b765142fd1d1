"""A callback tunes with its framework's loss and data."""

import peft
import pytest
import torch

import framework_members as members
from torchbft.pytorch.solo import SoloNode


def with_lora():
    config = peft.LoraConfig(r=4, target_modules=["c_attn"], fan_in_fan_out=True)
    return peft.get_peft_model(members.tiny_gpt2(), config)


@pytest.mark.parametrize(
    ("train", "build"),
    [
        (members.with_trainer, members.tiny_gpt2),
        (members.with_trainer, with_lora),
        (members.with_lightning, members.tiny_gpt2),
    ],
)
def test_a_callback_tunes_a_copy(train, build):
    run = members.make_run(private=True)
    member = train(members.FrameworkMember(run, build(), options={"link": SoloNode(run)}))
    assert member.callback.tune(max_steps=2).agreed_loss > 0
    same = [members.SAMPLES[0]] * 16
    found = member.callback.tune(same, same, max_steps=10)
    assert found.is_tuned
    assert found.tuned_loss < found.agreed_loss
    assert member.holds_agreed_model()
    pairs = zip(found.model.parameters(), member.callback.swarm.model.parameters(), strict=True)
    pairs = [*pairs]
    assert all((own is agreed) != agreed.requires_grad for own, agreed in pairs)
    assert not all(torch.equal(own, agreed) for own, agreed in pairs)
