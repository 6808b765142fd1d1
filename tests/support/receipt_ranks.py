"""Four signers in one process, behind the real HTTP server."""

import json
import threading
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import torch
from msgspec.structs import replace

from torchbft.inference import openai_api as api
from torchbft.inference.asgi import BackgroundServer
from torchbft.inference.decoding import Decoding
from torchbft.inference.front_worker import FrontWorker
from torchbft.inference.http import InferenceApp
from torchbft.inference.jobs import RequestQueue
from torchbft.inference.monitoring import Health
from torchbft.inference.receipts.format import ModelIdentity
from torchbft.inference.receipts.signer import KINDS, ReceiptSigner, encode_claim
from torchbft.inference.rendezvous import RankIdentity
from torchbft.inference.serving_log import ServingLog
from torchbft.inference.token_scores import WholeModel
from torchbft.primitives import wire

SEATS = [RankIdentity.from_secret(b"s" * 32, rank, 4, ("127.0.0.1", 0)) for rank in range(4)]
RUN = SEATS[0].run
IDENTITY = ModelIdentity("tiny", "weights", "config", "tokenizer", "template", "run", "root")


def signer_of(served, rank):
    offering = api.Offering("tiny", served, 4, has_keys=True)
    return ReceiptSigner(offering, WholeModel(served), IDENTITY, RUN.run_id, SEATS[rank].key)


def reply_to(signer, claim):
    (only,) = signer.replies([claim])
    return only


def claim_of(signer, fields, tokens, change=lambda job: None, stated=()):
    """Return a claim with any tokens. ``change`` edits its job, and ``stated`` its receipt."""
    body = json.dumps(fields | {"receipt": True}).encode()
    kind = "list" if "input" in fields else "text_completion"
    request = api.parse(body, KINDS["chat.completion" if "messages" in fields else kind])
    job = request.job(signer.offering, body)
    for choice, own in zip(job.choices, tokens, strict=True):
        for token in own:
            choice.accept(token, signer.offering.served.generator)
    change(job)
    return encode_claim(replace(signer.describe(job, request), **dict(stated)), job, body)


def _compute_alone(served, job):
    """Stand in for a session."""
    if job.tokens is not None:
        job.embeddings = served.encoder.embed(served.model, job.tokens).detach()
    for number, choice in enumerate(job.choices):
        decoding = Decoding(served.generator, [choice.row])
        while not (tokens := decoding.draft(served.model, choice.row.limit)).numel():
            decoding.advance(tokens, torch.ones(1))
        for token in tokens[0].tolist():
            if not choice.finish_reason:
                job.deliver(number, token, served.generator)
    job.emit(None)


@contextmanager
def serving(served, directory):
    """Yield the ``client`` of the ``openai`` package, and the ``signers`` by rank."""
    import openai

    signers = {rank: signer_of(served, rank) for rank in range(4)}
    channel, jobs = SimpleNamespace(seat=SEATS[0]), RequestQueue()
    channel.send_claim = lambda rank, x: channel.on_reply(
        rank, wire.encode(reply_to(signers[rank], x))
    )
    jobs.put = lambda job: threading.Thread(target=_compute_alone, args=(served, job)).start()
    with ExitStack() as stack:
        worker = FrontWorker(signers[0], jobs, channel, ServingLog(directory), 60)
        stack.enter_context(closing(worker)).start()
        app = InferenceApp(signers[0].offering, jobs, lambda: Health(True, 4), submit=worker.submit)
        port = stack.enter_context(closing(BackgroundServer(app, "127.0.0.1", 0))).port
        options = {"api_key": "none", "max_retries": 0, "timeout": 60}
        client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", **options)
        yield SimpleNamespace(client=stack.enter_context(client), signers=signers, served=served)
