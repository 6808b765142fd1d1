"""The HTTP server answers or rejects every request, and the served models respect their limits."""

from __future__ import annotations

import base64
import http.client
import json
import random
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from prometheus_client.parser import text_string_to_metric_families

import tiny_models
from checks import raises
from torchbft.cli.main import main
from torchbft.inference import asgi
from torchbft.inference import http as routes
from torchbft.inference.checkpoint import find_model
from torchbft.inference.decoding import Continuation
from torchbft.inference.http import (
    CHAT,
    COMPLETIONS,
    EMBEDDINGS,
    HEALTH,
    METRICS,
    MODELS,
    InferenceApp,
)
from torchbft.inference.jobs import (
    MAX_PROMPT_TOKENS,
    MAX_TEXTS,
    Assurance,
    Job,
    RequestError,
    RequestQueue,
    TextPiece,
)
from torchbft.inference.models import (
    MAX_PASS_TOKENS,
    CharacterModel,
    Served,
    TextEncoder,
    embed,
    embed_in_parts,
)
from torchbft.inference.monitoring import Health
from torchbft.inference.openai_api import Offering
from torchbft.inference.serving import Batch, decode_batch
from torchbft.primitives.errors import ConfigError, HaltError
from torchbft.pytorch.task import load_task
from torchbft.tensors.state import AgreedState

OUTLIERS = {2: "returned a wrong part"}
LETTERS = CharacterModel(torch.nn.Identity(), "abcdefgh", 8)


def tokenize(texts: list[str], **_: object) -> dict[str, torch.Tensor]:
    ids = torch.tensor([[len(text)] for text in texts])
    return {"input_ids": ids, "attention_mask": torch.ones_like(ids)}


def compute(job: Job) -> None:
    """Stand in for the ranks: embed a text as (3, 4) times its length, and count up letters."""
    job.assurance = Assurance(0.0, {0, 1, 3}, OUTLIERS)
    if job.tokens is not None:
        job.embeddings = job.tokens[0] * torch.tensor([3.0, 4.0])
    for number, choice in enumerate(job.choices):
        while not choice.finish_reason:
            if (token := choice.row.prompt[-1] + choice.row.length) == LETTERS.vocabulary:
                job.emit(RequestError(503, "too_few_ranks", "more than 1 of 4 peers failed"))
                return
            job.emit(TextPiece(number, choice.accept(token, LETTERS)))
    job.emit(None)


@dataclass
class Client:
    port: int
    jobs: RequestQueue
    headers: dict[str, str] = field(default_factory=dict)

    def send(self, path: str, body: Any = None, **headers: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        data = json.dumps(body) if isinstance(body, dict) else body
        connection.request("GET" if body is None else "POST", path, data, headers)
        return connection

    def __call__(self, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        with closing(self.send(path, body, **headers)) as connection:
            data = (response := connection.getresponse()).read().decode()
        self.headers = dict(response.getheaders())
        if self.headers["content-type"] != "text/event-stream":
            return response.status, json.loads(data)
        *events, done, rest = data.split("\n\n")
        assert (done, rest) == ("data: [DONE]", "")
        return response.status, [json.loads(event.removeprefix("data: ")) for event in events]

    def error(self, path: str, body: Any = None, **headers: str) -> tuple[int, str]:
        status, answer = self(path, body, **headers)
        return status, answer["error"]["code"]


def start_server(
    stack: ExitStack,
    *,
    answers: bool = True,
    peers: int = 4,
    health: Any = lambda: Health(True, 4),
    **access: Any,
) -> Client:
    model: Any = SimpleNamespace(config=None)
    encoder, jobs, stopped = TextEncoder(model, tokenize), RequestQueue(), threading.Event()
    encoder.width = 2
    served = Served(model, encoder, LETTERS)
    app = InferenceApp(Offering("org/tiny", served, peers), jobs, health, **access)
    server = stack.enter_context(closing(asgi.BackgroundServer(app, "127.0.0.1", 0)))

    def answer() -> None:
        while answers and not stopped.is_set():
            for job in jobs.take(0.05):
                compute(job)

    threading.Thread(target=answer).start()
    stack.callback(stopped.set)
    return Client(server.port, jobs)


@pytest.fixture
def start() -> Iterator[Callable[..., Client]]:
    with ExitStack() as stack:
        yield lambda **options: start_server(stack, **options)


@pytest.fixture(scope="module")
def post() -> Iterator[Client]:
    with ExitStack() as stack:
        yield start_server(stack)


def test_embeddings_keep_the_released_fields(post: Client) -> None:
    status, found = post(EMBEDDINGS, {"input": ["a", "bb"], "model": "tiny", "dimensions": None})
    assert status == 200
    assert {key: found[key] for key in found.keys() - {"id", "assurance"}} == {
        "object": "list",
        "data": [
            {"object": "embedding", "index": 0, "embedding": [3.0, 4.0]},
            {"object": "embedding", "index": 1, "embedding": [6.0, 8.0]},
        ],
        "model": "org/tiny",
        "usage": {"prompt_tokens": 2, "total_tokens": 2},
        "excluded": {"2": "returned a wrong part"},
        "risk": 0.0,
    }


def test_embeddings_are_shortened_and_encoded(post: Client) -> None:
    _, found = post(EMBEDDINGS, {"input": "a", "dimensions": 1, "encoding_format": "base64"})
    assert base64.b64decode(found["data"][0]["embedding"]) == b"\x00\x00\x80\x3f"  # 1.0


def test_a_completion_is_returned_whole_or_streamed(post: Client) -> None:
    _, found = post(COMPLETIONS, {"prompt": "a", "max_tokens": 3})
    choice = {"index": 0, "text": "bcd", "finish_reason": "length", "logprobs": None}
    assert found["choices"] == [choice]
    assert found["usage"] == {"prompt_tokens": 1, "completion_tokens": 3, "total_tokens": 4}
    _, chunks = post(COMPLETIONS, {"prompt": "a", "max_tokens": 3, "stream": True})
    assert [one["choices"][0]["text"] for one in chunks] == ["b", "c", "d", ""]
    assert [one["choices"][0]["finish_reason"] for one in chunks] == [None, None, None, "length"]
    assert (chunks[-1]["excluded"], chunks[-1]["usage"]) == (found["excluded"], found["usage"])
    assert len({(one["id"], one["created"]) for one in chunks}) == 1


def test_every_prompt_gets_n_choices_that_end_at_a_stop_string(post: Client) -> None:
    _, found = post(COMPLETIONS, {"prompt": ["a", "b"], "n": 2, "stop": ["h", "ef"]})
    assert [choice["text"] for choice in found["choices"]] == ["bcd", "bcd", "cd", "cd"]
    assert {choice["finish_reason"] for choice in found["choices"]} == {"stop"}
    assert found["usage"]["prompt_tokens"] == 2


def test_a_text_that_cannot_be_finished_ends_with_an_error(post: Client) -> None:
    assert post.error(COMPLETIONS, {"prompt": "f"}) == (503, "too_few_ranks")
    status, chunks = post(COMPLETIONS, {"prompt": "f", "stream": True})
    assert (status, chunks[-1]["error"]["code"]) == (200, "too_few_ranks")


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b"\xff\xfe",
        b'{"input": "\\ud800"}',
        {"input": 5},
        {"input": []},
        {"input": [[1, 2], "x"]},
        {"input": "x", "dimensions": 3},
        {"input": "x", "prompt_name": "query"},
        {"input": ["x"] * (MAX_TEXTS + 1)},
        pytest.param(b'{"input": "x", "more": ' + b"[" * 100_000, id="deep"),
        pytest.param(b'{"input": ' + b"1" * 5000 + b"}", id="long number"),
    ],
)
def test_a_bad_request_gets_status_400(post: Client, body: Any) -> None:
    assert post(EMBEDDINGS, body)[0] == 400
    assert post(EMBEDDINGS, {"input": "next"})[0] == 200


@pytest.mark.parametrize(
    ("fields", "status", "code"),
    [
        ({"prompt": ""}, 400, "invalid_value"),
        ({"max_tokens": 1025}, 400, "invalid_value"),
        ({"temperature": -1}, 400, "invalid_value"),
        ({"logit_bias": {"8": 1}}, 400, "invalid_value"),
        ({"prompt": ["a", "b"], "n": 17}, 400, "invalid_value"),
        ({"prompt": [8]}, 400, "invalid_value"),
        ({"receipt": True}, 400, "receipts_unavailable"),
        ({"redundancy": 4}, 400, "invalid_value"),
        ({"suffix": "b"}, 400, "unsupported_parameter"),
        ({"best_of": 2}, 400, "unsupported_parameter"),
        ({"typical_p": 0.5}, 400, "unsupported_parameter"),
        ({"prompt": "z"}, 400, "invalid_input"),
        ({"prompt": "a" * 9}, 400, "invalid_input"),
        ({"model": "gpt-4"}, 404, "model_not_found"),
    ],
)
def test_a_parameter_that_cannot_be_honoured_is_rejected(
    post: Client, fields: dict[str, Any], status: int, code: str
) -> None:
    valid = {"prompt": "a", "max_tokens": 1, "echo": False, "best_of": 1, "logit_bias": {"7": 1}}
    assert post(COMPLETIONS, valid)[0] == 200
    assert post.error(COMPLETIONS, valid | fields) == (status, code)


def test_every_route_rejects_another_models_name(post: Client) -> None:
    bodies = {
        EMBEDDINGS: {"input": "a"},
        COMPLETIONS: {"prompt": "a", "max_tokens": 1},
        CHAT: {"messages": [{"role": "user", "content": "a"}]},
    }
    for path, body in bodies.items():
        assert post.error(path, body | {"model": "m"}) == (404, "model_not_found")
    assert post.error(f"{MODELS}/m") == (404, "model_not_found")
    assert post(EMBEDDINGS, {"input": "a", "model": "tiny"})[0] == 200


def test_three_peers_do_not_claim_to_check(start: Callable[..., Client]) -> None:
    post = start(peers=3)
    assurance = post(EMBEDDINGS, {"input": "a"})[1]["assurance"]
    assert (assurance["mode"], assurance["risk"]) == ("unchecked", 1)
    assert post.error(EMBEDDINGS, {"input": "a", "redundancy": 0}) == (400, "invalid_value")


def test_other_paths_and_long_requests_are_rejected(post: Client) -> None:
    assert post.error("/v1/chat", {}) == (404, "unknown_url")
    assert post.error(EMBEDDINGS) == (405, "unknown_url")
    chat = {"messages": [{"role": "user", "content": "a"}]}
    assert post.error(CHAT, chat) == (400, "no_chat_template")
    too_long = {"Content-Length": str(routes.MAX_BODY_BYTES + 1)}
    assert post.error(EMBEDDINGS, b"", **too_long) == (413, "request_too_large")
    assert post(EMBEDDINGS, iter([bytes(routes.MAX_BODY_BYTES), b"x"]))[0] == 413  # chunked


def test_the_key_protects_every_route(start: Callable[..., Client]) -> None:
    post = start(api_key="key", is_exposed=True)
    for path in (EMBEDDINGS, COMPLETIONS, CHAT, MODELS, METRICS, "/other"):
        for header in ("", "key", "Bearer ke", "Basic key", "Bearer é"):
            assert post.error(path, {}, Authorization=header) == (401, "invalid_api_key")
    assert post(f"{MODELS}/org/tiny", Authorization="Bearer key")[1]["id"] == "org/tiny"


@pytest.mark.parametrize(("health", "status"), [(Health(True, 3), 200), (Health(False, 2), 503)])
def test_health_needs_no_key(start: Callable[..., Client], health: Health, status: int) -> None:
    found, body = start(api_key="key", health=lambda: health)(HEALTH, Host="balancer.example")
    assert (found, body["ranks_up"]) == (status, health.ranks_up)


def test_metrics_count_requests_by_their_outcome(start: Callable[..., Client]) -> None:
    post = start()
    post(COMPLETIONS, {"prompt": "a", "max_tokens": 2})
    post(COMPLETIONS, {"prompt": "a", "max_tokens": 20, "stream": True})
    post(EMBEDDINGS, {"input": "a", "model": "other"})
    with closing(post.send(METRICS)) as connection:
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    found = {
        (sample.name.removeprefix("torchbft_serve_"), *sample.labels.values()): sample.value
        for family in families
        for sample in family.samples
    }
    counted = {key[1:]: value for key, value in found.items() if key[0] == "requests_total"}
    assert counted == {(COMPLETIONS, "200"): 1, (COMPLETIONS, "503"): 1, (EMBEDDINGS, "404"): 1}
    assert (found["tokens_total", "generated"], found["outliers_total", "2"]) == (2, 1)
    assert (found["ranks_up",], found["requests_in_progress",]) == (4, 0)


def test_beyond_loopback_the_server_needs_a_key(capsys: pytest.CaptureFixture[str]) -> None:
    def error_of(*options: str) -> str:
        assert main(["serve", "/missing", "--host", "0.0.0.0", "--port", "0", *options])
        return capsys.readouterr().err

    assert "[api-key-required]" in error_of()
    assert "[unusable-model]" in error_of("--no-api-key")
    assert "[unusable-model]" in error_of("--api-key", "key")
    assert "[bad-option]" in error_of("--no-api-key", "--api-key", "key")


@pytest.mark.parametrize(
    ("access", "statuses"),
    [
        ({}, [200, 403, 403, 403]),
        ({"is_exposed": True}, [200, 200, 403, 403]),
        ({"api_key": "key"}, [200] * 4),
    ],
)
def test_without_a_key_other_web_sites_are_rejected(
    start: Callable[..., Client], access: dict[str, Any], statuses: list[int]
) -> None:
    post, host, origin = start(**access), {"Host": "a.example"}, {"Origin": "http://a.example"}
    assert statuses == [
        post(EMBEDDINGS, {"input": "a"}, Authorization="Bearer key", **headers)[0]
        for headers in ({}, host, origin, host | origin)
    ]


@pytest.mark.parametrize("streams", [False, True])
def test_a_full_queue_gives_429_until_a_client_disconnects(
    start: Callable[..., Client], monkeypatch: pytest.MonkeyPatch, streams: bool
) -> None:
    monkeypatch.setattr(routes, "MAX_QUEUED", 1)
    post, cancelled = start(answers=False), threading.Event()
    monkeypatch.setattr(post.jobs, "cancel", lambda job: cancelled.set())
    with closing(post.send(COMPLETIONS, {"prompt": "a", "stream": streams})):
        (job,) = post.jobs.take(60)
        job.emit(TextPiece(0, "b"))
        assert post.error(EMBEDDINGS, {"input": "a"}) == (429, "rate_limit_exceeded")
        assert int(post.headers["retry-after"]) > 0
    assert cancelled.wait(60)
    assert post(EMBEDDINGS, {"input": "a", "dimensions": 3})[0] == 400  # it got past the queue


def test_a_client_that_never_finishes_its_request_is_disconnected(
    post: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asgi, "CLIENT_SECONDS", 0.05)
    head = b"POST /v1/embeddings HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n"
    for sent in (head[:9], head + b"{"):
        with socket.create_connection(("127.0.0.1", post.port), 60) as connection:
            connection.sendall(sent)
            with suppress(ConnectionError):
                assert connection.recv(1) == b""


def test_a_client_that_never_reads_its_stream_loses_its_place(
    start: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    post, cancelled = start(answers=False), threading.Event()
    monkeypatch.setattr(post.jobs, "cancel", lambda job: cancelled.set())
    with closing(post.send(COMPLETIONS, {"prompt": "a", "stream": True})):
        (job,) = post.jobs.take(60)
        monkeypatch.setattr(asgi, "CLIENT_SECONDS", 0.05)
        job.emit(TextPiece(0, "b" * (32 << 20)))  # more than the kernel buffers
        assert cancelled.wait(60)


def test_connections_are_bounded(
    start: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asgi, "MAX_CONNECTIONS", 1)
    post = start()
    with closing(post.send(MODELS)) as first:
        assert first.getresponse().status == 200
        with pytest.raises(ConnectionError):
            post(MODELS)


def test_corrupted_bodies_get_status_200_or_400(post: Client) -> None:
    drawn = random.Random(0)
    for _ in range(200):
        body = bytearray(b'{"input": ["one", "two"]}')
        for _ in range(drawn.randint(1, 4)):
            body[drawn.randrange(len(body))] = drawn.randrange(256)
        assert post(EMBEDDINGS, bytes(body))[0] in (200, 400)


def test_only_similar_jobs_share_a_batch() -> None:
    def job(redundancy: int = 0, tokens: int = 4) -> Job:
        return Job("", redundancy, torch.ones(2, 1, tokens))

    jobs, queue = [job(), job(3), job(), job(0, MAX_PASS_TOKENS), job(3), job()], RequestQueue()
    for each in jobs:
        queue.put(each)
    queue.cancel(jobs[5])
    batches = [[jobs.index(each) for each in queue.take(0)] for _ in range(4)]
    assert batches == [[0, 2], [1, 4], [3], []]


def test_rank_0_cannot_exceed_the_request_limits() -> None:
    row = Continuation([1] * MAX_PROMPT_TOKENS, 1)
    assert decode_batch(msgspec.msgpack.encode(Batch(0, [row]))).rows == [row]
    for batch, code in [
        (Batch(0, [row, row]), "request-too-large"),
        (Batch(0, tokens=[[[1]] * (MAX_TEXTS + 1)] * 2), "request-too-large"),
        (Batch(0), "request-too-large"),
        (Batch(0, tokens=[[[1], [1, 2]]] * 2), "bad-batch"),
        (Batch(0, [Continuation([1], 10**6)]), "bad-batch"),
    ]:
        with raises(HaltError, code):
            decode_batch(msgspec.msgpack.encode(batch))


@pytest.mark.slow
def test_a_tasks_checkpoint_is_served(tmp_path: Path) -> None:
    model = load_task("kjv").build_model()
    AgreedState.initial(model).save(tmp_path / "state")
    served = Served.load(find_model(str(tmp_path / "state"), tmp_path, task="kjv"))
    torch.testing.assert_close(served.model.state_dict(), model.state_dict())


@pytest.mark.parametrize(
    ("positions", "limit", "most"), [(128, 10**30, 128), (512, 128, 128), (10**6, 10**30, 4096)]
)
def test_a_text_beyond_the_context_is_rejected(positions: int, limit: int, most: int) -> None:
    model: Any = SimpleNamespace(config=SimpleNamespace(max_position_embeddings=positions))
    encoder = TextEncoder(model, tiny_models.tokenizer())
    encoder.tokenizer.model_max_length = limit
    assert encoder.tokens(["a" * most]).shape == (2, 1, most)
    with pytest.raises(ValueError, match="text 1"):
        encoder.tokens(["a", "a" * (most + 1)])


def test_a_missing_library_or_model_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    with raises(ConfigError, "missing-dependency") as caught:
        TextEncoder.load(tmp_path)
    assert "transformers" in str(caught.value)
    monkeypatch.setitem(sys.modules, "transformers", object())
    with raises(ConfigError, "unusable-model") as caught:
        TextEncoder.load(tmp_path)
    assert "config.json" in str(caught.value)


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
