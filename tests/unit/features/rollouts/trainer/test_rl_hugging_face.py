"""Rollouts and the GRPO loss on Hugging Face models, against ``transformers`` and TRL."""

import pytest
import torch
from msgspec.structs import replace

import tiny_models
import torchbft
from torchbft.features.rollouts.ledger.records import Order, Policy, Ticket
from torchbft.features.rollouts.trainer.batches import Rollouts, copy_policy
from torchbft.features.rollouts.trainer.sampling import complete, noise_words
from torchbft.primitives import wire
from torchbft.primitives.rl import Rl
from torchbft.pytorch.solo import local_run
from torchbft.signing.task_pin import pin_task
from torchbft.tensors.gumbel import gumbel

pytestmark = pytest.mark.slow

RUN = local_run(training={"inner_steps": 1, "batch_size": 1}, rl={})
ORDER = Order(Ticket(0, "w", b"\7" * 32, 0), Policy(0, bytes(32)))
MOST = list(range(3, 257))


class Letters(torchbft.rl.Task):
    group_size, max_new_tokens, temperature = 4, 6, 0.8

    def __init__(self, model, prompt="abc"):
        self.model, self.prompts, self.tokenizer = model, [prompt], tiny_models.tokenizer()

    def build_model(self):
        return self.model

    def reward(self, prompt, completion):
        return sum(map(ord, completion)) % 7


def work_of(model, prompt="abc", run=RUN):
    return Rollouts(Letters(model, prompt), run, ORDER, model)


def check(work, batch=None, tolerance=0.002):
    return complete(work.verify(wire.encode(batch or complete(work.generate())), tolerance))


def generated(model, prompt):
    """Return what ``generate`` samples with the ticket's noise."""

    def add_noise(tokens_BT, logits_BV):
        noise = gumbel(noise_words(ORDER.ticket.seed, [tokens_BT.shape[1] - len(prompt)], 4 * 257))
        return logits_BV / Letters.temperature + noise.view(4, 257)

    options = {"max_new_tokens": 6, "logits_processor": [add_noise], "pad_token_id": 255}
    rows = model.generate(torch.tensor([prompt] * 4), **options)[:, len(prompt) :].tolist()
    return tuple(tuple(token for token in row if token != 255) for row in rows)


@pytest.mark.parametrize(
    "settings",
    [
        {"eos_token_id": MOST[100:]},
        {"eos_token_id": MOST, "min_new_tokens": 2},
        {"eos_token_id": MOST, "min_length": 5},
        {"suppress_tokens": MOST, "no_repeat_ngram_size": 3},
        {"suppress_tokens": MOST, "bad_words_ids": [[0, 1], [1, 1], [2, 2]]},
        {"begin_suppress_tokens": MOST},
        {"sequence_bias": [[[5], 9.0]]},
        {"forced_eos_token_id": 256},
        {"exponential_decay_length_penalty": (1, 9.0)},
    ],
    ids="+".join,
)
def test_rollouts_follow_the_generation_config_as_generate_does(settings):
    model = tiny_models.build("GPT2")
    ignoring = complete(work_of(model).generate())
    model.generation_config.update(**settings)
    batch = complete((work := work_of(model)).generate())
    assert batch.completions == generated(model, work.prompts.tokens[0])
    assert check(work, batch).finding == "pass"
    assert check(work, ignoring).finding != "pass"
    assert check(work_of(model, run=replace(RUN, version=2)), ignoring).finding == "pass"


def test_banning_every_token_does_not_let_a_worker_choose():
    model = tiny_models.build("GPT2")
    model.generation_config.suppress_tokens = list(range(257))
    assert check(work := work_of(model)).finding == "pass"
    assert check(work, work.batch_of([(1,) * 6] * 4)).finding == "wrong-tokens"


@pytest.mark.filterwarnings("ignore")
def test_a_conversation_gets_the_tokens_and_the_end_tokens_of_grpo_trainer(tmp_path):
    import datasets
    import trl

    chat = [{"role": "system", "content": "s"}, {"role": "user", "content": "abc"}]
    task = Letters(model := tiny_models.build("GPT2", vocab_size=258))
    task.prompts = datasets.Dataset.from_list([{"prompt": chat}])
    task.tokenizer.add_tokens(["<turn>"], special_tokens=True)
    task.tokenizer.chat_template = "{{ tone }}" + tiny_models.TEMPLATE.replace("<|end|>", "<turn> ")
    task.chat_template_kwargs, model.generation_config.eos_token_id = {"tone": "dry"}, 5
    work = Rollouts(task, pin_task(RUN, "task.py:Letters", task), ORDER, model)
    config = trl.GRPOConfig(
        tmp_path, use_cpu=True, bf16=False, chat_template_kwargs={"tone": "dry"}
    )
    trainer = trl.GRPOTrainer(model, len, config, task.prompts, processing_class=task.tokenizer)
    assert work.sampler.end_tokens == set(trainer.generation_config.eos_token_id) == {5, 256, 257}
    assert [list(work.prompts.tokens[0])] == trainer._tokenize_prompts([chat])[0]


def test_a_template_may_use_the_date_and_require_a_system_message():
    task = Letters(tiny_models.build("GPT2"), [{"role": "system", "content": "s"}])
    task.tokenizer.chat_template = (
        "{{ strftime_now('%F') if messages[0].role == 'system' else raise_exception('no') }}"
    )
    work = Rollouts(task, RUN, ORDER, task.model)
    assert task.tokenizer.decode(work.prompts.tokens[0]) == "2025-01-01"


def test_a_prompt_with_a_token_that_the_model_lacks_is_skipped():
    work = work_of(tiny_models.build("GPT2", vocab_size=200), tiny_models.END)
    assert (work.prompts.tokens, check(work).finding) == ([], "pass")


def test_a_completion_stops_before_longrope_changes_its_factors():
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "original_max_position_embeddings": 5}
    rope |= {"factor": 4.0, "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    assert check(work_of(tiny_models.build("Llama", rope_parameters=rope))).finding == "pass"


@pytest.mark.parametrize(("space", "lengths"), [(2, [2] * 4), (0, [])])
def test_a_completion_stops_at_the_end_of_the_context(space, lengths):
    work = work_of(tiny_models.build("GPT2"), "a" * (tiny_models.CONTEXT - space))
    batch = complete(work.generate())
    assert (list(map(len, batch.completions)), check(work, batch).finding) == (lengths, "pass")


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_checkpointing_recomputes_the_same_gradient_without_dropout(is_reentrant):
    import transformers

    sizes = {"hidden_size": 16, "ffn_dim": 16, "num_attention_heads": 2, **tiny_models.SIZES}
    model = transformers.OPTForCausalLM(transformers.OPTConfig(dropout=0.5, **sizes)).eval()
    groups, calls, gradients = check(work_of(model)).groups, [], []
    layer = model.model.decoder.layers[0]
    layer.fc1.register_forward_pre_hook(lambda *_: calls.append(len(gradients)))
    for _ in range(2):
        model.zero_grad()
        Letters(model).loss(model, groups, None).backward()
        gradients.append(layer.fc1.weight.grad)
        model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    assert (calls, layer.training, layer.dropout) == ([0, 1, 1], False, 0.5)
    torch.testing.assert_close(*gradients)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("is_quantized", [False, True])
def test_lora_on_a_bfloat16_base_trains_without_the_logits_of_prompts(tmp_path, is_quantized):
    import peft
    import transformers

    options = {"dtype": torch.bfloat16, "device_map": "cpu"}
    if is_quantized:
        options["quantization_config"] = transformers.BitsAndBytesConfig(load_in_4bit=True)
    folder = tiny_models.save("GPT2", tmp_path, hidden_size=64)
    base, widths = transformers.AutoModelForCausalLM.from_pretrained(folder, **options), []
    task = Letters(model := peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM")))
    base.lm_head.register_forward_pre_hook(lambda _, inputs: widths.append(inputs[0].shape[1]))
    layer = base.transformer.h[0].mlp.c_fc
    layer.support_avx512bf16_for_cpu, frozen = True, layer.weight.data.clone()
    work = work_of(copy_policy(model))
    tolerance = pin_task(RUN, "task.py:Letters", task).rl.tolerance
    task.loss(model, check(work, tolerance=tolerance).groups, None).backward()
    assert tolerance > Rl().tolerance
    assert any(weight.grad.any() for weight in model.parameters() if weight.requires_grad)
    assert max(widths) == task.max_new_tokens
    assert torch.equal(layer.weight.data, frozen)
    forged = work.batch_of(work.sample(work.model, b"other"))
    assert check(work, forged, tolerance).finding == "wrong-tokens"
