"""The front: what clients send is answered or refused, and never breaks it."""

from __future__ import annotations

import http.client
import itertools
import json
import random
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from torchbft.inference import http as fronts
from torchbft.inference.http import COMPLETIONS, EMBEDDINGS, Answer, InferenceServer, Job
from torchbft.inference.serving import (
    LONGEST,
    MOST_TOKENS,
    TextEncoder,
    TextGenerator,
    bounded,
    embed,
    embed_in_parts,
)
from torchbft.primitives.errors import ConfigError, HaltError
from torchbft.pytorch.tasks.kjv import CONTEXT, GPT, HEADS

Post = Callable[..., tuple[int, Any]]


def answering(front: InferenceServer) -> None:
    """In the place of the ranks: the length of a text is its embedding, and letters follow it."""
    while job := front.asked.get():
        letters = "abcdef"[: job.length]
        for letter in letters:
            job.pieces.put(letter)
        if "halt" in job.texts:
            job.answer.set_exception(HaltError("more than 1 of 4 peers failed"))
            continue
        lengths = torch.tensor([[float(len(text))] for text in job.texts])
        job.answer.set_result(Answer(letters or lengths, 7, {2: "returned a wrong part"}))


@pytest.fixture
def front(request: pytest.FixtureRequest) -> Iterator[InferenceServer]:
    found = InferenceServer("127.0.0.1", 0, "tiny", getattr(request, "param", EMBEDDINGS))
    ranks = threading.Thread(target=answering, args=(found,))
    ranks.start()
    yield found
    found.asked.put(None)
    ranks.join()
    found.shutdown()
    found.server_close()


@pytest.fixture
def post(front: InferenceServer) -> Post:
    def send(body: bytes, path: str = front.serves, **headers: str) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", front.server_port, timeout=60)
        connection.request("POST", path, body, headers)
        response = connection.getresponse()
        data = response.read()
        streamed = response.getheader("Content-Type") == "text/event-stream"
        found = response.status, data.decode() if streamed else json.loads(data)
        connection.close()
        return found

    return send


def test_texts_get_embeddings_in_the_form_of_the_api(post: Post) -> None:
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


@pytest.mark.parametrize("front", [COMPLETIONS], indirect=True)
def test_a_text_comes_whole_or_letter_by_letter(post: Post) -> None:
    status, found = post(b'{"prompt": "x", "max_tokens": 3}')
    assert status == 200
    assert found["choices"] == [{"index": 0, "text": "abc", "finish_reason": "length"}]
    status, streamed = post(b'{"prompt": "x", "max_tokens": 3, "stream": true}')
    *events, done, rest = streamed.split("\n\n")
    assert (status, done, rest) == (200, "data: [DONE]", "")
    told = [json.loads(event.removeprefix("data: ")) for event in events]
    assert [one["choices"][0]["text"] for one in told] == ["a", "b", "c", ""]
    assert [one["choices"][0]["finish_reason"] for one in told] == [None, None, None, "length"]
    assert told[-1]["excluded"] == {"2": "returned a wrong part"}


@pytest.mark.parametrize("front", [COMPLETIONS], indirect=True)
def test_a_text_that_cannot_be_finished_ends_with_an_error(post: Post) -> None:
    streamed = post(b'{"prompt": "halt", "max_tokens": 1, "stream": true}')[1]
    assert "more than 1 of 4 peers failed" in streamed.split("\n\n")[-3]
    for body in (b'{"prompt": ""}', b'{"prompt": "x", "max_tokens": 1025}', b'{"max_tokens": 1}'):
        assert post(body)[0] == 400


def test_a_writer_goes_on_with_the_likeliest_letters() -> None:
    torch.manual_seed(0)
    writer = TextGenerator(GPT(5).eval(), "abcde", HEADS, CONTEXT)
    ids, mask = writer.tokens(["ab?" + "e" * CONTEXT])
    assert ids.shape == mask.shape == (1, CONTEXT)
    with torch.no_grad():
        text = writer.write(writer.model, ids, 3)
        whole = torch.cat([ids, torch.tensor([[*map("abcde".find, text)]])], 1)
        for place in range(3):
            logits = writer.model(whole[:, place : place + CONTEXT])[0, -1]
            assert logits.max() == logits["abcde".find(text[place])]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"", 400),
        (b"{", 400),
        (b"\xff\xfe", 400),
        (b'{"input": 5}', 400),
        (b'{"input": []}', 400),
        (json.dumps({"input": ["x"] * (fronts.MAX_TEXTS + 1)}).encode(), 400),
        (b'{"input": "x", "more": ' + b"[" * 100_000, 400),
        (b'{"input": ' + b"1" * 5000 + b"}", 400),
        (b'{"input": "halt"}', 503),
    ],
)
def test_what_cannot_be_answered_is_refused(post: Post, body: bytes, status: int) -> None:
    found, answer = post(body)
    assert found == status
    assert answer["error"]["message"]
    assert post(b'{"input": "next"}')[0] == 200


def test_other_paths_and_long_requests_are_refused(post: Post) -> None:
    assert post(b"{}", "/v1/chat")[0] == 404
    for length in (str(fronts.MAX_BODY_BYTES + 1), "-1", "many", "1" * 5000):
        assert post(b"", **{"Content-Length": length})[0] == 413


def test_a_request_has_its_time_as_a_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """A byte now and then does not keep a connection."""
    clock = itertools.count(0.0, fronts.CLIENT_SECONDS / 4)
    monkeypatch.setattr(fronts, "monotonic", clock.__next__)
    client, served = socket.socketpair()
    with client, served, fronts._Arriving(served) as arriving:
        client.sendall(b"POST /v1/embeddings")
        arriving.due = fronts.CLIENT_SECONDS
        assert [arriving.read(1) for _ in range(4)] == [b"P", b"O", b"S", b"T"]
        with pytest.raises(TimeoutError):
            arriving.read(1)


def test_who_takes_too_long_is_left(post: Post, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = itertools.count(0.0, fronts.CLIENT_SECONDS + 1)
    monkeypatch.setattr(fronts, "monotonic", clock.__next__)
    with pytest.raises(ConnectionError):
        post(b'{"input": "late"}')


def test_connections_are_bounded(
    front: InferenceServer,
    post: Post,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(fronts, "MAX_CONNECTIONS", 2)
    place = ("127.0.0.1", front.server_port)
    with socket.create_connection(place) as idle, socket.create_connection(place):
        with pytest.raises(ConnectionError):
            post(b'{"input": "one more"}')
        idle.shutdown(socket.SHUT_WR)
        assert idle.recv(1) == b""
        assert post(b'{"input": "now"}')[0] == 200
    assert capsys.readouterr().err == ""


def test_random_bytes_are_refused(post: Post) -> None:
    drawn = random.Random(0)
    for _ in range(200):
        body = bytearray(b'{"input": ["one", "two"]}')
        for _ in range(drawn.randint(1, 4)):
            body[drawn.randrange(len(body))] = drawn.randrange(256)
        assert post(bytes(body))[0] in (200, 400)


def test_a_text_ends_where_the_model_s_positions_do() -> None:
    asked: list[int] = []

    def tokenizer(texts: list[str], *, max_length: int, **_: object) -> dict[str, torch.Tensor]:
        asked.append(max_length)
        ids = torch.ones(len(texts), 1, dtype=torch.int64)
        return {"input_ids": ids, "attention_mask": ids}

    for positions, limit in [(128, 10**30), (LONGEST, 128), (10**6, 10**30)]:
        model: Any = SimpleNamespace(config=SimpleNamespace(max_position_embeddings=positions))
        tokenizer.model_max_length = limit  # type: ignore[attr-defined]
        assert TextEncoder(model, tokenizer).tokens(["a"]).shape == (2, 1, 1)
    assert asked == [128, 128, LONGEST]


def test_too_many_requests_are_refused() -> None:
    front = InferenceServer("127.0.0.1", 0, "tiny")  # nobody takes its requests
    for _ in range(fronts.WAITING):
        front.asked.put_nowait(Job([]))
    with pytest.raises(fronts.Refusal, match="too many"):
        front.ask(Job(["one more"]))
    front.shutdown()
    front.server_close()


def test_a_folder_without_a_model_is_one_clear_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(__import__("sys").modules, "transformers", None)
    with pytest.raises(ConfigError, match="transformers is not installed"):
        TextEncoder.load(tmp_path)
    monkeypatch.setitem(__import__("sys").modules, "transformers", object())
    with pytest.raises(ConfigError, match=r"no config.json"):
        TextEncoder.load(tmp_path)


def test_no_front_makes_a_rank_take_more_than_the_bound() -> None:
    most = (fronts.MAX_WRITTEN, fronts.MAX_TEXTS, LONGEST)
    assert bounded(*most) == (2, fronts.MAX_TEXTS, LONGEST)
    for place in range(3):
        for wrong in (most[place] + 1, -1):
            with pytest.raises(HaltError, match="the front asks for"):
                bounded(*most[:place], wrong, *most[place + 1 :])


def test_a_pass_has_a_bound_whatever_a_request_holds() -> None:
    letters, seen = torch.nn.Embedding(9, 4), []

    def model(input_ids: torch.Tensor, attention_mask: torch.Tensor) -> SimpleNamespace:
        seen.append(input_ids.numel())
        return SimpleNamespace(last_hidden_state=letters(input_ids))

    tokens = torch.randint(1, 9, (2, 70, 300))
    assert torch.equal(embed_in_parts(model, tokens), embed(model, tokens))
    *parts, whole = seen
    assert sum(parts) == whole
    assert max(parts) <= MOST_TOKENS
    embed_in_parts(model, torch.ones(2, 1, MOST_TOKENS + 1, dtype=torch.int64))
    assert seen[-1] == MOST_TOKENS + 1
