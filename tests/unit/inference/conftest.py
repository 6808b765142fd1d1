"""A server with a tiny language model, in this process."""

import pytest

import tiny_models
from receipt_ranks import serving
from torchbft.inference.checkpoint import find_model
from torchbft.inference.models import Served


@pytest.fixture(scope="module")
def tiny_server(tmp_path_factory):
    directory = tiny_models.save("Llama", tmp_path_factory.mktemp("tiny"))
    with serving(Served.load(find_model(str(directory), directory)), directory) as server:
        server.directory = directory
        yield server
