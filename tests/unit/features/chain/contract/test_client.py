"""The contract's client against a scripted endpoint on loopback."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from web3.exceptions import Web3Exception

from chain_runs import FOUNDERS, local_chain
from checks import raises
from torchbft.features.chain.contract.client import ChainError, Contract
from torchbft.features.chain.contract.encoding import Deployment

HEAD, UNKNOWN_TAG = 100, {"error": {"code": -32000, "message": "finalized block not found"}}


@pytest.fixture
def endpoint():
    """Yield the URL, and the replies by method or block tag."""
    replies = {"eth_blockNumber": {"result": hex(HEAD)}}

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            call = json.loads(self.rfile.read(int(self.headers["content-length"])))
            key = call["params"][0] if call["method"] == "eth_getBlockByNumber" else call["method"]
            reply = {"jsonrpc": "2.0", "id": call["id"], **replies.get(key, {"result": "0x5208"})}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(replies.get("raw") or json.dumps(reply).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}", replies
        server.shutdown()


def client(url, confirmations=10):
    """Return a client of a contract that has one deposit in each block."""
    contract = Contract(Deployment(local_chain.run_of(FOUNDERS, confirmations=confirmations)), url)

    def read(name, index=0, block=None):
        status = (HEAD, *[0] * 7, HEAD, *[0] * 4)
        return status if name == "status" else (0, "0x" + "11" * 20, 1, index + 1, b"")

    contract.read = read
    return contract


def block(number, **fields):
    return {"result": {"number": hex(number), "extraData": "0x" + "d6" * 97, **fields}}


@pytest.mark.parametrize("fees", [{}, {"baseFeePerGas": "0x0"}, {"baseFeePerGas": "0x7"}])
def test_transactions_are_sent_on_a_chain_with_long_extra_data(endpoint, fees):
    url, replies = endpoint
    replies |= {"latest": block(1, **fees), "eth_sendRawTransaction": {"result": "0x" + "11" * 32}}
    contract = client(url)
    assert contract.send(contract.prepare("fund"), FOUNDERS["a"], 0) == b"\x11" * 32
    with pytest.raises((Web3Exception, ValueError)):
        contract.web3.eth.get_block("latest")


@pytest.mark.parametrize(
    ("finalized", "confirmations", "confirmed"),
    [
        (block(40), 10, 40),
        (block(99), 10, 90),
        (block(40), 0, HEAD),
        (block(0), 10, 90),
        ({"result": None}, 10, 90),
        (UNKNOWN_TAG, 10, 90),
    ],
)
def test_a_deposit_waits_for_finality_where_the_chain_has_it(
    endpoint, finalized, confirmations, confirmed
):
    url, replies = endpoint
    replies["finalized"] = finalized
    assert len(client(url, confirmations).confirmed_events(0, HEAD)) == confirmed


def test_an_error_does_not_switch_finality_off(endpoint):
    url, replies = endpoint
    contract = client(url)
    for replies["finalized"] in (block(40), UNKNOWN_TAG):
        assert len(contract.confirmed_events(0, HEAD)) == 40


def test_a_deeply_nested_reply_is_an_error(endpoint):
    url, replies = endpoint
    replies["raw"] = b"[" * 1_000_000
    with raises(ChainError, "rpc-error"):
        client(url).check_chain()


def test_a_reply_that_quotes_the_urls_secrets_is_redacted(endpoint):
    url, replies = endpoint
    replies["eth_chainId"] = {"error": {"code": -32000, "message": "bad made-up or 0123abcd"}}
    with pytest.raises(ChainError) as caught:
        client(url.replace("//", "//ann:made-up@") + "/v3/0123abcd").check_chain()
    assert "bad *** or ***" in caught.value.what
