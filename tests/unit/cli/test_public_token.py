"""``--preset public`` and public tokens, over real sockets but without nodes."""

import asyncio
import threading
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from torchbft.cli.join import _how_to_return
from torchbft.features.credit.ledger import grants, staking
from torchbft.features.credit.ledger.claims import Seat, sign_claim
from torchbft.features.credit.ledger.statements import PublishToken, SeatRequest
from torchbft.features.credit.node import stake as stake_service
from torchbft.features.credit.node.stake import StakeService
from torchbft.features.credit.simulator.part import application_of
from torchbft.features.credit.storage import end_order, load_orders
from torchbft.net import admission
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.net.ports import free_ports
from torchbft.node.invitations.handler import Query
from torchbft.node.invitations.service import InvitationService
from torchbft.node.invitations.token import parse_token
from torchbft.node.telemetry.status import PeerStatus
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.incentives import PUBLIC_STAKE
from torchbft.primitives.runspec import Audit, Data, dump_run, load_run, new_member
from torchbft.primitives.telemetry import MemberStanding
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.membership.succession import next_members, pending_changes
from torchbft.protocols.round.ledger.state import GenesisConfig, genesis_state
from torchbft.runfile.new_run import RunSettings
from torchbft.signing.claims import own_claim
from torchbft.signing.invitation import application, enrolment
from torchbft.sim.round.harness import identity_of
from torchbft.storage.peer_keys import PeerKeys

NAMES = "abcd"


class Network:
    """Four validators' services for guests, on one ledger state that ``commit`` advances."""

    def __init__(self, torchbft, root):
        self.torchbft, self.root, self.file = torchbft, root, root / "run.toml"
        self.keys = {name: PeerKeys.create(root / "peers" / name) for name in NAMES}
        members = tuple(
            new_member(name, keys.identity, keys.voting, port=port)
            for (name, keys), port in zip(self.keys.items(), free_ports(4), strict=True)
        )
        settings = RunSettings(public=True, audit=Audit(rate=0.1))
        self.run = settings.draft("net", bytes(32), members, Data(samples=4096))
        for name, keys in self.keys.items():
            self.run = self.run.signed(name, keys.identity)
        self.file.write_text(dump_run(self.run))
        self.state, self.services = genesis_state(GenesisConfig.from_run(self.run)), {}

    def invite(self, *options):
        ran = self.torchbft("invite", "--public", "--run", self.file, "--name", "a", *options)
        self.commit()
        return ran

    def join(self, token, *options):
        return self.torchbft("join", token, "--dir", self.root / "guest", "--yes", *options)

    def commit(self):
        for name in NAMES:
            header = 0, self.run.run_id, 0, 0, name
            for order in load_orders(folder := self.root / "peers" / name):
                if not isinstance(order, Seat):
                    self.state, _ = grants.apply_token(PublishToken(*header, order), self.state)
                else:
                    self.relay(SeatRequest(*header, order.claim, sponsored=False))
                end_order(folder, order, "")

    def relay(self, request):
        if not staking.seat_error(request, self.state):
            self.state = staking.seat_applicants(staking.apply_seat(request, self.state)[0])

    def node(self, name, endpoint=None):
        network = self

        class Node(SimpleNamespace):
            state = property(lambda _: network.state)

        return Node(
            run=self.run,
            me=name,
            folder=self.root / "peers" / name,
            control=SimpleNamespace(endpoint=endpoint),
            effects=SimpleNamespace(feed=lambda _: self.commit()),
        )

    @contextmanager
    def serving(self, names=NAMES):
        loop, ready, done = asyncio.new_event_loop(), threading.Event(), asyncio.Event()

        async def serve():
            opened = []
            for member in (self.run.member(name) for name in names):
                identity = self.keys[member.name].identity
                own = {member.name: Contact(member.host, member.port, identity.public, True)}
                endpoint = Endpoint(
                    member.name, identity, own, run_id=self.run.run_id, meter=Meter()
                )
                node = self.node(member.name, endpoint)
                self.services[member.name] = stakes = StakeService(node)
                opened += [InvitationService(node, member, identity, print, [stakes]), endpoint]
                await endpoint.listen(member.host, member.port)
            ready.set()
            await done.wait()
            for each in opened:
                await each.close()

        thread = threading.Thread(target=loop.run_until_complete, args=[serve()], daemon=True)
        thread.start()
        assert ready.wait(10)
        try:
            yield
        finally:
            loop.call_soon_threadsafe(done.set)
            thread.join()
            loop.close()


@pytest.fixture
def network(torchbft, tmp_path, monkeypatch):
    monkeypatch.setattr(enrolment, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(enrolment, "CONTACT_SECONDS", 0.0)
    monkeypatch.setattr(admission, "HANDSHAKES_RATE", 1000.0)
    return Network(torchbft, tmp_path)


def seated(network):
    return [change.name for change in pending_changes(network.state)]


def test_the_preset_yields_to_options_that_are_given(torchbft, tmp_path):
    def run_of(name, *options):
        path = tmp_path / name / "run.toml"
        assert torchbft("init", path, "--name", "a", *options).code == 0
        return load_run(path)

    run = run_of("usual", "--preset", "public", "--task", "digits")
    assert (run.stake, run.audit.rate, run.aggregation.codec[:4]) == (PUBLIC_STAKE, 0.1, "mask")
    assert (run.training.is_overlapped, run.training.is_adaptive) == (True, True)
    options = "--samples", 4096, "--codec", "float32", "--audit-rate", 0.5
    run = run_of("other", "--preset", "public", *options)
    assert (run.stake, run.audit.rate, run.aggregation.codec) == (PUBLIC_STAKE, 0.5, "float32")
    for command in ("up", "demo"):
        assert "public" in torchbft(command, "--preset", "open").err


def test_any_validator_seats_a_guest_although_the_issuer_is_down(network):
    token = network.invite().out.strip()
    assert network.invite().out.strip() == token
    with network.serving("c"):
        ran = network.join(token, "--json")
    assert ran.code == 0, ran.err
    assert seated(network) == [ran.data["name"]]
    assert "you cannot withdraw it" in ran.err
    assert load_run(network.root / "guest" / "run.toml").run_id == network.run.run_id
    assert network.join(token, "--json").data == ran.data


@pytest.mark.parametrize("lie", ["seated", "rejected", "queued", "blank"])
def test_one_lying_validator_cannot_keep_a_guest_out(network, lie, monkeypatch):
    def on_guest(query):
        if lie == "rejected":
            raise ConfigError("go away", code="not-admissible")
        return {"queued": "nothing", "blank": " "}.get(lie, "")

    monkeypatch.setattr("random.sample", lambda contacts, count: contacts)
    token = network.invite().out.strip()
    with network.serving():
        network.services["a"].on_guest = on_guest
        ran = network.join(token, "--name", "eve")
    assert (ran.code, seated(network)) == (0, ["eve"]), ran.err


def test_one_validator_cannot_hide_a_rejection(network):
    def reject(query):
        if query.request:
            raise ConfigError("no seat", code="not-admissible")
        return ""

    token, answers = network.invite().out.strip(), iter(["a seat"] * 4)
    with network.serving():
        for name in "bcd":
            network.services[name].on_guest = reject
        network.services["a"].on_guest = lambda _: next(answers, "")
        network.join(token).assert_error("not-admissible")
    assert next(answers, ""), "the guest kept asking"


@pytest.mark.parametrize("lie", ["a seat: place 1 of 1", ""])
def test_one_validator_cannot_hide_a_revocation(network, lie, monkeypatch):
    def revoke_and_claim(*arguments):
        for name in "bcd":
            network.services[name].is_guest = lambda _: False
        network.services["a"].on_guest = lambda _: next(answers, "")
        return own_claim(*arguments)

    monkeypatch.setattr(application, "own_claim", revoke_and_claim)
    token, answers = network.invite().out.strip(), iter([lie] * 20)
    with network.serving():
        ran = network.join(token)
    assert "revoked" in ran.err or "no longer works" in ran.err
    assert "has a seat" not in ran.err
    assert next(answers, None) is not None, "the guest kept asking"


def test_a_dismissed_guest_applies_again_with_a_new_key(network):
    def claim_dismissal(query):
        raise ConfigError("one validator is not enough", code="seat-ended")

    token = network.invite().out.strip()
    with network.serving():
        assert network.join(token, "--name", "eve").code == 0
        (first,) = pending_changes(network.state)
        network.services["a"].on_guest = claim_dismissal
        assert "already joined" in network.join(token, "--name", "eve").err
        roster, *_ = next_members(replace(network.state, passed=(first, Remove("eve"))))
        state = replace(network.state, members=roster.members, retired=roster.retired, passed=())
        network.state = staking.update_stake(state, newcomers=())
        ran = network.join(token, "--name", "eve")
        assert (ran.code, "lost its seat" in ran.err) == (0, True), ran.err
        assert "already joined" in network.join(token, "--name", "eve").err
    (second,) = pending_changes(network.state)
    assert (second.identity, second.voting != first.voting) == (first.identity, True)


def test_a_public_token_takes_no_lifetime_or_names(network):
    for options in (["--expires", "1h"], ["eve"], ["--count", 2]):
        network.invite(*options).assert_error("conflicting-options")


def test_a_guest_accepts_only_the_run_that_the_token_names(network):
    forged = replace(parse_token(network.invite().out), run_id=bytes(32))
    published = PublishToken(0, network.run.run_id, 0, 0, "b", forged.guest_key.public)
    network.state, _ = grants.apply_token(published, network.state)
    with network.serving():
        network.join(forged.text()).assert_error("bad-inviter")
    assert not (network.root / "guest").exists()


def test_a_revoked_token_stays_revoked(network):
    token = network.invite().out.strip()
    with network.serving():
        assert network.join(token, "--name", "a").code == 2  # the validators now know its key
        assert network.invite("--revoke").code == 0
        assert network.invite().out.strip() != token
        network.join(token).assert_error("token-unknown")
    network.join(token).assert_error("inviter-unreachable")
    network.join(token, "--host", "example.org").assert_error("conflicting-options")
    assert seated(network) == []


def test_applications_are_checked_queued_and_rate_limited(network, monkeypatch):
    def ask(claim):
        return service.on_guest(Query(bytes(32), bytes(64), request=wire.encode(claim).hex()))

    monkeypatch.setattr(stake_service, "APPLICATIONS_RATE", 1e-9)
    monkeypatch.setattr(stake_service, "APPLICATIONS_BURST", 2.5)
    service, run = StakeService(network.node("a")), network.run
    claims = [application_of(run, name) for name in "efgh"]
    assert [ask(claim)[:8] for claim in claims] == ["the ledg"] * 3 + ["its turn"]
    assert ask(claims[0]) == ""
    assert "place 2 of 2" in ask(claims[2])
    dialled = replace(claims[3].admit, host="localhost", port=1)
    for claim, what in (
        (sign_claim(run.run_id, identity_of("h"), b"", dialled), "must not name an address"),
        (replace(claims[3], signature=bytes(64)), "not signed"),
        (application_of(run, "b"), "already a member"),
        ("text", "malformed"),
    ):
        with pytest.raises(ConfigError, match=what):
            ask(claim)


def test_a_run_without_grants_has_no_public_token(torchbft, tmp_path):
    assert torchbft("init", tmp_path / "run.toml", "--name", "a", "--samples", 64).code == 0
    torchbft("invite", "--public", "--run", tmp_path / "run.toml").assert_error("no-grants")


@pytest.mark.parametrize(("status", "needs_token"), [("active", False), ("leaving", True)])
def test_only_a_member_without_a_seat_is_advised_to_apply_again(
    network, monkeypatch, status, needs_token
):
    own = PeerStatus(standings={"a": MemberStanding(status, *[True] * 4)})
    monkeypatch.setattr("torchbft.cli.membership_view._own_status", lambda *_: own)
    advice = _how_to_return(network.run, network.root / "a", "stopped by a signal")
    assert ("TOKEN" in advice, "resume" in advice) == (needs_token, not needs_token)
