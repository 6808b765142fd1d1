"""Build and apply any statement that a run's members could sign, honest or not.

The methods that return a transaction are named after its slot: ``open`` signs a ``Reveal``,
``closing`` a ``WindowTimeout`` and ``rooted`` a ``RootCertificate``. A ``tag`` varies the content.
"""

from __future__ import annotations

from msgspec.structs import asdict

from torchbft.features.configuration.ledger.rules import ConfigurationSettings
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import VOTED_DOMAIN, voted_body
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.changes import Admit, Change, Rotate
from torchbft.protocols.round.ledger.messages import SIGN_DOMAIN, PayloadStatus, sign
from torchbft.protocols.round.ledger.state import (
    FeaturedGenesis,
    GenesisConfig,
    LedgerState,
    MemberConfig,
    RoundState,
    genesis_state,
    next_round_members,
)
from torchbft.protocols.round.ledger.transition import AppliedBlock, apply_block

RUN = b"r" * 32


class World:
    """The keys of ``n`` members, all contributors and validators of power 1, and a ledger state."""

    def __init__(
        self,
        n: int = 4,
        *,
        rounds: int = 8,
        f: int | None = None,
        version: int = LATEST_VERSION,
        features: tuple[object, ...] = (),
        **genesis: object,
    ):
        self.names = tuple(sorted(f"peer-{i}" for i in range(n)))
        self.keys = {name: SigningKey.derive(b"k" * 32, name) for name in self.names}
        self.secrets = {key.public: key for key in self.keys.values()}
        self.identities = {name: SigningKey.derive(b"i" * 32, name) for name in self.names}
        f = (n - 1) // 3 if f is None else f
        members = tuple(
            MemberConfig(name, self.identities[name].public, self.keys[name].public, 1, True, True)
            for name in self.names
        )
        fields: dict[str, object] = {
            "run_id": RUN,
            "genesis_seed": b"g" * 32,
            "members": members,
            "f": f,
            "m_min": n - f,
            "samples": 1000,
            "samples_per_slice": 40,
            "rounds": rounds,
            "assigned": True,
        }
        self.genesis = GenesisConfig(**{**fields, **genesis}).with_version(version)
        if self.genesis.format.signs_configuration:  # which no run file can switch off
            features = (ConfigurationSettings(), *features)
        if features:
            self.genesis = FeaturedGenesis(**asdict(self.genesis), features=features)
        self.state: LedgerState = genesis_state(self.genesis)
        self.events: list[object] = []

    # Statements -----------------------------------------------------------------------------

    def head(self, author: str, number: int, epoch: int | None = None) -> tuple[object, ...]:
        if epoch is None:
            known = self.state.round_of(number)
            epoch = known.epoch if known else self.state.epoch
        return (WIRE_VERSION, RUN, epoch, number, author)

    def sign(self, statement: m.Statement, by: str | None = None) -> bytes:
        """Sign with the author's key for that round, or with the key of member ``by``."""
        if by is not None:
            return sign(statement, self.keys[by])
        return sign(statement, self.key_of(statement.author, statement.round))

    def key_of(self, author: str, number: int) -> SigningKey:
        known = self.state.round_of(number)
        member = (known.member(author) if known else None) or self.state.member(author)
        return self.secrets[member.voting] if member else self.keys[author]

    def ready(self, author: str, number: int | None = None) -> bytes:
        """Sign ``Ready``, by default for the current round."""
        current = self.state.current.number if number is None else number
        return self.sign(m.Ready(*self.head(author, current)))

    # Membership changes ---------------------------------------------------------------------

    def new_key(self, name: str, tag: str = "") -> SigningKey:
        """Derive a voting key for an existing or a new member."""
        key = SigningKey.derive(b"k" * 32, name + tag)
        self.secrets[key.public] = key
        self.identities.setdefault(name, SigningKey.derive(b"i" * 32, name))
        self.keys.setdefault(name, key)
        return key

    def certificate(self, name: str, key: SigningKey) -> bytes:
        return self.identities[name].sign(VOTED_DOMAIN, voted_body(RUN, name, key.public))

    def admit(self, name: str, tag: str = "", **fields: object) -> Admit:
        key = self.new_key(name, tag)
        values: dict[str, object] = {
            "name": name,
            "identity": self.identities[name].public,
            "voting": key.public,
            "certificate": self.certificate(name, key),
            "host": "127.0.0.1",
            "port": 7700,
            "power": 1,
            "contributor": True,
            "validator": True,
        }
        return Admit(**{**values, **fields})

    def rotate(self, name: str, tag: str = "/2") -> Rotate:
        key = self.new_key(name, tag)
        return Rotate(name, key.public, self.certificate(name, key))

    def vote(self, author: str, change: Change, number: int | None = None) -> bytes:
        number = self.state.current.number if number is None else number
        return self.sign(m.MembershipVote(*self.head(author, number), change))

    def pass_change(self, *changes: Change) -> AppliedBlock:
        """Apply a block in which all validators vote for these changes."""
        voters = [member.name for member in self.state.current.validators]
        return self.block(*(self.vote(name, change) for change in changes for name in voters))

    def start_epoch(self) -> AppliedBlock:
        """Apply a block in which all validators of a new epoch are ready."""
        return self.block(*(self.ready(member.name) for member in self.state.current.validators))

    def secret(self, author: str, purpose: str, number: int) -> bytes:
        return m.derive_secret(author.encode().ljust(32, b"."), purpose, RUN, number)

    def reveal_of(self, author: str, number: int, tag: bytes = b"") -> m.Reveal:
        secret = self.secret
        share = m.share_commit(
            m.beacon_hash(secret(author, "beacon", number)),
            m.audit_hash(secret(author, "audit", number)),
        )
        beacon = secret(author, "beacon", number - 1) if number else b""
        audit = m.audit_hash(secret(author, "audit", number - 1)) if number else b""
        root = (author.encode() + tag).ljust(32, b"p")
        return m.Reveal(
            *self.head(author, number), b"s" * 32, 100, root, b"t" * 32, share, beacon, audit
        )

    def commit(self, author: str, number: int, tag: bytes = b"") -> bytes:
        digest = m.commitment_digest(self.reveal_of(author, number, tag))
        return self.sign(m.Commitment(*self.head(author, number), digest, b""))

    def open(self, author: str, number: int, tag: bytes = b"") -> bytes:
        return self.sign(self.reveal_of(author, number, tag))

    def abstain(self, author: str, number: int) -> bytes:
        return self.sign(m.Abstention(*self.head(author, number), "the update is NaN"))

    def stop(self, author: str, number: int | None = None) -> bytes:
        number = self.state.current.number if number is None else number
        return self.sign(m.StopVote(*self.head(author, number)))

    def names_in(self, number: int) -> tuple[str, ...]:
        known = self.state.round_of(number)
        names = known.members if known else next_round_members(self.state.members)
        return tuple(member.name for member in names)

    def closing(self, author: str, number: int, window: str, listed: tuple[str, ...]) -> bytes:
        names = self.names_in(number)
        indices = {names.index(name) for name in listed if name in names}
        bits = m.encode_bitmap(indices, len(names))
        return self.sign(m.WindowTimeout(*self.head(author, number), window, bits))

    def attest(
        self,
        author: str,
        number: int,
        but: dict[str, int] | None = None,
        default: int = PayloadStatus.HELD,
    ) -> bytes:
        statuses = bytes((but or {}).get(name, default) for name in self.names_in(number))
        return self.sign(m.Attestation(*self.head(author, number), statuses))

    def root_vote(self, author: str, number: int, root: bytes = b"R" * 32) -> bytes:
        return self.sign(m.RootVote(*self.head(author, number), root))

    def rooted(
        self,
        author: str,
        number: int,
        signers: tuple[str, ...] | None = None,
        root: bytes = b"R" * 32,
    ) -> bytes:
        names = self.names_in(number)
        known = self.state.round_of(number)
        if signers is None:
            voters = tuple(member.name for member in known.validators) if known else names
            signers = voters[: known.voting.quorum if known else self.quorum]
        indices = {names.index(name) for name in signers}
        bare = m.RootCertificate(
            *self.head(author, number), root, m.encode_bitmap(indices, len(names)), b""
        )
        signatures = b"".join(
            self.key_of(names[i], number).sign(SIGN_DOMAIN, encode(bare.vote_of(names[i])))
            for i in sorted(indices)
        )
        return self.sign(
            m.RootCertificate(*self.head(author, number), root, bare.signers, signatures)
        )

    def certifier(self, decided: RoundState) -> str:
        """Return a validator of the round that is not convicted."""
        names = (member.name for member in decided.validators)
        return next(name for name in names if not self.state.member(name).convicted)

    def void(self, author: str, number: int) -> bytes:
        return self.sign(m.VoidVote(*self.head(author, number), "no equal roots"))

    @property
    def quorum(self) -> int:
        return len(self.names) - (len(self.names) - 1) // 3

    # Blocks ---------------------------------------------------------------------------------

    def block(self, *txs: bytes) -> AppliedBlock:
        applied = apply_block(self.state, txs)
        self.state = applied.state
        self.events += applied.events
        return applied

    def start(self) -> World:
        self.block(*(self.ready(name) for name in self.names))
        return self

    def play_round(self, number: int, who: tuple[str, ...] | None = None) -> AppliedBlock:
        """Apply the three blocks of a round in which ``who`` (default: all) take part."""
        everyone = tuple(member.name for member in self.state.current.members)
        who = who or everyone
        previous = self.state.unsigned_round
        certificate = [self.rooted(self.certifier(previous), previous.number)] if previous else []
        voters = who if len(who) < len(everyone) else ()
        self.block(
            *certificate,
            *(self.commit(name, number) for name in who),
            *(self.closing(name, number, "commit", who) for name in voters),
        )
        self.block(
            *(self.open(name, number) for name in who),
            *(self.closing(name, number, "open", who) for name in voters),
        )
        return self.block(*(self.attest(name, number) for name in who))

    def events_of(self, kind: type) -> list:
        return [event for event in self.events if isinstance(event, kind)]
