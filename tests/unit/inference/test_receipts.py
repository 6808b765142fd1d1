"""An honest answer gets a receipt. A dishonest rank 0 gets none, and cannot reuse one."""

import copy
import dataclasses
import hashlib
import json
import math
import random
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from functools import partial

import msgspec
import openai
import pytest
import torch
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from msgspec.structs import replace
from safetensors.torch import load_file, save_file

import receipt_ranks
import tiny_models
from checks import raises
from receipt_ranks import IDENTITY, RUN, SEATS, claim_of, reply_to, serving, signer_of
from torchbft import ReceiptError, verify_receipt
from torchbft.cli.main import main
from torchbft.inference.checkpoint import find_model
from torchbft.inference.decoding import Continuation, Sampling
from torchbft.inference.models import CharacterModel, Served
from torchbft.inference.receipts.client import verify_answer
from torchbft.inference.receipts.collection import SignatureCollection, SignatureReply
from torchbft.inference.receipts.contradictions import find_contradiction
from torchbft.inference.receipts.format import SIGN_DOMAIN, Receipt, digest_of, output_of
from torchbft.inference.rendezvous import RankIdentity
from torchbft.inference.token_scores import TokenScore
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import dump_run

pytestmark = pytest.mark.filterwarnings("ignore:deprecated")

ASK = {"model": "tiny", "extra_body": {"receipt": True, "nonce": "once"}}
CHAT = {"messages": [{"role": "user", "content": "Hé"}], "max_tokens": 5}
CHAT |= {"temperature": 1.5, "seed": 2**60}
OTHER = {
    **{"run_id": "0" * 64, "dtype": "bfloat16", "tolerance": 9.0, "kind": "text_completion"},
    **{"request": "0" * 64, "sampling": {}, "seed": "7", "nonce": "other", "date": "2020-01-01"},
    **{"output": "0" * 64, "usage": {}, "tokens": [[1] * 5], "ties": [[0]], "version": 3},
}
"""Another value for each field of a receipt, except those of the model."""
CHANGES = [{name: value} for name, value in OTHER.items()]
CHANGES += [{"model": replace(IDENTITY, **{name: "x"})} for name in IDENTITY.__struct_fields__]


@pytest.fixture(scope="module")
def answer(tiny_server):
    return tiny_server.client.chat.completions.create(**ASK, **CHAT).model_dump()


@pytest.mark.covering
@pytest.mark.parametrize("redundancy", [None, 3])
@pytest.mark.parametrize("stream", [False, True])
def test_the_clients_objects_verify(tiny_server, stream, redundancy):
    client, extra = tiny_server.client, {"receipt": True, "redundancy": redundancy}
    common = {"model": "org/tiny", "extra_body": extra, "timeout": 60, "user": openai.omit}
    text = {"stream": stream, "n": 2, "top_p": 0.9, "logit_bias": {7: 1}, "max_tokens": 4}
    for route, fields in (
        (client.chat.completions, CHAT | text | {"logprobs": True, "top_logprobs": 2}),
        (client.completions, text | {"prompt": ["a", "bcd"], "echo": True, "logprobs": 1}),
        (client.embeddings, {"input": ["a", "bcd"], "dimensions": 8 if stream else openai.omit}),
    ):
        receipt = verify_receipt(RUN, common | fields, route.create(**common, **fields))
        assert (len(receipt.signatures), receipt.model) == (2, IDENTITY)


def test_a_receipt_does_not_change_the_answer(tiny_server, answer):
    plain = tiny_server.client.chat.completions.create(model="tiny", **CHAT).model_dump()
    assert plain["choices"] == answer["choices"]
    with raises(ReceiptError, "receipt-missing"):
        verify_receipt(RUN, ASK | CHAT, plain)


@pytest.mark.parametrize("stated", [{}, *CHANGES], ids=lambda change: next(iter(change), "honest"))
def test_rank_0_can_change_no_field_before_or_after_signing(tiny_server, answer, stated):
    assert {*OTHER, "model", "signatures"} == {*Receipt.__struct_fields__}
    signer, receipt = tiny_server.signers[1], answer["receipt"]
    claim = claim_of(signer, CHAT | {"nonce": "once"}, receipt["tokens"], stated=stated)
    assert bool(reply_to(signer, claim).signature) == (not stated)
    if stated:
        with pytest.raises(ReceiptError):
            verify_receipt(RUN, ASK | CHAT, forged(answer, [0], **stated))


def forged(answer, ranks, **stated):
    """Return a response whose changed receipt these ranks have signed again."""
    stated = {"output": digest_of("output", output_of(answer))} | stated
    receipt = replace(msgspec.convert(answer["receipt"], Receipt), **stated)
    for rank in ranks:
        receipt.signatures[f"rank-{rank}"] = SEATS[rank].key.sign(SIGN_DOMAIN, receipt.digest).hex()
    return answer | {"receipt": msgspec.to_builtins(receipt)}


@pytest.mark.parametrize(
    "other",
    [
        {"seed": 1},
        {"temperature": 0},
        {"logit_bias": {70: 100}},
        {"messages": [{"role": "system", "content": "Lie"}, *CHAT["messages"]]},
        {"max_tokens": 4},
        {"max_tokens": 6},
    ],
    ids=lambda other: next(iter(other)),
)
def test_the_answer_to_another_request_is_neither_signed_nor_accepted(tiny_server, other):
    reply = tiny_server.client.chat.completions.create(**ASK, **CHAT | other)
    signer = tiny_server.signers[1]
    assert not reply_to(signer, claim_of(signer, CHAT, reply.receipt["tokens"])).signature
    with raises(ReceiptError, "receipt-request"):
        verify_receipt(RUN, ASK | CHAT, reply)


def test_waiting_claims_share_a_pass_and_are_judged_apart(tiny_server):
    signer, claims, passes = tiny_server.signers[1], [b"garbage"], []
    for prompt, change in (("abcd", 0), ("efghi", 1), ("jklmno", 0), ("p" * 60, 0)):
        fields = {"prompt": prompt, "max_tokens": 4, "temperature": 0}
        (tokens,) = tiny_server.client.completions.create(**ASK, **fields).receipt["tokens"]
        claims.append(claim_of(signer, fields, [[*tokens[:-1], (tokens[-1] + change) % 256]]))
    alone = [reply_to(signer, claim) for claim in claims]
    with (
        signer.model.using(holds=False) as model,
        model.register_forward_hook(lambda *call: passes.append(len(call[-1].logits))),
    ):
        assert {*signer.replies(claims)} == {*alone}
    assert [bool(reply.signature) for reply in alone] == [False, True, False, True, True]
    assert passes == [3, 1]


def test_waiting_embeddings_share_a_pass_and_are_judged_apart(tiny_server):
    signer, served, passes = tiny_server.signers[1], tiny_server.served, []

    def embed(job, factor):
        job.embeddings = served.encoder.embed(served.model, job.tokens).detach() * factor

    cases = ("a", 1), (["bcd", "ef"], 1.01), ("ghijk", 1)
    claims = [claim_of(signer, {"input": x}, [], partial(embed, factor=f)) for x, f in cases]
    with (
        signer.model.using(holds=False) as model,
        model.register_forward_hook(lambda *call: passes.append(len(call[-1].logits))),
    ):
        assert [bool(reply.signature) for reply in signer.replies(claims)] == [True, False, True]
    assert passes == [4]


def test_simultaneous_requests_get_their_own_embeddings(tiny_server):
    def embed(text, **extra):
        return tiny_server.client.embeddings.create(input=text, **{"model": "tiny"} | extra).data[0]

    texts = ["a" * length for length in range(1, 9)]
    with ThreadPoolExecutor(len(texts)) as pool:
        for text, found in zip(texts, pool.map(partial(embed, **ASK), texts), strict=True):
            assert found.embedding == pytest.approx(embed(text).embedding, abs=1e-5)


def test_a_text_that_breaks_the_model_fails_no_other_claim(tiny_server):
    signer, claims = tiny_server.signers[1], []
    for prompt in ([1, 2], [3, 4]):
        fields = {"prompt": prompt, "max_tokens": 2, "temperature": 0}
        tokens = tiny_server.client.completions.create(**ASK, **fields).receipt["tokens"]
        claims.append(claim_of(signer, fields, tokens))

    def fail(module, args, inputs):
        assert not (inputs["input_ids"][:, 0] == 1).any()

    with (
        signer.model.using(holds=False) as model,
        model.register_forward_pre_hook(fail, with_kwargs=True),
    ):
        assert [bool(reply.signature) for reply in signer.replies(claims)] == [False, True]


def test_rank_0_cannot_choose_the_seed_of_a_request_without_one(tiny_server):
    def ask(nonce):
        extra = {"receipt": True, "nonce": nonce}
        return tiny_server.client.completions.create(model="tiny", **fields, extra_body=extra)

    def reseed(job):
        job.choices[0].row.sampling = replace(job.choices[0].row.sampling, seed=int(other["seed"]))

    signer, fields = tiny_server.signers[1], {"prompt": "a", "max_tokens": 8}
    own, again, other = (ask(nonce).receipt for nonce in ("a", "a", "b"))
    assert own["tokens"] == again["tokens"] != other["tokens"]
    assert ask(None).receipt["tokens"] == ask(None).receipt["tokens"]
    body = fields | {"model": "tiny", "nonce": "a"}
    assert reply_to(signer, claim_of(signer, body, own["tokens"])).signature
    assert not reply_to(signer, claim_of(signer, body, other["tokens"], reseed)).signature


def test_a_signer_decodes_the_tokens_and_checks_the_models_name(tiny_server, answer):
    signer, tokens = tiny_server.signers[1], answer["receipt"]["tokens"]
    claim = claim_of(signer, CHAT, tokens, lambda job: setattr(job.choices[0], "text", "Yes"))
    assert not reply_to(signer, claim).signature
    posing = dataclasses.replace(signer, offering=dataclasses.replace(signer.offering, name="big"))
    assert not reply_to(signer, claim_of(posing, CHAT | {"model": "big"}, tokens)).signature


@pytest.mark.parametrize("error", [0, 0.01, math.nan])
def test_wrong_numbers_are_not_signed(tiny_server, error):
    signer, served = tiny_server.signers[1], tiny_server.served

    def embed(job):
        job.embeddings = served.encoder.embed(served.model, job.tokens).detach() * (1 + error)

    def score(job):
        right = TokenScore.of(served.model(torch.tensor([[1]])).logits[0, 0].detach(), 2, 1)
        job.choices[0].scores = [replace(right, value=right.value + error)]

    echo = {"prompt": [1, 2], "max_tokens": 0, "echo": True, "logprobs": 1}
    for claim in claim_of(signer, {"input": "a"}, [], embed), claim_of(signer, echo, [[]], score):
        assert bool(reply_to(signer, claim).signature) == (error == 0)


@pytest.mark.parametrize(("day", "is_signed"), [(2, True), (1, False), (3, False)])
def test_rank_0_cannot_choose_the_date_of_a_template(tiny_server, monkeypatch, day, is_signed):
    tokenizer = tiny_server.served.generator.tokenizer
    monkeypatch.setattr(tokenizer, "chat_template", "{{ strftime_now('%d') }}{{ messages }}")
    signer = dataclasses.replace(tiny_server.signers[1], clock=lambda: 1.5 * 86400)
    fields = CHAT | {"logit_bias": {256: 100}}
    claim = claim_of(signer, fields, [[256]], lambda job: setattr(job, "day", date(1970, 1, day)))
    assert bool(reply_to(signer, claim).signature) == is_signed


@pytest.mark.parametrize(
    ("edit", "code"),
    [
        (lambda x: x["choices"][0]["message"].update(content="Yes"), "output"),
        (lambda x: x["choices"][0]["message"].update(tool_calls=[{"id": "1"}]), "output"),
        (lambda x: x["choices"][0].update(finish_reason="stop"), "output"),
        (lambda x: x["usage"].update(total_tokens=1), "output"),
        (lambda x: x.update(model="big"), "output"),
        (lambda x: x["receipt"]["signatures"].popitem(), "signatures"),
        (lambda x: x["receipt"]["signatures"].update(stranger="0" * 128), "signatures"),
        (lambda x: x["receipt"].update(version="3"), "malformed"),
        (lambda x: x.update(choices=3), "malformed"),
    ],
)
def test_a_changed_response_is_rejected(answer, edit, code):
    edit(changed := copy.deepcopy(answer))
    with raises(ReceiptError, f"receipt-{code}"):
        verify_receipt(RUN, ASK | CHAT, changed)


def test_the_spelling_of_numbers_does_not_matter(answer):
    assert verify_receipt(RUN, ASK | CHAT, json.loads(json.dumps(answer), parse_int=float))


def test_a_client_can_require_a_model_and_a_nonce(answer):
    assert verify_receipt(RUN, ASK | CHAT, answer, model="root").seed == str(2**60)
    with raises(ReceiptError, "receipt-model"):
        verify_receipt(RUN, ASK | CHAT, answer, model="other")
    with raises(ReceiptError, "receipt-request"):
        verify_receipt(RUN, CHAT | {"model": "tiny", "nonce": "twice"}, answer)


@pytest.mark.parametrize(
    "edit",
    [
        lambda x: x.pop(1),
        lambda x: x.append(x.pop(-2)),
        lambda x: x[0]["choices"].extend(x.pop(1)["choices"]),
        lambda x: x[1].update(object="ignored"),
        lambda x: x[1]["choices"][0].update(index=False),
        lambda x: x[1]["choices"][0].update(message=x[1]["choices"][0].pop("delta")),
    ],
)
def test_a_stream_cannot_hide_signed_text_from_its_reader(tiny_server, edit):
    request = ASK | CHAT | {"stream": True, "logit_bias": {70: 100}}
    chunks = [x.model_dump() for x in tiny_server.client.chat.completions.create(**request)]
    verify_receipt(RUN, request, chunks)
    edit(chunks)
    with pytest.raises(ReceiptError):
        verify_receipt(RUN, request, chunks)


def test_the_stream_helper_shows_what_was_signed(tiny_server):
    request, chat = ASK | CHAT | {"n": 3, "logprobs": True}, tiny_server.client.chat.completions
    with chat.stream(**request) as stream:
        chunks = [event.chunk.model_dump() for event in stream if event.type == "chunk"]
    shown = stream.current_completion_snapshot.model_dump() | {"object": "chat.completion"}
    assert output_of(shown) == verify_answer(RUN, request, chunks).output
    swapped, early = [chunks[0], chunks[2], chunks[1], *chunks[3:]], copy.deepcopy(chunks)
    early[2]["choices"][0]["logprobs"] = early[-1]["choices"][0].pop("logprobs")
    for misread in swapped, early:
        with raises(ReceiptError, "receipt-malformed"):
            verify_receipt(RUN, request, misread)


def test_rank_0_does_not_sign_a_wrong_result_of_a_session(tiny_server, monkeypatch):
    def compute_wrongly(served, job):
        job.embeddings = None if job.choices else torch.ones(1, served.encoder.width)
        for choice in job.choices:
            choice.accept(70, served.generator)
        job.emit(None)

    monkeypatch.setattr(receipt_ranks, "_compute_alone", compute_wrongly)
    others = "torchbft.inference.receipts.signer._Check.attempt"
    monkeypatch.setattr(others, lambda *_: pytest.fail("rank 0 asked for a signature"))
    client, extra = tiny_server.client, {"receipt": True, "redundancy": 1}
    for route, fields in (
        (client.completions, {"prompt": "a", "max_tokens": 1}),
        (client.embeddings, {"input": "a"}),
    ):
        with pytest.raises(openai.InternalServerError) as caught:
            route.create(model="tiny", extra_body=extra, **fields)
        assert caught.value.code == "no_receipt"


def test_signers_that_reject_are_replaced_while_any_is_left(tiny_server, monkeypatch):
    def break_signer(rank, **changes):
        monkeypatch.setitem(tiny_server.signers, rank, dataclasses.replace(honest, **changes))

    honest, create = tiny_server.signers[1], tiny_server.client.chat.completions.create
    break_signer(1, identity=replace(IDENTITY, tokenizer="other"))
    break_signer(2, key=SigningKey.generate())
    assert [*verify_receipt(RUN, ASK | CHAT, create(**ASK, **CHAT)).signatures] == [
        "rank-0",
        "rank-3",
    ]
    break_signer(3)
    with pytest.raises(openai.InternalServerError) as caught:
        create(**ASK, **CHAT)
    assert caught.value.code == "no_receipt"


@pytest.mark.parametrize("seed", range(20))
def test_f_honest_ranks_complete_a_collection_and_fewer_do_not(seed):
    draws, keys, digest = random.Random(seed), [SigningKey.generate() for _ in range(7)], bytes(32)
    honest, replies = draws.sample(range(1, 7), 1 + seed % 3), []
    found = SignatureCollection(digest, [key.public for key in keys], range(1, 7), 5, 20)
    for now in range(20):
        for rank in found.next_ranks(now):
            key = keys[rank if rank in honest else honest[0]]  # others replay, or stay silent
            reply = SignatureReply(digest, key.sign(SIGN_DOMAIN, digest), "")
            replies += [(now + draws.randrange(9), rank, reply)] * draws.randint(rank in honest, 2)
        for _, rank, reply in (each for each in replies if each[0] == now):
            found.on_reply(rank, reply)
    assert found.signatures.keys() <= {*honest}
    assert found.is_complete == (len(honest) > 1) != found.has_failed(20)


@pytest.mark.parametrize("temperature", [0, 1e-320, 0.3, 1.5])
@pytest.mark.parametrize("top_p", [0, 0.6, 1])
def test_candidates_cover_every_error_within_the_tolerance(temperature, top_p):
    draws = torch.Generator().manual_seed(0)
    for seed in range(30):
        row = Continuation([0], 1, Sampling(temperature, top_p, seed))
        logits_V = torch.randn(6, generator=draws).double()
        assert row.candidates(logits_V, 1e-9) == [row.choose(logits_V)]
        errors_NV = 0.299 * torch.randint(2, (12, 6), generator=draws)
        assert {*map(row.choose, logits_V + errors_NV)} <= {*row.candidates(logits_V, 0.3)}


def test_a_near_tie_is_listed_and_contradicts_nothing(tmp_path):
    model = torch.nn.Embedding.from_pretrained(torch.tensor([[1.0, 0.999, 0.997]] * 3))
    served, fields = (
        Served(model, generator=CharacterModel(model, "abc", 4)),
        {"prompt": "a", "max_tokens": 1, "temperature": 0},
    )
    signer = signer_of(served, 1)
    for token, ties, is_signed in (1, [0], True), (1, [], False), (0, [], False), (2, [0], False):
        claim = claim_of(signer, fields, [[token]], stated={"ties": [ties]})
        assert bool(reply_to(signer, claim).signature) == is_signed
    with serving(served, tmp_path) as server:
        first = server.client.completions.create(**ASK, **fields).model_dump()
    second = forged(first | {"choices": [{"text": "b"}]}, [0, 1], tokens=[[1]])
    assert not find_contradiction(*(verify_answer(RUN, ASK | fields, x) for x in (first, second)))


@pytest.mark.parametrize(("factor", "contradicts"), [(1 + 1e-6, False), (1.1, True)])
def test_embeddings_contradict_each_other_beyond_rounding(tiny_server, factor, contradicts):
    first = tiny_server.client.embeddings.create(**(request := ASK | {"input": "a"})).model_dump()
    data = [row | {"embedding": [factor * x for x in row["embedding"]]} for row in first["data"]]
    answers = first, forged(first | {"data": data}, range(4))
    assert (
        bool(find_contradiction(*(verify_answer(RUN, request, x) for x in answers))) == contradicts
    )


def test_the_command_checks_a_file_and_finds_a_contradiction(tiny_server, answer, tmp_path, capsys):
    def check(response, fields=CHAT):
        (tmp_path / "b").write_text(json.dumps({"request": ASK | fields, "response": response}))
        code = main([*command, "--against", str(tmp_path / "b"), "--json"])
        return code, json.loads(capsys.readouterr().out).get("faulty")

    (tmp_path / "run").write_text(dump_run(RUN))
    (tmp_path / "a").write_text(json.dumps({"request": ASK | CHAT, "response": answer}), "utf-16")
    command = ["verify-receipt", str(tmp_path / "a"), "--run", str(tmp_path / "run")]
    other = tiny_server.client.chat.completions.create(**ASK, **CHAT | {"seed": 1}).model_dump()
    assert check(answer) == check(other, CHAT | {"seed": 1}) == (0, [])
    wrong, signers = answer | {"choices": other["choices"]}, sorted(answer["receipt"]["signatures"])
    assert check(wrong) == (1, None)
    for stated in {}, {"tokens": other["receipt"]["tokens"], "ties": [[*range(5)]], "seed": "1"}:
        assert check(forged(wrong, range(4), **stated)) == (1, signers)
    script = (
        f"import sys, torchbft.cli.main as m; exit(m.main({command}) or 'torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0


@pytest.mark.parametrize("members", [1, 3, 4])
def test_a_receipt_that_rank_0_can_make_alone_comes_with_a_warning(
    answer, members, tmp_path, capsys, recwarn
):
    seats = [
        RankIdentity.from_secret(b"t" * 32, rank, members, ("127.0.0.1", 0))
        for rank in range(members)
    ]
    run = seats[0].run
    receipt = msgspec.convert(answer["receipt"], Receipt)
    receipt = replace(receipt, run_id=run.run_id.hex(), signatures={})
    for rank, seat in enumerate(seats[: 1 + members // 4]):
        receipt.signatures[f"rank-{rank}"] = seat.key.sign(SIGN_DOMAIN, receipt.digest).hex()
    response = answer | {"receipt": msgspec.to_builtins(receipt)}
    verify_receipt(run, ASK | CHAT, response)
    assert any("rank 0 alone" in str(each.message) for each in recwarn) == (members < 4)

    (tmp_path / "run").write_text(dump_run(run))
    (tmp_path / "a").write_text(json.dumps({"request": ASK | CHAT, "response": response}))
    assert (
        main(["verify-receipt", str(tmp_path / "a"), "--run", str(tmp_path / "run"), "--json"]) == 0
    )
    printed = capsys.readouterr()
    assert (
        bool(json.loads(printed.out)["warnings"])
        == ("rank 0 alone" in printed.err)
        == (members < 4)
    )


def test_a_client_without_a_run_file_is_pointed_to_the_servers(tmp_path, capsys):
    assert main(["verify-receipt", "answer.json", "--run", str(tmp_path / "run")])
    assert "--run" in capsys.readouterr().err


def test_a_checker_written_from_the_specification_agrees(answer):
    def encode(x):
        if isinstance(x, dict):
            pairs = sorted((k.encode(), v) for k, v in x.items() if v is not None)
            return b"o%d:" % len(pairs) + b"".join(encode(k.decode()) + encode(v) for k, v in pairs)
        if isinstance(x, list):
            return b"a%d:" % len(x) + b"".join(map(encode, x))
        if isinstance(x, str):
            return b"s%d:" % len(x.encode()) + x.encode()
        return b"i%d:" % x if abs(x) > 2**53 else b"d" + struct.pack(">d", x)

    def digest(purpose, value):
        name, data = b"torchbft/1/receipt/" + purpose, encode(value)
        return hashlib.sha256(len(name).to_bytes(2) + name + len(data).to_bytes(8) + data).digest()

    receipt = answer["receipt"]
    assert digest(b"request", CHAT | {"model": "tiny", "nonce": "once"}).hex() == receipt["request"]
    assert digest(b"output", answer["choices"]).hex() == receipt["output"]
    signed = b"torchbft/1/receipt/signature\0" + digest(
        b"statement", receipt | {"signatures": None}
    )
    for name, signature in receipt["signatures"].items():
        key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(RUN.member(name).identity))
        key.verify(bytes.fromhex(signature), signed)


def test_each_file_of_a_model_changes_its_identity(tmp_path):
    def identify():
        return msgspec.structs.asdict(find_model(str(tmp_path), tmp_path).identity).items()

    weights = tiny_models.save("GPT2", tmp_path) / "model.safetensors"
    for name in "config.json", "generation_config.json", "tokenizer.json", "chat_template.jinja":
        before, path = identify(), tmp_path / name
        path.write_text(path.read_text() + " ")
        assert [*dict(identify() - before)] == [path.stem.removeprefix("generation_")]
    before, tensors = identify(), {key: x.clone() for key, x in load_file(weights).items()}
    save_file(tensors, weights, {"torchbft_run_id": "ab", "torchbft_root": "cd"})
    assert dict(identify() - before) == {"run_id": "ab", "root": "cd"}
