"""HTTP requests answered by four processes, one of which is Byzantine."""

from __future__ import annotations

import http.client
import json
import runpy
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import SECONDS, Ranks

from torchbft.inference.http import COMPLETIONS, EMBEDDINGS
from torchbft.inference.serving import embed
from torchbft.net.ports import free_ports
from torchbft.protocols.redundancy.members import WORKER_FAILED

SCRIPT = Path(__file__).with_name("serving_rank.py")
TEXTS = ["A short sentence.", "hello"]

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]


def answered(
    ranks: Ranks, redundancy: int, kind: str, path: str, *requests: dict[str, Any]
) -> list[Any]:
    """Start four ranks, send the requests in order, and return the responses."""
    address, answers = f"127.0.0.1:{free_ports(1)[0]}", []
    commands = [[SCRIPT, rank, address, redundancy, kind] for rank in range(4)]
    with ranks.started(*commands) as output:
        port = int(next(line for line in output if line.strip().isdigit()))
        for request in requests:
            client = http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS)
            client.request("POST", path, json.dumps(request))
            answers.append(json.loads(client.getresponse().read()))
            client.close()
    return answers


@pytest.fixture(scope="module", params=[0, 3])
def embeddings(request: pytest.FixtureRequest, ranks: Ranks) -> tuple[int, list[Any]]:
    """The redundancy, and the responses to three good requests, two bad ones and a good one."""
    asked = [TEXTS, TEXTS, TEXTS, "€", "", "hello"]
    requests = [{"input": texts} for texts in asked]
    return request.param, answered(ranks, request.param, "encoder", EMBEDDINGS, *requests)


def test_embeddings_are_those_of_one_honest_process(embeddings: tuple[int, list[Any]]) -> None:
    redundancy, answers = embeddings
    encoder = runpy.run_path(str(SCRIPT))["tiny"]()
    with torch.no_grad():
        expected = embed(encoder.model, encoder.tokens(TEXTS))
    for answer in answers[:3]:
        found = torch.tensor([row["embedding"] for row in answer["data"]])
        assert (found - expected).abs().max() < 1e-5
        assert answer["risk"] == 0
        named = {"2": "answered something else" if redundancy else "returned a wrong part"}
        assert answer["excluded"] in ([named, {}] if redundancy else [named])  # if it was drawn


def test_no_request_ends_the_service(embeddings: tuple[int, list[Any]]) -> None:
    redundancy, (*_, broken, empty, answer) = embeddings
    cause = WORKER_FAILED if redundancy else "IndexError"
    assert cause in broken["error"]["message"]
    assert "cannot tokenize" in empty["error"]["message"]
    assert len(answer["data"]) == 1


@pytest.mark.parametrize("redundancy", [0, 3])
def test_texts_are_those_of_one_honest_process(ranks: Ranks, redundancy: int) -> None:
    (answer,) = answered(
        ranks, redundancy, "generator", COMPLETIONS, {"prompt": "abba", "max_tokens": 5}
    )
    generator = runpy.run_path(str(SCRIPT))["generator"]()
    with torch.no_grad():
        expected = generator.generate(generator.model, generator.tokens(["abba"])[0], 5)
    assert answer["choices"][0]["text"] == expected
