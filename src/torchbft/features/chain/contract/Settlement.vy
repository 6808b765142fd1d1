# pragma version 0.4.3
# pragma evm-version paris
"""
@title Stakes and checkpoints of one torchbft run
@license Apache-2.0
@notice Holds the deposits of a run and pays them out as its validators decide. The validators
        enforce the run's rules; this contract checks their signatures and that no unit is created.
        It has no owner and cannot be upgraded. It has had no external audit.
@dev Amounts are in ledger units of UNIT_WEI each. The specification is docs/protocol/chain.md.
"""

MAX_VALIDATORS: constant(uint256) = 64
MAX_ACCOUNTS: constant(uint256) = 256
MAX_CLAIM: constant(uint256) = 1024
MAX_UNITS: constant(uint256) = 2**62  # the ledger's largest integer
STAKE: constant(uint8) = 0
POOL: constant(uint8) = 1
SLASH: constant(uint8) = 2
LOW_64: constant(uint256) = 2**64 - 1
# Half the order of secp256k1. Of the two forms of a signature only the lower is valid (EIP-2).
MAX_S: constant(uint256) = (
    57896044618658097711785492504343953926418782139537452191302581570759080747168
)
DOMAIN_TYPE: constant(bytes32) = keccak256(
    "EIP712Domain(string name,string version,uint256 chainId,address verifyingContract,bytes32 salt)"
)
HEADER_TYPE: constant(bytes32) = keccak256(
    "Checkpoint(uint256 number,uint256 round,bytes32 modelRoot,bytes32 contributionsRoot,bytes32 validatorsHash,bytes32 positionsHash,uint256 burned,bool isFinal)"
)


struct Validator:
    signer: address
    power: uint64


struct Position:  # an account as the ledger sees it, in totals since the start of the run
    account: address
    credited: uint64  # the part of its deposits that the ledger has counted
    released: uint64
    held: uint64


struct Header:
    number: uint256
    round: uint256
    model_root: bytes32
    contributions_root: bytes32
    validators_hash: bytes32
    positions_hash: bytes32
    burned: uint256
    is_final: bool


struct Signature:
    r: uint256
    s: uint256
    v: uint8


struct Message:  # for the ledger, which takes these in order once they are confirmed
    kind: uint8
    account: address
    amount: uint256
    block: uint256
    claim: Bytes[MAX_CLAIM]


struct Anchor:
    number: uint256
    digest: bytes32


struct Status:
    block: uint256
    time: uint256
    closes_at: uint256
    is_final: bool
    number: uint256
    round: uint256
    model_root: bytes32
    anchor_count: uint256
    message_count: uint256
    pool: uint256
    burned: uint256
    quorum: uint256
    validators_hash: bytes32


event Deposited:
    account: indexed(address)
    kind: uint8
    amount: uint256


event Anchored:
    number: indexed(uint256)
    header: Header


event Slashed:
    offender: indexed(address)
    reporter: indexed(address)
    number: uint256


event Paid:
    account: indexed(address)
    recipient: indexed(address)
    amount: uint256


RUN_ID: public(immutable(bytes32))
UNIT_WEI: public(immutable(uint256))
MIN_DEPOSIT: public(immutable(uint256))
TIMEOUT: public(immutable(uint256))
CHALLENGE_PERIOD: public(immutable(uint256))
REPORTER_PERCENT: public(immutable(uint256))

# From this time on no checkpoint or deposit is accepted, and everything can be withdrawn.
closes_at: uint256
is_final: bool
number: uint256
round: uint256
model_root: bytes32
anchor_count: uint256
anchors: public(HashMap[uint256, Anchor])

validators_hash: bytes32
quorum: uint256
power: HashMap[address, uint256]
signers: DynArray[address, MAX_VALIDATORS]
was_validator: HashMap[address, bool]  # now or earlier

message_count: uint256
messages: public(HashMap[uint256, Message])
total_deposited: uint256
deposited: public(HashMap[address, uint256])
withdrawn: public(HashMap[address, uint256])
positions: HashMap[address, uint256]  # credited, released and held, packed to save gas

pool: uint256
total_funded: uint256
funded: HashMap[address, uint256]

burned: uint256  # by the ledger
confiscated: uint256  # from accounts that `slash` has blocked
bounties_paid: uint256
reporter_of: public(HashMap[address, address])
bounties: HashMap[address, uint256]
reported: HashMap[address, DynArray[address, MAX_ACCOUNTS]]


@deploy
def __init__(
    run_id: bytes32,
    unit_wei: uint256,
    min_deposit: uint256,
    timeout: uint256,
    challenge_period: uint256,
    reporter_percent: uint256,
    validators: DynArray[Validator, MAX_VALIDATORS],
):
    assert unit_wei > 0 and min_deposit > 0 and timeout > 0, "zero parameter"
    assert reporter_percent <= 100, "share above 100 percent"
    RUN_ID = run_id
    UNIT_WEI = unit_wei
    MIN_DEPOSIT = min_deposit
    TIMEOUT = timeout
    CHALLENGE_PERIOD = challenge_period
    REPORTER_PERCENT = reporter_percent
    self.closes_at = block.timestamp + timeout
    self._set_validators(validators)


@external
@payable
@nonreentrant
def deposit(claim: Bytes[MAX_CLAIM]):
    """
    @notice Add to the sender's stake.
    @param claim Tells the ledger which member the sender is.
    """
    assert self.reporter_of[msg.sender] == empty(address), "already slashed"
    amount: uint256 = self._receive(STAKE, msg.value, claim)
    self.deposited[msg.sender] += amount


@external
@payable
@nonreentrant
def fund():
    """
    @notice Add to the reward pool. The sender gets its share of what is left at the end.
    """
    amount: uint256 = self._receive(POOL, msg.value, b"")
    self.funded[msg.sender] += amount
    self.total_funded += amount
    self.pool += amount


@external
@nonreentrant
def anchor(
    header: Header,
    signatures: DynArray[Signature, MAX_VALIDATORS],
    validators: DynArray[Validator, MAX_VALIDATORS],
    positions: DynArray[Position, MAX_ACCOUNTS],
):
    """
    @notice Accept a newer checkpoint that a quorum of the current validators signed.
    @param signatures In ascending order of their signers' addresses.
    @param validators Those who sign later checkpoints. Ignored if they are the current ones.
    """
    self._assert_open()
    assert header.number > self.number and header.round >= self.round, "out of order"
    digest: bytes32 = self._digest(header)
    signed: uint256 = 0
    previous: uint256 = 0
    for signature: Signature in signatures:
        signer: address = self._recover(digest, signature)
        assert convert(signer, uint256) > previous, "signers not ascending"
        previous = convert(signer, uint256)
        signed += self.power[signer]
    assert signed >= self.quorum, "no quorum"

    assert keccak256(abi_encode(positions)) == header.positions_hash, "wrong positions"
    assert header.burned >= self.burned, "burned units restored"
    gains: uint256 = self.pool
    costs: uint256 = header.burned - self.burned
    for position: Position in positions:
        credited: uint256 = convert(position.credited, uint256)
        released: uint256 = convert(position.released, uint256)
        held: uint256 = convert(position.held, uint256)
        old: uint256 = self.positions[position.account]
        old_released: uint256 = (old >> 64) & LOW_64
        assert credited <= self.deposited[position.account], "unknown deposit"
        assert released >= old_released, "release revoked"
        gains += credited + old_released + (old & LOW_64)
        costs += (old >> 128) + released + held
        self.positions[position.account] = (credited << 128) | (released << 64) | held
    assert costs <= gains, "units created"
    self.pool = gains - costs
    self.burned = header.burned

    if header.validators_hash != self.validators_hash:
        self._set_validators(validators)
        assert header.validators_hash == self.validators_hash, "wrong validators"
    self.number = header.number
    self.round = header.round
    self.model_root = header.model_root
    self.is_final = header.is_final
    self.closes_at = block.timestamp + (CHALLENGE_PERIOD if header.is_final else TIMEOUT)
    self.anchors[self.anchor_count] = Anchor(number=header.number, digest=digest)
    self.anchor_count += 1
    log Anchored(number=header.number, header=header)


@external
@nonreentrant
def slash(first: Header, first_signature: Signature, second: Header, second_signature: Signature):
    """
    @notice Confiscate the account of a validator that signed two different checkpoints with one number.
    @dev The ledger may be slashing the same units, so they do not move here. The account is
         blocked, and the ledger burns its stake when it takes the message. Others'
         signatures harm nobody, and a convict would report its own to collect the bounty.
    """
    first_digest: bytes32 = self._digest(first)
    second_digest: bytes32 = self._digest(second)
    assert first.number == second.number and first_digest != second_digest, "no conflict"
    offender: address = self._recover(first_digest, first_signature)
    assert offender == self._recover(second_digest, second_signature), "different signers"
    assert self.reporter_of[offender] == empty(address), "already slashed"
    assert self.was_validator[offender], "not a validator"
    self.reporter_of[offender] = msg.sender
    self.bounties[offender] = self._balance(offender) * REPORTER_PERCENT // 100
    self.reported[msg.sender].append(offender)
    self._post(SLASH, offender, 0, b"")
    log Slashed(offender=offender, reporter=msg.sender, number=first.number)


@external
@nonreentrant
def withdraw(recipient: address):
    """
    @notice Pay all that the sender can withdraw now.
    """
    own: uint256 = self._due(msg.sender) if self.reporter_of[msg.sender] == empty(address) else 0
    refund: uint256 = self._refund(msg.sender)
    self.withdrawn[msg.sender] += own
    if refund > 0:
        self.funded[msg.sender] = 0
    self._pay(msg.sender, recipient, own + refund)


@external
@nonreentrant
def claim_bounty(offender: address, recipient: address):
    """
    @notice Pay the reporter its share of a slashed account, out of units that nobody else owns.
    """
    assert self.reporter_of[offender] == msg.sender, "not the reporter"
    amount: uint256 = self._bounty(offender)
    due: uint256 = self._due(offender)
    self.withdrawn[offender] += due
    self.confiscated += due
    self.bounties[offender] -= amount
    self.bounties_paid += amount
    self._pay(offender, recipient, amount)


@external
@view
def status() -> Status:
    return Status(
        block=block.number,
        time=block.timestamp,
        closes_at=self.closes_at,
        is_final=self.is_final,
        number=self.number,
        round=self.round,
        model_root=self.model_root,
        anchor_count=self.anchor_count,
        message_count=self.message_count,
        pool=self.pool,
        burned=self.burned,
        quorum=self.quorum,
        validators_hash=self.validators_hash,
    )


@external
@view
def validators() -> DynArray[Validator, MAX_VALIDATORS]:
    found: DynArray[Validator, MAX_VALIDATORS] = []
    for signer: address in self.signers:
        found.append(Validator(signer=signer, power=convert(self.power[signer], uint64)))
    return found


@external
@view
def withdrawable(account: address) -> uint256:
    own: uint256 = self._due(account) if self.reporter_of[account] == empty(address) else 0
    return own + self._refund(account)


@external
@view
def balance_of(account: address) -> uint256:
    """
    @return The account's units, locked or not, as of the newest checkpoint and later deposits.
    """
    return self._balance(account) if self.reporter_of[account] == empty(address) else 0


@external
@view
def reported_by(reporter: address) -> DynArray[address, MAX_ACCOUNTS]:
    return self.reported[reporter]


@external
@view
def bounty(offender: address) -> uint256:
    return self._bounty(offender)


@external
@view
def digest(header: Header) -> bytes32:
    """
    @return The EIP-712 digest that validators sign. It names the chain, this contract and the run.
    """
    return self._digest(header)


@internal
@view
def _assert_open():
    assert not self.is_final and block.timestamp < self.closes_at, "closed"


@internal
@view
def _digest(header: Header) -> bytes32:
    domain: bytes32 = keccak256(
        abi_encode(DOMAIN_TYPE, keccak256("torchbft"), keccak256("1"), chain.id, self, RUN_ID)
    )
    return keccak256(concat(b"\x19\x01", domain, keccak256(abi_encode(HEADER_TYPE, header))))


@internal
@pure
def _recover(digest: bytes32, signature: Signature) -> address:
    signer: address = ecrecover(digest, signature.v, signature.r, signature.s)
    assert signer != empty(address) and signature.s <= MAX_S, "invalid signature"
    return signer


@internal
def _set_validators(validators: DynArray[Validator, MAX_VALIDATORS]):
    for signer: address in self.signers:
        self.power[signer] = 0
    self.signers = []
    total: uint256 = 0
    previous: uint256 = 0
    for validator: Validator in validators:
        assert convert(validator.signer, uint256) > previous, "validators not ascending"
        previous = convert(validator.signer, uint256)
        self.signers.append(validator.signer)
        self.was_validator[validator.signer] = True
        self.power[validator.signer] = convert(validator.power, uint256)
        total += convert(validator.power, uint256)
    assert total > 0, "no voting power"
    self.quorum = total - (total - 1) // 3
    self.validators_hash = keccak256(abi_encode(validators))


@internal
def _receive(kind: uint8, paid: uint256, claim: Bytes[MAX_CLAIM]) -> uint256:
    self._assert_open()
    assert paid % UNIT_WEI == 0, "fraction of a unit"
    amount: uint256 = paid // UNIT_WEI
    assert amount >= MIN_DEPOSIT, "below the minimum"
    self.total_deposited += amount
    assert self.total_deposited <= MAX_UNITS, "too many units"
    self._post(kind, msg.sender, amount, claim)
    log Deposited(account=msg.sender, kind=kind, amount=amount)
    return amount


@internal
def _post(kind: uint8, account: address, amount: uint256, claim: Bytes[MAX_CLAIM]):
    self.messages[self.message_count] = Message(
        kind=kind, account=account, amount=amount, block=block.number, claim=claim
    )
    self.message_count += 1


@internal
@view
def _balance(account: address) -> uint256:
    packed: uint256 = self.positions[account]
    uncredited: uint256 = self.deposited[account] - (packed >> 128)
    return uncredited + ((packed >> 64) & LOW_64) + (packed & LOW_64) - self.withdrawn[account]


@internal
@view
def _due(account: address) -> uint256:
    if block.timestamp >= self.closes_at:
        return self._balance(account)
    return ((self.positions[account] >> 64) & LOW_64) - self.withdrawn[account]


@internal
@view
def _bounty(offender: address) -> uint256:
    unowned: uint256 = self.burned + self.confiscated + self._due(offender) - self.bounties_paid
    return min(self.bounties[offender], unowned)


@internal
@view
def _refund(account: address) -> uint256:
    if block.timestamp < self.closes_at or self.funded[account] == 0:
        return 0
    return self.funded[account] * self.pool // self.total_funded


@internal
def _pay(account: address, recipient: address, amount: uint256):
    assert recipient != empty(address), "no recipient"
    assert amount > 0, "nothing to withdraw"
    log Paid(account=account, recipient=recipient, amount=amount)
    raw_call(recipient, b"", value=amount * UNIT_WEI)
