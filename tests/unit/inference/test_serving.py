"""The HTTP server answers or rejects every request, and the served models respect their limits."""

from __future__ import annotations

import http.client
import itertools
import json
import random
import socket
import threading
from collections.abc import Callable, Iterator
from functools import partialmethod
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from checks import raises
from torchbft.inference import http as http_server
from torchbft.inference.http import COMPLETIONS, EMBEDDINGS, InferenceResult, InferenceServer, Job
from torchbft.inference.serving import (
    MAX_PASS_TOKENS,
    MAX_TEXT_TOKENS,
    TextEncoder,
    TextGenerator,
    embed,
    embed_in_parts,
    request_shape,
)
from torchbft.primitives.errors import ConfigError, HaltError
from torchbft.pytorch.tasks.kjv import CONTEXT, GPT, HEADS

Post = Callable[..., tuple[int, Any]]


def answering(server: InferenceServer) -> None:
    """Stand in for the ranks: embed a text as its length, and continue any prompt with letters."""
    while job := server.jobs.get():
        letters = "abcdef"[: job.length]
        for letter in letters:
            job.pieces.put(letter)
        if "halt" in job.texts:
            job.answer.set_exception(HaltError("more than 1 of 4 peers failed"))
            continue
        lengths = torch.tensor([[float(len(text + (job.prompt_name or "")))] for text in job.texts])
        job.answer.set_result(InferenceResult(letters or lengths, 7, {2: "returned a wrong part"}))


@pytest.fixture
def server(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[InferenceServer]:
    quick_shutdown = partialmethod(InferenceServer.serve_forever, poll_interval=0.01)
    monkeypatch.setattr(InferenceServer, "serve_forever", quick_shutdown)
    started = InferenceServer("127.0.0.1", 0, "tiny", getattr(request, "param", EMBEDDINGS))
    ranks = threading.Thread(target=answering, args=(started,))
    ranks.start()
    yield started
    started.jobs.put(None)
    ranks.join()
    started.shutdown()
    started.server_close()


@pytest.fixture
def post(server: InferenceServer) -> Post:
    def send(body: bytes, path: str = server.route, **headers: str) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=60)
        connection.request("POST", path, body, headers)
        response = connection.getresponse()
        data = response.read()
        streamed = response.getheader("Content-Type") == "text/event-stream"
        found = response.status, data.decode() if streamed else json.loads(data)
        connection.close()
        return found

    return send


def test_embeddings_have_the_openai_format(post: Post) -> None:
    status, found = post(b'{"input": ["one", "three"], "model": "m", "encoding_format": "float"}')
    assert status == 200
    assert found == {
        "object": "list",
        "data": [
            {"object": "embedding", "index": 0, "embedding": [3.0]},
            {"object": "embedding", "index": 1, "embedding": [5.0]},
        ],
        "model": "tiny",
        "usage": {"prompt_tokens": 7, "total_tokens": 7},
        "excluded": {"2": "returned a wrong part"},
        "risk": 0.0,
    }
    assert post(b'{"input": "four"}')[1]["data"][0]["embedding"] == [4.0]
    assert post(b'{"input": "four", "prompt_name": "query"}')[1]["data"][0]["embedding"] == [9.0]


@pytest.mark.parametrize("server", [COMPLETIONS], indirect=True)
def test_a_completion_is_returned_whole_or_streamed(post: Post) -> None:
    status, found = post(b'{"prompt": "x", "max_tokens": 3}')
    assert status == 200
    assert found["choices"] == [{"index": 0, "text": "abc", "finish_reason": "length"}]
    status, streamed = post(b'{"prompt": "x", "max_tokens": 3, "stream": true}')
    *events, done, rest = streamed.split("\n\n")
    assert (status, done, rest) == (200, "data: [DONE]", "")
    chunks = [json.loads(event.removeprefix("data: ")) for event in events]
    assert [one["choices"][0]["text"] for one in chunks] == ["a", "b", "c", ""]
    assert [one["choices"][0]["finish_reason"] for one in chunks] == [None, None, None, "length"]
    assert chunks[-1]["excluded"] == {"2": "returned a wrong part"}


@pytest.mark.parametrize("server", [COMPLETIONS], indirect=True)
def test_a_text_that_cannot_be_finished_ends_with_an_error(post: Post) -> None:
    streamed = post(b'{"prompt": "halt", "max_tokens": 1, "stream": true}')[1]
    assert "more than 1 of 4 peers failed" in streamed.split("\n\n")[-3]
    for body in (b'{"prompt": ""}', b'{"prompt": "x", "max_tokens": 1025}', b'{"max_tokens": 1}'):
        assert post(body)[0] == 400


def test_generation_is_greedy() -> None:
    torch.manual_seed(0)
    generator = TextGenerator(GPT(5).eval(), "abcde", HEADS, CONTEXT)
    ids, mask = generator.tokens(["ab?" + "e" * CONTEXT])
    assert ids.shape == mask.shape == (1, CONTEXT)
    with torch.no_grad():
        text = generator.generate(generator.model, ids, 3)
        whole = torch.cat([ids, torch.tensor([[*map("abcde".find, text)]])], 1)
        for place in range(3):
            logits = generator.model(whole[:, place : place + CONTEXT])[0, -1]
            assert logits.max() == logits["abcde".find(text[place])]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"", 400),
        (b"{", 400),
        (b"\xff\xfe", 400),
        (b'{"input": 5}', 400),
        (b'{"input": []}', 400),
        (json.dumps({"input": ["x"] * (http_server.MAX_TEXTS + 1)}).encode(), 400),
        (b'{"input": "x", "more": ' + b"[" * 100_000, 400),
        (b'{"input": ' + b"1" * 5000 + b"}", 400),
        (b'{"input": "halt"}', 503),
    ],
)
def test_a_bad_request_gets_an_error_status(post: Post, body: bytes, status: int) -> None:
    found, answer = post(body)
    assert found == status
    assert answer["error"]["message"]
    assert post(b'{"input": "next"}')[0] == 200


def test_other_paths_and_long_requests_are_rejected(post: Post) -> None:
    assert post(b"{}", "/v1/chat")[0] == 404
    for length in (str(http_server.MAX_BODY_BYTES + 1), "-1", "many", "1" * 5000):
        assert post(b"", **{"Content-Length": length})[0] == 413


def test_the_deadline_covers_the_whole_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """A trickle of bytes does not keep a connection open."""
    clock = itertools.count(0.0, http_server.CLIENT_SECONDS / 4)
    monkeypatch.setattr(http_server, "monotonic", clock.__next__)
    client, served = socket.socketpair()
    with client, served, http_server._DeadlineReader(served) as reader:
        client.sendall(b"POST /v1/embeddings")
        reader.deadline = http_server.CLIENT_SECONDS
        assert [reader.read(1) for _ in range(4)] == [b"P", b"O", b"S", b"T"]
        with pytest.raises(TimeoutError):
            reader.read(1)


def test_a_slow_client_is_disconnected(post: Post, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = itertools.count(0.0, http_server.CLIENT_SECONDS + 1)
    monkeypatch.setattr(http_server, "monotonic", clock.__next__)
    with pytest.raises(ConnectionError):
        post(b'{"input": "late"}')


def test_connections_are_bounded(
    server: InferenceServer,
    post: Post,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 2)
    place = ("127.0.0.1", server.server_port)
    with socket.create_connection(place) as idle, socket.create_connection(place):
        with pytest.raises(ConnectionError):
            post(b'{"input": "one more"}')
        idle.shutdown(socket.SHUT_WR)
        assert idle.recv(1) == b""
        assert post(b'{"input": "now"}')[0] == 200
    assert capsys.readouterr().err == ""


def test_corrupted_bodies_get_status_200_or_400(post: Post) -> None:
    drawn = random.Random(0)
    for _ in range(200):
        body = bytearray(b'{"input": ["one", "two"]}')
        for _ in range(drawn.randint(1, 4)):
            body[drawn.randrange(len(body))] = drawn.randrange(256)
        assert post(bytes(body))[0] in (200, 400)


def test_a_text_is_truncated_to_the_context() -> None:
    asked: list[int] = []

    def tokenizer(texts: list[str], *, max_length: int, **_: object) -> dict[str, torch.Tensor]:
        asked.append(max_length)
        ids = torch.ones(len(texts), 1, dtype=torch.int64)
        return {"input_ids": ids, "attention_mask": ids}

    for positions, limit in [(128, 10**30), (MAX_TEXT_TOKENS, 128), (10**6, 10**30)]:
        model: Any = SimpleNamespace(config=SimpleNamespace(max_position_embeddings=positions))
        tokenizer.model_max_length = limit  # type: ignore[attr-defined]
        assert TextEncoder(model, tokenizer).tokens(["a"]).shape == (2, 1, 1)
    assert asked == [128, 128, MAX_TEXT_TOKENS]


def test_too_many_requests_are_rejected() -> None:
    server = InferenceServer("127.0.0.1", 0, "tiny")  # no rank takes its jobs
    for _ in range(http_server.MAX_QUEUED):
        server.jobs.put_nowait(Job([]))
    with pytest.raises(http_server.RequestError) as caught:
        server.submit(Job(["one more"]))
    assert caught.value.status == 503
    server.shutdown()
    server.server_close()


def test_a_missing_library_or_model_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(__import__("sys").modules, "transformers", None)
    with raises(ConfigError, "missing-dependency") as caught:
        TextEncoder.load(tmp_path)
    assert "transformers" in str(caught.value)
    monkeypatch.setitem(__import__("sys").modules, "transformers", object())
    with raises(ConfigError, "unusable-model") as caught:
        TextEncoder.load(tmp_path)
    assert "config.json" in str(caught.value)


def test_rank_0_cannot_exceed_the_request_limits() -> None:
    limits = (http_server.MAX_NEW_TOKENS, http_server.MAX_TEXTS, MAX_TEXT_TOKENS)
    assert request_shape(*limits) == (2, http_server.MAX_TEXTS, MAX_TEXT_TOKENS)
    for place in range(3):
        for wrong in (limits[place] + 1, -1):
            with raises(HaltError, "request-too-large"):
                request_shape(*limits[:place], wrong, *limits[place + 1 :])


def test_a_large_request_is_split_into_bounded_passes() -> None:
    letters, seen = torch.nn.Embedding(9, 4), []

    def model(input_ids: torch.Tensor, attention_mask: torch.Tensor) -> SimpleNamespace:
        seen.append(input_ids.numel())
        return SimpleNamespace(last_hidden_state=letters(input_ids))

    tokens = torch.randint(1, 9, (2, 70, 300))
    assert torch.equal(embed_in_parts(model, tokens), embed(model, tokens))
    *parts, whole = seen
    assert sum(parts) == whole
    assert max(parts) <= MAX_PASS_TOKENS
    embed_in_parts(model, torch.ones(2, 1, MAX_PASS_TOKENS + 1, dtype=torch.int64))
    assert seen[-1] == MAX_PASS_TOKENS + 1
