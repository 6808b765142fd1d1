"""The training protocol in one file: seven peers, two of them Byzantine, train one model.

    python examples/one_round.py            # 12 rounds on the digits dataset, about ten seconds

All peers run in this process, so the steps of a round can be read from top to bottom. Signatures,
commitments, payload encoding, robust aggregation, the outer step and the model root are the real
ones. BFT consensus is replaced by an append-only dictionary, and there are no timeouts, networks or
restarts; see src/torchbft/protocols and src/torchbft/node for those.
"""

from __future__ import annotations

import argparse
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

from torchbft import robust
from torchbft.errors import DecodeError
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root, sha256
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey, verify
from torchbft.pytorch.task import Task, evaluate
from torchbft.pytorch.tasks import get_task
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import Residual, get_codec
from torchbft.tensors.outer import DILOCO
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update, difference

PEERS = [PeerId(f"peer-{index}") for index in range(7)]
INNER_STEPS, BATCH = 20, 32
CODEC = get_codec("int8")
RULE = robust.get("norm_scaling+min_covariance")
# n = 7 peers tolerate f = 2 Byzantine ones, and a quorum is n - f = 5.
FAULTS = FaultModel(len(PEERS))


@dataclass(frozen=True)
class Reveal:
    """The values that a commitment hides until all commitments are final."""

    round: int
    peer: PeerId
    salt: bytes
    root: bytes
    length: int

    def digest(self) -> bytes:
        """Return the commitment: it binds payload, author and round, and the salt hides them."""
        header = wire.encode((self.round, self.peer, self.length))
        return sha256("example/commitment", header, self.salt, self.root)


@dataclass
class Ledger:
    """A stand-in for BFT consensus: a log of signed statements that all peers read identically."""

    keys: dict[PeerId, bytes]
    statements: dict[tuple[str, int, PeerId], bytes] = field(default_factory=dict)
    faulty: dict[PeerId, str] = field(default_factory=dict)

    def write(self, kind: str, round: int, peer: PeerId, body: bytes, signature: bytes) -> None:
        """Keep an author's first statement per kind and round. A different one is equivocation."""
        signed = wire.encode((kind, round, peer, body))
        if not verify(self.keys[peer], "example", signed, signature):
            return  # invalid signature
        first = self.statements.setdefault((kind, round, peer), body)
        if first != body:
            self.faulty.setdefault(peer, f"signed two different {kind}s in round {round}")

    def read(self, kind: str, round: int) -> dict[PeerId, bytes]:
        """Return the statements of one kind in a round, by author."""
        return {p: body for (k, r, p), body in self.statements.items() if (k, r) == (kind, round)}


@dataclass
class Peer:
    """A member with its key, its copy of the agreed state, and the payloads it has received."""

    name: PeerId
    key: SigningKey
    state: AgreedState
    model: torch.nn.Module
    residual: Residual
    payloads: dict[bytes, bytes] = field(default_factory=dict)

    def sign(self, ledger: Ledger, kind: str, round: int, body: bytes) -> None:
        """Sign a statement and write it to the ledger."""
        signature = self.key.sign("example", wire.encode((kind, round, self.name, body)))
        ledger.write(kind, round, self.name, body, signature)


# ---------------------------------------------------------------------------- 1. train


def assign_samples(round: int, beacon: bytes, samples: int) -> dict[PeerId, list[int]]:
    """Give each peer a slice of a permutation, seeded by a beacon that no peer could choose."""
    seed = sha256("example/slices", beacon, round.to_bytes(8, "big"))
    generator = torch.Generator().manual_seed(int.from_bytes(seed[:8], "big") >> 1)
    each = INNER_STEPS * BATCH
    order: list[int] = []
    while len(order) < each * len(PEERS):
        order += torch.randperm(samples, generator=generator).tolist()
    return {peer: order[i * each : (i + 1) * each] for i, peer in enumerate(PEERS)}


def train(peer: Peer, task: Task, positions: Sequence[int]) -> Update:
    """Take H inner steps from the agreed state, and return the pseudo-gradient start − end."""
    peer.state.load_into(peer.model)
    optimizer = task.build_optimizer(peer.model)  # optimizer state is not agreed, so start anew
    x, y = task.train_set.tensors  # type: ignore[attr-defined]
    for step in range(INNER_STEPS):
        rows = torch.tensor(positions[step * BATCH : (step + 1) * BATCH])
        optimizer.zero_grad()
        task.loss(peer.model, (x[rows], y[rows]), torch.Generator()).backward()
        optimizer.step()
    return difference(peer.state, peer.model)


def poison(update: Update, honest: Sequence[Update]) -> Update:
    """Return −4 times the honest mean. This is a valid payload, so only the rule can stop it."""
    mean_D = torch.stack([other.parameters_D for other in honest]).mean(dim=0)
    return Update(mean_D * -4, update.float_buffers_B, update.int_buffers_I)


# ---------------------------------------------------------------------------- 2. compress


def compress(peer: Peer, update: Update) -> bytes:
    """Encode an update as int8. The rounding error is added to the next one (error feedback)."""
    payload, pending = CODEC.encode(update, peer.residual)
    peer.residual = pending.settled(accepted=True)
    return payload


# ---------------------------------------------------------------------------- 3. commit


def commit(peer: Peer, ledger: Ledger, round: int, payload: bytes) -> Reveal:
    """Commit to the update with a salted digest, before any other update can be seen or copied."""
    secret = Reveal(round, peer.name, secrets.token_bytes(32), payload_root(payload), len(payload))
    peer.sign(ledger, "commitment", round, secret.digest())
    return secret


# ---------------------------------------------------------------------------- 4. reveal


def reveal(peer: Peer, ledger: Ledger, secret: Reveal, payload: bytes, peers: list[Peer]) -> None:
    """Once all commitments are final, reveal on the ledger and send the payload to all peers."""
    body = wire.encode((secret.salt, secret.root, secret.length))
    peer.sign(ledger, "reveal", secret.round, body)
    for receiver in peers:
        receiver.payloads[secret.root] = payload


def valid_reveals(ledger: Ledger, round: int) -> dict[PeerId, bytes]:
    """Return the payload root of each author whose reveal matches its commitment."""
    commitments, roots = ledger.read("commitment", round), {}
    for name, body in ledger.read("reveal", round).items():
        salt, root, length = wire.decode(body, tuple[bytes, bytes, int])
        if Reveal(round, name, salt, root, length).digest() == commitments.get(name):
            roots[name] = root
        else:
            ledger.faulty.setdefault(name, f"reveal did not match commitment in round {round}")
    return roots


def attest(peer: Peer, ledger: Ledger, round: int, roots: dict[PeerId, bytes]) -> None:
    """Sign the list of authors whose payloads this peer has received and can decode."""
    held = []
    for name, root in sorted(roots.items()):
        payload = peer.payloads.get(root)
        try:
            if payload is not None and payload_root(payload) == root:
                CODEC.decode(payload, peer.state.layout)
                held.append(name)
        except DecodeError:
            continue
    peer.sign(ledger, "attestation", round, wire.encode(held))


# ---------------------------------------------------------------------------- 5. decide


def decide(ledger: Ledger, round: int) -> list[PeerId]:
    """Accept each update that more than f peers attest to, so an honest peer can serve it.

    The result depends only on the ledger, so every peer computes the same set.
    """
    votes: dict[PeerId, int] = {}
    for body in ledger.read("attestation", round).values():
        for name in wire.decode(body, list[PeerId]):
            votes[name] = votes.get(name, 0) + 1
    return sorted(n for n, count in votes.items() if count > FAULTS.f and n not in ledger.faulty)


# ---------------------------------------------------------------------------- 6. and 7. apply


def apply(
    peer: Peer, accepted: Sequence[PeerId], roots: dict[PeerId, bytes]
) -> dict[PeerId, float]:
    """Aggregate and take the outer step, bitwise identically on every CPU. Return the weights."""
    updates = [(n, CODEC.decode(peer.payloads[roots[n]], peer.state.layout)) for n in accepted]
    state = peer.state
    ledger_fields = LedgerFields(
        state.round + 1,
        state.inner_step + INNER_STEPS,
        0,
        0,
        state.membership_digest,
        state.credit_digest,
    )
    peer.state, info = advance(
        state, updates, rule=RULE, f=FAULTS.f, outer=DILOCO, ledger=ledger_fields
    )
    peer.payloads.clear()
    return dict(info.weights)


def signed_root(peers: Sequence[Peer], ledger: Ledger, round: int) -> bytes:
    """Sign the new model's root. With a quorum of equal roots, the next round can start from it."""
    for peer in peers:
        peer.sign(ledger, "root", round, peer.state.root())
    roots = list(ledger.read("root", round).values())
    winner = max(roots, key=roots.count)
    if roots.count(winner) < FAULTS.quorum:
        raise SystemExit("halted: no quorum signed the same root")
    return winner


# ---------------------------------------------------------------------------- the round


def run_round(round: int, peers: list[Peer], ledger: Ledger, task: Task, beacon: bytes) -> None:
    """Run one round, in which peer 5 poisons its update and peer 6 copies another peer's."""
    poisoner, copier = peers[5], peers[6]
    slices = assign_samples(round, beacon, len(task.train_set))
    updates = {peer.name: train(peer, task, slices[peer.name]) for peer in peers}
    honest = [updates[peer.name] for peer in peers[:5]]
    updates[poisoner.name] = poison(updates[poisoner.name], honest)
    payloads = {peer.name: compress(peer, updates[peer.name]) for peer in peers}
    reveals = {peer.name: commit(peer, ledger, round, payloads[peer.name]) for peer in peers}

    # The copier waits for the others' payloads, then reveals peer 0's as its own.
    payloads[copier.name] = copied = payloads[peers[0].name]
    salt = reveals[copier.name].salt
    reveals[copier.name] = Reveal(round, copier.name, salt, payload_root(copied), len(copied))

    for peer in peers:
        reveal(peer, ledger, reveals[peer.name], payloads[peer.name], peers)
    roots = valid_reveals(ledger, round)
    for peer in peers:
        attest(peer, ledger, round, roots)
    accepted = decide(ledger, round)
    weights = [apply(peer, accepted, roots) for peer in peers]
    root = signed_root(peers, ledger, round)

    peers[0].state.load_into(peers[0].model)
    _, accuracy = evaluate(task, peers[0].model)
    shares = "  ".join(f"{name[-1]}:{share:.2f}" for name, share in weights[0].items())
    print(f"round {round:2}  root {root.hex()[:12]}  accuracy {accuracy:.3f}  weights {shares}")


def main() -> None:
    """Train for some rounds, and print the model root and the faulty peers."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=12)
    rounds = parser.parse_args().rounds
    torch.set_num_threads(1)
    torch.manual_seed(0)
    task = get_task("digits")
    start = AgreedState.initial(task.build_model(), rule=RULE)
    RULE.check(n=FAULTS.quorum, f=FAULTS.f)  # a round may count with n − f contributions
    peers = [
        Peer(name, SigningKey.generate(), start, task.build_model(), Residual.zero(start.layout))
        for name in PEERS
    ]
    ledger = Ledger({peer.name: peer.key.public for peer in peers})
    for round in range(rounds):
        run_round(round, peers, ledger, task, beacon=b"fixed in an earlier round")
    agreed = {peer.state.root().hex() for peer in peers}
    print(f"{len(agreed)} model on {len(peers)} peers: {agreed.pop()[:16]}")
    for name, reason in ledger.faulty.items():
        print(f"proven faulty: {name}: {reason}")


if __name__ == "__main__":
    main()
