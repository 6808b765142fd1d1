"""The signed and stored bytes of gossip runs, and the graphs that members must agree on."""

from torchbft.features.gossip.protocol import messages as m
from torchbft.features.gossip.protocol.topology import build_topology
from torchbft.primitives.digests import sha256
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Gossip


def test_messages_and_records_keep_their_bytes():
    key, run_id = SigningKey(bytes(32)), bytes([1]) * 32
    delta = m.Delta(bytes([3]) * 32, bytes([4]) * 32, 500)
    model = m.sign_statement(m.Announcement(run_id, "a", 7, bytes([2]) * 32, delta), key)
    vote = m.sign_statement(m.GossipVote(run_id, "a", "stop"), key)
    messages = (
        model,
        vote,
        m.TwoModels(model, model),
        m.Heartbeat(run_id, b"\x05", b"", False, True),
    )
    encoded = [*map(m.encode_message, messages), m.encode(m.GossipDone(True))]
    assert tuple(map(m.decode_message, encoded[:-1])) == messages
    assert sha256("test", *encoded).hex()[:32] == "1b74e750de6bd570129f32991524b811"


def test_named_graphs_keep_their_edges():
    names = [f"m{index:02d}" for index in range(12)]
    kinds = ("ring", "torus", "complete", "exponential")
    digests = (build_topology(Gossip(topology=kind), names).digest for kind in kinds)
    assert sha256("test", *digests).hex()[:32] == "3a711cac204460846858336bfefc6094"
