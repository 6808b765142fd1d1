"""Fuzz targets: messages outside the ledger, and the code that acts on them. Nothing is dialed."""

import asyncio
import base64
import contextlib
import dataclasses
import datetime
import io
import json
import pickle
import socket
import tempfile
import tomllib
from collections import Counter, OrderedDict
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import numpy as np
import tomlkit
import torch
from msgspec.structs import replace
from simulations.collective_cluster import CollectiveCluster
from simulations.unanimous_attacks import Tamperer
from torch import nn

from chain_runs import FOUNDERS, signed_by
from collective_calls import agree, tensors
from fuzz_input import mutated, mutated_message, spliced
from fuzz_ledger import history, run_of
from receipt_ranks import claim_of, signer_of
from torchbft.distributed import mailbox as mail
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.unanimous.route import Hop
from torchbft.distributed.collective_calls import RULE
from torchbft.distributed.object_decoder import decode_object
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.features.chain.contract.signatures import (
    CheckpointVotes,
    SignaturePool,
    find_conflicts,
    newest_certified,
)
from torchbft.features.credit.ledger import staking
from torchbft.features.credit.ledger.bridge import settlement
from torchbft.features.credit.ledger.claims import sign_claim
from torchbft.features.credit.ledger.records import SeatClaim
from torchbft.features.credit.ledger.statements import SeatRequest
from torchbft.features.credit.node.stake import StakeService
from torchbft.features.credit.simulator.part import application_of
from torchbft.features.credit.storage import load_orders
from torchbft.inference.decoding import Continuation, Sampling
from torchbft.inference.models import CharacterModel, Served
from torchbft.inference.receipts.collection import SignatureReply
from torchbft.inference.receipts.signer import AnswerClaim
from torchbft.inference.serving import BATCH_ERRORS, Batch, ServingRank, decode_batch
from torchbft.inference.sessions import Admissions, RankHello, RankWelcome, SessionTicket
from torchbft.inference.user_code import call_user_code
from torchbft.net import guests, tunnel
from torchbft.net.challenge import NAME_BYTES
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.framing import frame
from torchbft.net.metering import Meter
from torchbft.net.tls import server_context
from torchbft.node.differences import AnnouncedLists, AnnouncedModel, DifferenceWatch
from torchbft.node.fingerprints import Fingerprint, Fingerprints
from torchbft.node.invitations import token as tokens
from torchbft.node.invitations.handler import PROOF_DOMAIN, Query, Rejection, RunOffer
from torchbft.node.invitations.records import Invitation, InvitationStore
from torchbft.node.invitations.request import REQUEST_DOMAIN, JoinRequest, sign_request
from torchbft.node.model_store import ModelStore
from torchbft.node.state_sync.protocol import StateOffered, StateSyncProtocol, StateWanted
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root, sha256
from torchbft.primitives.errors import ConfigError, DecodeError, HaltError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import default_tables
from torchbft.primitives.runspec import (
    MAX_RUN_FILE_BYTES,
    VOTED_DOMAIN,
    Audit,
    dump_run,
    new_member,
    parse_run,
    voted_body,
)
from torchbft.primitives.site_lists import SiteList
from torchbft.primitives.wording import format_time
from torchbft.protocols.round.ledger.membership.succession import next_members
from torchbft.protocols.round.ledger.state import GenesisConfig, genesis_state
from torchbft.signing.invitation.enrolment import InviterLink
from torchbft.signing.invitation.founding import FoundingHandler
from torchbft.sim.round.harness import identity_of, key_of, simulated_run
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.files.state_file import encode_layout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

WORDS = ("data", "model", "gathering", "signing", "running", "127.0.0.1", "::1", "F32", "I64")

# --- Invitations ----------------------------------------------------------------------------------

HOST, GUEST = identity_of("a"), identity_of("b")
INVITER = new_member("a", HOST, key_of("a"), host="127.0.0.1", port=23000)
DRAFT = replace(simulated_run("a", rounds=1), members=(INVITER,))
INVITATION = Invitation(
    host="127.0.0.1", port=23000, name="", expires=2**32, nonce="0" * 64, seed=DRAFT.seed
)
TOKEN = InvitationStore(Path(), HOST).token(INVITATION)


def mutated_toml(text, c):
    with contextlib.suppress(TypeError):  # TOML has no None or bytes
        text = tomlkit.dumps(mutated(tomllib.loads(text), c, WORDS))
    return spliced(text.encode(), c).decode(errors="replace") if c.rarely() else text


def token(c):
    body = mutated_message(TOKEN, c, WORDS)
    body += sha256("invitation/checksum", body)[: tokens.CHECKSUM_BYTES]
    text = tokens.PREFIX.encode() + base64.b32encode(body).rstrip(b"=").lower()
    text = (spliced(text, c) if c.rarely() else text).decode(errors="replace")
    try:
        found = tokens.parse_token(text)
    except ConfigError:
        return "rejected"
    assert found.text() in "".join(filter(str.isalnum, text)).lower()
    format_time(found.expires), InviterLink(found, GUEST)
    return "accepted"


def request_text(c):
    """Return a request that is signed after it was changed, if it is still well-formed."""
    member = new_member("b", GUEST, key_of("b"), host="127.0.0.1", port=23002)
    text = mutated_toml(tomlkit.dumps(msgspec.to_builtins(sign_request(DRAFT, member, GUEST))), c)
    with contextlib.suppress(ValueError, OverflowError, msgspec.MsgspecError):
        request = msgspec.convert(tomllib.loads(text), JoinRequest)
        request = replace(request, signature=GUEST.sign(REQUEST_DOMAIN, request.body).hex())
        return tomlkit.dumps(msgspec.to_builtins(request))
    return text


async def read_frame(data, kind, limit):
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    return await guests._read_frame(reader, kind, limit)


def inviter(c):
    """A guest's frame gets a reply that the guest can decode, and leaves a valid roster."""
    public = TOKEN.guest_key.public
    query = Query(GUEST.public, GUEST.sign(PROOF_DOMAIN, public), request=request_text(c))
    data = frame(guests.QUERY, mutated_message(query, c) if c.rarely() else wire.encode(query))
    try:
        data = spliced(data, c) if c.rarely() else data
        body = asyncio.run(read_frame(data, guests.QUERY, guests.MAX_QUERY_BYTES))
    except EOFError, DecodeError:
        return "rejected"
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()):
        (store := InvitationStore(Path(folder), HOST)).save(INVITATION)
        desk = FoundingHandler(store, DRAFT, INVITER, HOST, [INVITATION])
        reply = wire.decode(
            desk.answer(public, body), RunOffer | Rejection, limit=MAX_RUN_FILE_BYTES
        )
        assert store.load(public) is not None
    if isinstance(reply, Rejection):
        return "rejected"
    assert not reply.run or parse_run(reply.run) == (desk.roster or DRAFT)
    return "accepted"


def guest(c):
    """An inviter's reply is accepted, or ends in an error with a code."""
    run = run_of(c.pick(("exact", "chain", "pace", "rollouts")), 3)
    texts = [dump_run(run), tomlkit.dumps(msgspec.to_builtins(INVITER))]
    part = c.pick((0, 0, 0, 1))
    texts[part] = mutated_toml(texts[part], c)
    reply = (
        Rejection("token-used", "used", "ask") if c.rarely() else RunOffer("signing", *texts, "b")
    )

    async def ask(query):
        return mutated_message(reply, c, WORDS) if c.rarely() else wire.encode(reply)

    link = InviterLink(TOKEN, GUEST)
    link._client = SimpleNamespace(ask=ask)
    try:
        assert link.try_to_ask() is None
        link.entry(), link.run.countersigned_by()
    except ConfigError:
        return "rejected"
    assert parse_run(dump_run(link.run)).run_id == link.run.run_id
    return "accepted"


@cache
def public_run():
    run = replace(simulated_run("abcd", rounds=8), audit=Audit(rate=0.1))
    run = replace(run, **default_tables(credit=True, stake=True, public=True))
    return run, genesis_state(GenesisConfig.from_run(run))


def application_bytes(run, c):
    """Return an application that is signed after it was changed, if it is still well-formed."""
    data = mutated_message(application_of(run, "e"), c, WORDS)
    with contextlib.suppress(DecodeError):
        claim = wire.decode(data, SeatClaim)
        if not c.rarely() and claim.admit:
            key, admit = identity_of("e"), claim.admit
            certificate = key.sign(VOTED_DOMAIN, voted_body(run.run_id, admit.name, admit.voting))
            admit = replace(admit, certificate=certificate)
            return wire.encode(sign_claim(run.run_id, key, claim.address, admit))
    return data


def applicant(c):
    """A public application is rejected with a code, or buys no more than a contributor's seat."""
    run, state = public_run()
    text = application_bytes(run, c).hex().encode()
    text = (spliced(text, c) if c.rarely() else text).decode(errors="replace")
    with tempfile.TemporaryDirectory() as folder:
        service = StakeService(Mock(state=state, me="a", folder=Path(folder)))
        try:
            service.on_guest(Query(bytes(32), bytes(64), request=text))
        except ConfigError:
            assert not load_orders(Path(folder))
            return "rejected"
        (order,) = load_orders(Path(folder))
    request = SeatRequest(0, run.run_id, 0, 0, "a", order.claim, order.sponsored)
    state = staking.seat_applicants(staking.apply_seat(request, state)[0])
    roster, _, refused = next_members(state)
    (new,) = set(roster.members) - set(state.members)
    assert (new.host, new.port, new.validator, new.power, refused) == ("", 0, False, 1, ())
    assert new.identity == identity_of("e").public
    return "accepted"


# --- Tunnels --------------------------------------------------------------------------------------


async def relay(data, service):
    relay, calls = tunnel.Tunnels(None, None, tuple), []
    relay.connected, relay.request_call = lambda: ("b",), calls.append
    near, caller = socket.socketpair()
    with near, caller:
        near.setblocking(False)
        caller.sendall(data)
        caller.shutdown(socket.SHUT_WR)
        with contextlib.suppress(DecodeError):
            await relay.admit(near, "a", service)
        tasks = list(relay.tasks)
        await asyncio.sleep(0)
        await relay.tasks.cancel()
        await asyncio.sleep(0)
    assert all(task.cancelled() or task.exception() is None for task in tasks)
    assert not relay.is_calling("b")
    assert not +relay._relaying
    return calls


def tunnels(c):
    """A relay calls only a connected member, and frees the tunnel afterwards."""
    data = spliced(b"b".ljust(NAME_BYTES, b"\0"), c)
    calls = asyncio.run(relay(data, tunnel.ANSWER if c.rarely() else tunnel.TUNNEL))
    assert calls in ([], ["b"])
    return "accepted" if calls else "rejected"


# --- State sync, fingerprints and checkpoint signatures -------------------------------------------


@cache
def signed_state(version, is_start):
    model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
    nn.init.ones_(model[0].weight), nn.init.ones_(model[0].bias)
    model[0].bias.requires_grad_(False)
    start = AgreedState.initial(model, version=version)
    later = {"round": 1, "inner_step": 1, "parameters_D": start.parameters_D + 1}
    return start, start if is_start else dataclasses.replace(start, **later)


def mutated_state(data, c):
    size = int.from_bytes(data[:8], "little")
    header = json.loads(data[8 : 8 + size])
    metadata = json.loads(header["__metadata__"]["torchbft"])
    with contextlib.suppress(TypeError):  # JSON has no bytes
        if c.below(3):
            text = json.dumps(mutated(metadata, c, WORDS), separators=",:", ensure_ascii=False)
            header["__metadata__"]["torchbft"] = text
        else:
            header = mutated(header, c, WORDS)
        text = json.dumps(header).encode()
        data = len(text).to_bytes(8, "little") + text + data[8 + size :]
    return spliced(data, c) if c.rarely() else data


def state_sync(c):
    """Whatever a holder offers and serves, only the signed state is adopted."""
    version = c.pick((LATEST_VERSION, 2, 1))
    start, signed = signed_state(version, c.rarely())
    run, data = simulated_run("ab", rounds=2, version=version), mutated_state(signed.encode(), c)
    with tempfile.TemporaryDirectory() as folder:
        store = PayloadStore(Path(folder) / "payloads")
        model = ModelStore(run, UpdatePipeline.from_run(run), Path(folder), store)
        model.attach(start)
        protocol = StateSyncProtocol(model, store)
        protocol.on_message("b", mutated_message(StateWanted(0, start.root()), c))
        protocol.want(0, signed.root(), ["b"])
        offer = StateOffered(0, signed.root(), payload_root(data), len(data))
        protocol.on_message("b", mutated_message(offer, c) if c.rarely() else wire.encode(offer))
        if not protocol.expects(root := store.put(data, 0)) or protocol.adopt(root):
            assert model.current().root() == start.root()
            return "rejected"
        assert model.current().layout.architecture == signed.layout.architecture
        torch.testing.assert_close(model.current().state_dict(), signed.state_dict())
    return "accepted"


def fingerprints(c):
    known = Fingerprints(Mock(me="a"))
    known.announce("model", bytes(32))
    known.on_message("b", mutated_message(Fingerprint("model", b"x" * 32), c, WORDS))
    return "accepted" if known.new_warnings() else "rejected"


@cache
def layout_of(width):
    return AgreedState.initial(torch.nn.Linear(2, width)).layout


def differences(c):
    """Whatever a peer says of its model and its lists is shown as one line of text."""
    watch = DifferenceWatch(simulated_run("ab", rounds=1), Mock())
    watch.announce_model(layout_of(1))
    watch._lists = (SiteList.of("declared", "unit", ['"kg"']),)
    model = AnnouncedModel(bytes(32), encode_layout(layout_of(2)))
    lists = AnnouncedLists((SiteList.of("declared", "unit", ['"g"', "1"]),))
    watch.on_message("b", mutated_message(c.pick((model, lists)), c, WORDS))
    warnings = watch.new_warnings()
    assert all(map(str.isprintable, warnings))
    return "accepted" if warnings else "rejected"


@cache
def checkpoint():
    run = run_of("chain", 3)
    addresses = {name: key.public_key.to_checksum_address() for name, key in FOUNDERS.items()}
    deployment = Deployment(replace(run, stake=replace(run.stake, addresses=addresses)))
    settled = replace(settlement(history("chain", 3)[-1][0]), number=1)
    return deployment, signed_by(deployment, [settled], "bc")[0]


def checkpoint_votes(c):
    """Only a valid signature certifies a checkpoint."""
    deployment, signed = checkpoint()
    pool, valid = SignaturePool(deployment, "a", None, ()), dict(signed.signatures)["b"]
    with contextlib.suppress(DecodeError):
        pool.receive("b", mutated_message(CheckpointVotes(((1, valid),)), c))
    pool.add(signed.settlement)
    assert find_conflicts(deployment, pool.kept) == {}
    found = newest_certified(deployment, pool.kept, 0, dict(deployment.validators), 1)
    assert found is None or found[1] == [valid]
    return "accepted" if found else "rejected"


# --- The torch.distributed backend ----------------------------------------------------------------

OBJECTS = (
    {(1, "a"): {1, 2}, frozenset({3}): range(4), "slice": slice(1, None), "big": 2**70},
    [Counter("aab"), OrderedDict(a=1), SimpleNamespace(a=2j), KeyError("a"), Path("a/b")],
    [datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC), np.eye(2, 3), np.float32(2)],
    [torch.ones(2, 3).t(), nn.Parameter(torch.ones(1)), torch.ones(2, dtype=torch.uint16)],
    [torch.int8, torch.Size([1, 2]), torch.device("cpu"), torch.strided, np.array(["ab"])],
)


def objects(c):
    data = pickle.dumps(c.pick(OBJECTS), c.pick((4, 5)))
    for _ in range(c.below(4)):
        data = spliced(data, c)
    try:
        decode_object(c.rest() if c.rarely() else data)
    except DecodeError:
        return "rejected"
    return "accepted"


async def receive(messages):
    def reply(requests):
        for peer, label, _ in requests:
            loop.call_soon(box.on_data, peer, label[:-2] + bytes([mail.DATA, 0]), b"data")

    loop = asyncio.get_running_loop()
    box = mail.Mailbox(Mock(send=reply), Mock())
    receiving = asyncio.ensure_future(box.receive("b", 0, 4))
    for message in messages:
        box.on_message("b", mail.MAIL + message)
        for _ in range(4):
            await asyncio.sleep(0)
    receiving.cancel()
    with contextlib.suppress(asyncio.CancelledError, HaltError):
        assert await receiving == ("b", b"data")
        return "accepted"
    return "rejected"


def mailbox(c):
    offer = mail.MailOffer(0, 4, bytes(16))
    sent = (mail._Offers(1, (offer,)), mail._Receipt(offer.token), mail._Offers(2, (offer, offer)))
    return asyncio.run(receive([mutated_message(message, c) for message in sent]))


def unanimous(c):
    """Whatever one member sends on the unanimous path, the others end with the same result."""

    class Fuzzer(Tamperer):
        def sends(self, to, hop, data):
            return spliced(bytes(data), c) if hop == changed else data

    changed, mode = c.pick([*Hop]), c.pick(("strict", "unfiltered", "commitment"))
    spec = CallSpec("all_reduce", mode, "sum", "float32", (c.pick((3, 40_000)),), RULE)
    group = CollectiveCluster(4, attackers={c.below(4): Fuzzer}, tries_unanimity=True)
    group.call(1, spec, tensors(group, d=spec.shape[0]))
    assert group.run(1)
    agree(group)
    return "accepted" if group.hosts[group.honest[0]].unanimous else "rejected"


# --- Serving ranks --------------------------------------------------------------------------------


def hellos(c):
    """One rank's hello cannot keep the others from forming a session."""
    admissions, weights = Admissions(4, bytes(32), 1.0), bytes(32)
    tickets = [
        SessionTicket(key_of(str(rank)).public, "127.0.0.1", 23000 + rank) for rank in range(4)
    ]
    for rank in (1, 2):
        admissions.on_hello(rank, RankHello(weights, b"", tickets[rank]), 0.0)
    with contextlib.suppress(DecodeError):
        data = mutated_message(RankHello(weights, b"", tickets[3]), c, WORDS)
        admissions.on_hello(3, wire.decode(data, RankHello), 0.0)
    session = admissions.form(tickets[0], 0.0) or admissions.form(tickets[0], 2.0)
    assert session.tickets[:3] == tuple(tickets[:3])
    wire.decode(wire.encode(RankWelcome(weights, session, False)), RankWelcome)
    roster = {str(i): Contact(x.host, x.port, x.public) for i, x in enumerate(session.tickets) if x}
    Endpoint("0", key_of("0"), roster, run_id=session.id, meter=Meter())
    server_context("0", key_of("0"), {name: x.public for name, x in roster.items()}, ["fuzz"])
    return "accepted" if session.tickets[3] else "rejected"


def claims(c):
    """Whatever rank 0 claims, a rank replies, and signs only the model's own text."""
    model = nn.Embedding.from_pretrained(9 * torch.eye(4).roll(1, 1))  # counts up
    signer = signer_of(Served(model, generator=CharacterModel(model, "abcd", 4)), 1)
    tokens = [c.below(4) if c.rarely() else right for right in (1, 2)]
    data = claim_of(signer, {"prompt": "a", "max_tokens": 2}, [tokens])
    if c.below(2):
        claim = wire.decode(data, AnswerClaim)
        data = mutated_message(replace(claim, receipt=spliced(claim.receipt, c)), c)
    reply = wire.decode(wire.encode(next(signer.replies([data]))), SignatureReply)
    assert tokens == [1, 2] or not reply.signature
    return "accepted" if reply.signature else "rejected"


class LoneRank(ServingRank):
    """Computes alone what it would compute with the others."""

    def _sharded(self, compute):
        return call_user_code(lambda: compute(self._served.model)), None


def batches(c):
    """Rank 0's batch and tokens end at most the batch or the session, never the rank."""
    sampling = Sampling(0.5, 0.9, 1, 0.1, 0.1, {1: 1.0})
    data = mutated_message(Batch(0, [Continuation([1, 2], 2, sampling, 0, [3])]), c)
    model, rounds = nn.Embedding(4, 4), iter((1, 1))

    def from_rank_0(own_BS):
        own_BS[:, -1] = next(rounds, 0)
        if c.rarely():
            own_BS[:, c.below(own_BS.shape[1])] = c.pick((-1, 4, 2**63 - 1, -(2**63)))
        return own_BS

    served = Served(model, generator=CharacterModel(model, "abcd", 4))
    rank = LoneRank(served, Mock(from_rank_0=from_rank_0, pace=Mock(timeout=30.0)))
    try:
        batch = replace(decode_batch(data), redundancy=0)
        rank.generate(batch) if batch.rows else rank.embed(batch)
    except (HaltError, *BATCH_ERRORS):
        return "rejected"
    return "accepted"
