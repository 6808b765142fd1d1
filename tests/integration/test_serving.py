"""The ``openai`` client against real ranks, compared with transformers and sentence-transformers.

The tests of the four members share one server, and run in order: faults come last.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest
import torch
from safetensors.torch import save_file
from serving_ranks import SECONDS, Servers, servers, wait_for

import tiny_models
from torchbft import verify_receipt
from torchbft.cli.main import main
from torchbft.inference.tensor_parallel.module import WRONG_PART
from torchbft.net.ports import free_ports
from torchbft.primitives.runspec import RunSpec, dump_run, new_member
from torchbft.pytorch.task import load_task
from torchbft.storage.peer_keys import PeerKeys

openai = pytest.importorskip("openai")
transformers = pytest.importorskip("transformers")
pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]
pytestmark += [pytest.mark.filterwarnings("ignore:deprecated")]  # the client's completions

NAMES, KEY, TOKENS = ("a", "b", "c", "d"), "secret", 6
MESSAGES = [{"role": "user", "content": "Hello"}]
TIMEOUT = 10
"""Seconds until a silent rank is excluded. Honest ones must not be, even on a busy machine."""


def connect(printed: dict[str, Any], key: str = KEY) -> Any:
    assert printed["base_url"].startswith("http://127.0.0.1:")
    return openai.OpenAI(base_url=printed["base_url"], api_key=key, max_retries=0, timeout=SECONDS)


def plain(prompt: str, tokens: int = TOKENS) -> str:
    """Return what ``transformers`` generates in one process."""
    tokenizer = tiny_models.tokenizer()
    ids = tokenizer(prompt, return_tensors="pt").input_ids
    new = tiny_models.build("Llama").generate(ids, max_new_tokens=tokens)[0, ids.shape[1] :]
    return tokenizer.decode(new, skip_special_tokens=True)


def start_member(group: Servers, name: str, model: str = "tiny") -> Any:
    run = ("--run", "run.toml", "--name", name, "--timeout", TIMEOUT, "--api-key", KEY)
    return group.start(name, group.directory / model, *run)


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    folder = tmp_path_factory.mktemp("serve")
    tiny_models.save("Llama", folder / "tiny")
    keys, ports = {name: PeerKeys.create(folder / "peers" / name) for name in NAMES}, free_ports(8)
    members = [
        new_member(name, key.identity, key.voting, port=ports.pop(), ledger_port=ports.pop())
        for name, key in keys.items()
    ]
    run = RunSpec(name="serve", seed="00" * 32, members=tuple(members))
    for name, key in keys.items():
        run = run.signed(name, key.identity)
    (folder / "run.toml").write_text(dump_run(run))
    with servers(folder) as started:
        for name in NAMES:
            start_member(started, name)
        yield started


@pytest.fixture(scope="module")
def client(group: Servers) -> Iterator[Any]:
    with connect(group.printed("a")) as connected:
        yield connected


def complete(client: Any, prompt: Any = "Once", redundancy: int = 0, **options: Any) -> Any:
    options = {"max_tokens": TOKENS, "temperature": 0} | options
    options["extra_body"] = {"redundancy": redundancy}
    return client.completions.create(model="tiny", prompt=prompt, **options)


def test_chat_uses_the_template_and_matches_generate(client: Any) -> None:
    prompt = "user: Hello<|end|>assistant:"
    reply = client.chat.completions.create(
        model="tiny", messages=MESSAGES, max_tokens=TOKENS, temperature=0
    )
    assert reply.choices[0].message.content == plain(prompt)
    assert (reply.usage.prompt_tokens, reply.usage.completion_tokens) == (22, TOKENS)
    assert reply.assurance == {
        "mode": "tensor_parallel", "redundancy": 0, "f": 1, "risk": 1e-6,
        "workers": [0, 1, 2], "outliers": {},
    }  # fmt: skip
    with client.chat.completions.stream(
        model="tiny",
        messages=MESSAGES,
        max_completion_tokens=40,
        temperature=0,
        stream_options={"include_usage": True},
        extra_body={"redundancy": 3},
    ) as stream:
        *_, last = [event.chunk for event in stream if event.type == "chunk"]
        assert stream.current_completion_snapshot.choices[0].message.content == plain(prompt, 40)
    assert (last.usage.completion_tokens, last.assurance["risk"]) == (40, 0)


def test_a_seed_gives_the_same_samples_in_both_modes(client: Any) -> None:
    sharded, voted, other = (
        [
            choice.text
            for choice in complete(client, "Once", k, n=2, seed=seed, temperature=1).choices
        ]
        for k, seed in [(0, 1), (3, 1), (3, 2)]
    )
    assert sharded == voted != other
    assert len({*sharded}) == 2


def test_tensor_parallelism_also_checks_the_log_probabilities(client: Any) -> None:
    sharded, voted = (complete(client, ["Once", "a"], k, logprobs=2) for k in (0, 3))
    assert ("unchecked" in sharded.assurance, "unchecked" in voted.assurance) == (False, True)
    for own, other in zip(sharded.choices, voted.choices, strict=True):
        assert own.logprobs.token_logprobs == pytest.approx(other.logprobs.token_logprobs, abs=1e-3)


def test_a_committee_of_one_reports_its_risk(client: Any) -> None:
    answer = complete(client, redundancy=1, max_tokens=40)
    assert answer.choices[0].text == plain("Once", 40)
    assert (answer.assurance["risk"], len(answer.assurance["workers"])) == (0.25, 1)


def test_a_language_model_embeds_with_its_hidden_states(client: Any) -> None:
    ids = tiny_models.tokenizer()("some text", return_tensors="pt").input_ids
    mean = tiny_models.build("Llama").model(ids).last_hidden_state.mean(1)[0].detach()
    found = client.embeddings.create(model="tiny", input=["some text", "a longer text than that"])
    torch.testing.assert_close(torch.tensor(found.data[0].embedding), mean / mean.norm())


@pytest.mark.parametrize("redundancy", [None, 0, 3])
def test_every_mode_gives_a_receipt(client: Any, group: Servers, redundancy: int | None) -> None:
    request = {"model": "tiny", "prompt": "Once", "max_tokens": 2, "logprobs": 1, "temperature": 0}
    request["extra_body"] = {"receipt": True, "redundancy": redundancy}
    answer = client.completions.create(**request)
    receipt = verify_receipt(group.directory / "run.toml", request, answer)
    assert answer.choices[0].text == plain("Once", 2)
    assert receipt.model.digest == group.printed("a")["model_digest"]


def test_every_mode_follows_a_schema(client: Any, group: Servers) -> None:
    schema = {"type": "array", "items": {"enum": ["é", 12, None]}, "minItems": 3, "maxItems": 3}
    request = {"model": "tiny", "messages": MESSAGES, "seed": 5, "n": 2}
    request["response_format"] = {
        "type": "json_schema",
        "json_schema": {"name": "a", "schema": schema},
    }
    texts = set()
    for extra in {}, {"redundancy": 3}, {"receipt": True}, {"receipt": True, "redundancy": 0}:
        answer = client.chat.completions.create(**request, extra_body=extra)
        texts.add(tuple(choice.message.content for choice in answer.choices))
    verify_receipt(group.directory / "run.toml", request | {"extra_body": extra}, answer)
    assert [len(json.loads(text)) for pair in texts for text in pair] == [3, 3]


def test_errors_become_the_clients_exceptions(client: Any, group: Servers) -> None:
    assert [model.id for model in client.models.list()] == [client.models.retrieve("tiny").id]
    with pytest.raises(openai.AuthenticationError), connect(group.printed("a"), "other") as other:
        other.models.list()
    with pytest.raises(openai.NotFoundError):
        client.chat.completions.create(model="gpt-4", messages=MESSAGES)
    with pytest.raises(openai.NotFoundError):
        client.completions.create(model="gpt-4", prompt="Once")
    for options, code in [
        ({"suffix": "more"}, "unsupported_parameter"),
        ({"max_tokens": tiny_models.CONTEXT}, "context_length_exceeded"),
        ({"redundancy": 4}, "invalid_value"),
    ]:
        with pytest.raises(openai.BadRequestError) as caught:
            complete(client, **options)
        assert caught.value.code == code


def test_a_hundred_clients_are_answered_or_asked_to_retry(client: Any) -> None:
    prompts = ["a", "a longer prompt", "middle", "é"]
    expected = {prompt: plain(prompt, 2) for prompt in prompts}

    def ask(prompt: str) -> bool | None:
        try:
            return complete(client, prompt, max_tokens=2).choices[0].text == expected[prompt]
        except openai.RateLimitError:
            return None

    with ThreadPoolExecutor(100) as pool:
        results = [*pool.map(ask, prompts * 25)]
    assert False not in results
    assert results.count(True) >= 64


def test_a_long_text_yields_to_a_later_request(client: Any) -> None:
    stream = complete(client, "Once", max_tokens=22, stream=True)
    first = next(stream).choices[0].text
    with ThreadPoolExecutor(1) as pool:
        later = pool.submit(complete, client, "Later", 3)
        assert first + "".join(chunk.choices[0].text for chunk in stream) == plain("Once", 22)
        assert later.result().choices[0].text == plain("Later")


def test_a_crashed_rank_returns_only_with_the_same_weights(client: Any, group: Servers) -> None:
    group.processes["b"].kill()
    answer = complete(client, max_tokens=2)
    assert (answer.choices[0].text, [*answer.excluded]) == (plain("Once", 2), ["1"])
    tiny_models.save("Llama", group.directory / "other", initializer_range=0.2)
    (other := start_member(group, "b", "other")).join(SECONDS)
    assert (other.exitcode, group.events("returned", 1)) == (2, [])
    start_member(group, "b")
    assert wait_for(lambda: group.events("returned", 1))[0]["member"] == "b"
    assert complete(client, max_tokens=1).assurance["workers"] == [0, 1, 2]


def test_a_slow_rank_returns(client: Any, group: Servers) -> None:
    os.kill(group.processes["d"].pid, signal.SIGSTOP)
    assert [*complete(client, max_tokens=1).excluded] == ["3"]
    os.kill(group.processes["d"].pid, signal.SIGCONT)
    wait_for(lambda: group.events("returned", 3))
    assert complete(client, max_tokens=1).excluded == {}


def test_a_byzantine_rank_changes_no_text_and_is_identified(
    client: Any, group: Servers, capsys: pytest.CaptureFixture[str]
) -> None:
    group.cheat_flag("c").touch()
    expected = plain("Once")

    def is_outvoted() -> bool:
        answer = complete(client, redundancy=3)
        assert answer.choices[0].text == expected
        return answer.excluded == {"2": "answered something else"}

    wait_for(is_outvoted)  # it is drawn for every second request
    answer = complete(client)
    assert (answer.choices[0].text, answer.excluded) == (expected, {"2": WRONG_PART})
    assert main(["status", str(group.directory), "--json"]) == 0
    last = json.loads(capsys.readouterr().out)["serving"]["events"][-1]
    assert (last["member"], last["detail"], last["requests"]) == ("c", WRONG_PART, [answer.id])


def test_health_fails_while_too_few_ranks_are_up(group: Servers) -> None:
    def status() -> int:
        with closing(http.client.HTTPConnection(address, timeout=SECONDS)) as connection:
            connection.request("GET", "/health")
            return connection.getresponse().status

    address = urlsplit(group.printed("a")["base_url"]).netloc
    wait_for(lambda: status() == 200)  # although c was caught cheating
    os.kill(group.processes["d"].pid, signal.SIGSTOP)
    wait_for(lambda: status() == 503)
    os.kill(group.processes["d"].pid, signal.SIGCONT)
    wait_for(lambda: status() == 200)


def test_the_others_wait_for_rank_0_to_restart(group: Servers) -> None:
    group.cheat_flag("c").unlink(missing_ok=True)
    group.processes["a"].kill()
    group.processes["a"].join()
    (group.directory / "a.json").unlink()
    start_member(group, "a")
    with connect(group.printed("a")) as client:
        answer = complete(client)
    assert (answer.choices[0].text, answer.excluded) == (plain("Once"), {})


def test_stopping_rank_0_stops_all(group: Servers) -> None:
    group.processes["a"].terminate()
    for process in group.processes.values():
        process.join(SECONDS)
    assert [process.exitcode for process in group.processes.values()] == [0] * 4


def test_embeddings_are_those_of_sentence_transformers(tmp_path: Path) -> None:
    library = pytest.importorskip("sentence_transformers")
    modules = pytest.importorskip("sentence_transformers.sentence_transformer.modules")
    encoder = modules.Transformer(str(tiny_models.save("DistilBert", tmp_path / "base")))
    parts = [encoder, modules.Pooling(32, "mean"), modules.Normalize()]
    model, texts = library.SentenceTransformer(modules=parts, device="cpu"), ["one", "and another"]
    model.save(str(tmp_path / "tiny"), create_model_card=False)
    with servers(tmp_path) as group:
        group.cheat_flag("1").touch()
        meet = f"127.0.0.1:{free_ports(1)[0]}"
        for rank in range(4):
            group.start(str(rank), tmp_path / "tiny", "--rank", rank, "--meet", meet)
        with connect(group.printed("0")) as client:
            for options in ({}, {"dimensions": 8}, {"extra_body": {"redundancy": 3}}):
                answer = client.embeddings.create(model="tiny", input=texts, **options)
                width = options.get("dimensions")
                expected = model.encode(texts, truncate_dim=width, normalize_embeddings=True)
                found = torch.tensor([row.embedding for row in answer.data])
                torch.testing.assert_close(found, torch.from_numpy(expected))
        assert [event["detail"] for event in group.events("outlier", 1)] == [WRONG_PART]


def test_an_exported_task_is_served_without_optional_packages(tmp_path: Path) -> None:
    task = load_task("kjv")
    model, text = task.build_model().eval(), "In the"
    save_file({k: v.clone() for k, v in model.state_dict().items()}, tmp_path / "model.safetensors")
    for _ in range(3):
        ids = torch.tensor([[*map(task.alphabet.find, text)]])
        text += task.alphabet[int(model(ids)[0, -1].argmax())]
    for package in ("transformers", "tokenizers", "huggingface_hub", "peft"):
        (tmp_path / f"{package}.py").write_text("raise ImportError")  # found first, through -m
    command = [sys.executable, "-m", "torchbft.cli.main", "serve", ".", "--task", "kjv"]
    with subprocess.Popen(
        [*command, "--port", "0", "--timeout", str(TIMEOUT), "--json"],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        text=True,
    ) as server:
        try:
            printed = json.loads("".join(takewhile("}\n".__ne__, server.stdout)) + "}")
            with connect(printed) as client:
                answer = client.completions.create(
                    model="kjv", prompt="In the", max_tokens=3, temperature=0
                )
                request = {"model": "kjv", "prompt": "a", "extra_body": {"receipt": True}}
                verify_receipt(printed["run_file"], request, client.completions.create(**request))
                descendants = psutil.Process(server.pid).children(recursive=True)
                next(rank for rank in descendants if rank.ppid() != server.pid).kill()
                ask = partial(client.completions.create, model="kjv", prompt="a", max_tokens=1)
                wait_for(lambda: ask().assurance["workers"] == [0, 1, 2, 3])  # it is restarted
        finally:
            server.terminate()
    assert (printed["url"], printed["peers"]) == (printed["base_url"] + "/completions", 4)
    assert ("In the" + answer.choices[0].text, answer.excluded, answer.risk) == (text, {}, 0)
    assert server.returncode == 0
