"""A run's signed settings in plain words, for a member that is about to agree to them.

Every signed value appears. One that ``_CLAUSES`` has no words for is shown under its key.
"""

from __future__ import annotations

import re
import textwrap
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

from torchbft.net.ports import format_address
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.runspec import RunSpec
from torchbft.runfile.new_run import serving_run
from torchbft.signing.changes import signed_settings

WIDTH, LABEL_WIDTH = 100, 13

_LABELS = {"outer": "outer step", "ledger": "consensus", "timing": "timeouts"}
"""The label of each table that is not labelled with its name."""

_CLAUSES: Mapping[str, str | Mapping[Any, str]] = {
    # A text is a template. A table has texts for particular values, and under ``...`` for others.
    "name": "titled {}",
    "seed": "random seed {}",
    "version": "format version {}",
    "serve": {True: "the members serve a model, and train none"},
    "f": {-1: "tolerates as many Byzantine members as it can", ...: "set to tolerate {} Byzantine"},
    "task.name": {"": "each member runs its own script", ...: "everyone runs the task {}"},
    "task.digest": {"": "the code is not pinned", ...: "its source has the SHA-256 {}"},
    "task.start_root": {"": "the initial model is not pinned", ...: "the initial model is {}"},
    "task.start_checksum": "that pin has the checksum {}",
    "task.weights": "it starts from the weights of {} that the founder chose",
    "task.architecture": "their model is {}",
    "data.mode": {"private": "each member has private data", "assigned": "all hold one dataset"},
    "data.samples": {0: "no size is set", ...: "{} shared samples"},
    "data.digest": {"": "the content is not pinned", ...: "its content has the digest {}"},
    "training.rounds": "{} rounds",
    "training.inner_steps": "{} steps per round",
    "training.accumulate": {1: "one batch per step", ...: "{} batches per step"},
    "training.batch_size": "{} samples per batch",
    "training.contribution": {
        "pseudo_gradient": "you send the change of your weights",
        "momentum": "you send an average of your gradients",
        "gradient": "you send your gradient",
    },
    "training.momentum": "an average of gradients, if sent, decays by {}",
    "training.inner_state": {
        "keep": "your optimizer keeps its state between rounds",
        "reset": "your optimizer is reset every round",
    },
    "training.adaptive_steps": {True: "slower members take fewer steps"},
    "training.short_rounds": {True: "a member that would be late sends the steps it has taken"},
    "training.overlap": {True: "training goes on while a round is agreed"},
    "training.local": "each member keeps {} to itself",
    "training.cooldown": "with BatchNorm, the last round has {} times the learning rate",
    "outer.learning_rate": "the combined update is applied at rate {}",
    "outer.momentum": "momentum {}",
    "outer.nesterov": {True: "Nesterov's variant", False: "not Nesterov's variant"},
    "outer.adaptive": {True: "less momentum while the members agree"},
    "outer.orthogonalize": {True: "matrices are orthogonalized"},
    "aggregation.rule": "updates are combined by the rule {}",
    "aggregation.codec": "updates travel as {}",
    "aggregation.m_min": {
        0: "a round needs an update from every member, minus the number that may fail",
        ...: "a round needs {} updates",
    },
    "aggregation.aggregate_bits": "members without a vote get only the result, at {} bits",
    "aggregation.member_weights": "updates are weighted: {}",
    "metrics.shared": {True: "all members see your metrics", False: "your metrics stay with you"},
    "parent.run_id": "it continues run {}",
    "parent.round": "from the model after round {}",
    "parent.root": "whose root is {}",
    "screening.batches": "members judge each update on about {} of their batches",
    "screening.margin": "one that raises the loss is dropped, with a margin of {} standard errors",
    "screening.trial_share": "random trials may cost a share of {} of the training steps",
    "screening.excluded": "excluded at the start, for so many rounds: {}",
    "screening.excuse_dilution": {
        True: "an update that only slows the others down counts, also an attacker's",
        False: "an update that slows the others down can be dropped",
    },
    "ledger.kind": {"embedded": "the built-in engine", "cometbft": "CometBFT"},
    "ledger.proposal_wait": "a leader waits up to {} s for the members' messages",
    "ledger.view_timeout": "the built-in engine replaces a leader after {} s",
    "timing.first_round": "{} s in the first round",
    "timing.factor": "a member may take {} times as long as the others",
    "timing.size_factor": "an update may be {} times as large as the others",
    "timing.commit_floor": "at least {} s to train",
    "timing.open_floor": "{} s to publish an update",
    "timing.attest_floor": "{} s to receive the updates",
    "timing.root_floor": "{} s to sign the model",
    "transport.encrypt_payloads": {True: "updates are encrypted", False: "updates are PLAINTEXT"},
    "transport.max_payload_bytes": "an update may have {} bytes",
    "transport.relays": "members also connect through the relays {}",
    "storage.archive": {True: "you keep every update", False: "you delete old updates"},
    "storage.payload_budget_bytes": "the disk budget for old updates is {} bytes",
    "audit.rate": "members replay each other's training, {} times per update",
    "audit.exact": {True: "a failed audit convicts", False: "a failed audit suspends"},
    "audit.probation": "a member's first {} updates are all audited",
    "audit.window": "updates stay open to audits for {} rounds",
    "audit.tolerance": "a step may be off by {}",
    "audit.round_tolerance": "an update that is off by more than {} is disputed",
    "audit.timeout": "you have at least {} s to answer",
    "audit.exact_version": {"": "no arithmetic is pinned", ...: "you need the arithmetic {}"},
    "audit.generator": "you need an accelerator with the random numbers {}",
    "credit.batches": {0: "members score updates", ...: "members score updates on {} batches"},
    "credit.step": "they try {} of a step",
    "credit.probation_rounds": "a newcomer counts after at least {} rounds",
    "stake.minimum": "a seat takes {} units",
    "stake.reward": "a round pays {} units",
    "stake.admission": {"vote": "newcomers need a vote", "stake": "anyone with stake can join"},
    "stake.unbonding_rounds": "stake and pay can be slashed for {} more rounds",
    "stake.reporter_percent": "a reporter gets {} % of what is slashed",
    "stake.probation_limit": "a newcomer has {} rounds to pass its probation",
    "stake.balances": "initial balances: {}",
    "stake.on_chain": {
        True: "units are deposits on a chain",
        False: "units exist only in this run",
    },
    "stake.addresses": "chain addresses: {}",
    "stake.silence_limit": "leaving an audit unanswered for {} s costs the stake",
    "stake.grants": "{} seats need no stake of their own",
    "gossip.topology": "members average with their neighbours in the graph {}",
    "gossip.degree": "a random graph has {} neighbours each",
    "gossip.edges": "listed links: {}",
    "gossip.weight": {0: "mixing suits the codec", ...: "the mixing weight is {}"},
    "gossip.steps": "{} exchanges per round",
    "gossip.staleness": "a neighbour's model may be {} rounds old",
    "gossip.byzantine": {-1: "the most bad neighbours are tolerated", ...: "{} may be Byzantine"},
    "gossip.rule": {"clip": "the farthest are clipped", "nearest": "the farthest are dropped"},
    "chain.chain_id": "a contract on chain {} holds the stake",
    "chain.unit_wei": "a unit is {} wei",
    "chain.confirmations": "a deposit counts after {} blocks",
    "chain.anchor_interval": "a checkpoint is sent every {} s",
    "chain.timeout": "the contract closes after {} s without one",
    "chain.challenge_period": "the last can be challenged for {} s",
    "rl.max_staleness": "rollouts may be {} rounds old",
    "rl.batches_per_round": "a learner's prompts are split into {} batches",
    "rl.tolerance": "a token's score may be {} below the best",
    "rl.suspension_rounds": "a worker that fails is suspended for {} rounds",
    "rl.timeout": "a batch must arrive within {} s",
    "rl.max_batch_bytes": "it may have {} bytes",
    "member.validator": {True: "votes", False: "has no vote"},
    "member.power": "power {}",
    "member.contributor": {True: "contributes", False: "sends no updates"},
    "member.rollouts": {True: "generates rollouts", False: "generates no rollouts"},
    "member.identity": "identity {}",
    "member.voting": "voting key {}",
    "member.voting_certificate": "certificate {}",
    "member.ledger_id": {"": "no CometBFT id", ...: "CometBFT id {}"},
    "member.ledger_port": {0: "", ...: "second port {}"},
}
_UNIT = re.compile(r"\{\} (s|bytes|wei)\b")
_UNITS = {
    "s": ((86_400, "days"), (3600, "hours"), (60, "minutes")),
    "bytes": ((2**40, "TiB"), (2**30, "GiB"), (2**20, "MiB"), (2**10, "KiB")),
}
WEI_PER_COIN = 10**18
_ORDER = {key: place for place, key in enumerate(_CLAUSES)}


def plain_settings(run: RunSpec) -> dict[str, str]:
    """Return a label and a sentence for each table and each member, covering all that is signed.

    Digests and keys, except identities, are cut to 16 digits. A run for serving omits the training
    settings, unless they differ from those that ``init --serve`` writes.

    Example:
        >>> from torchbft.pytorch.solo import local_run
        >>> plain_settings(local_run(training={"rounds": 7}))["training"][:28]
        '7 rounds; 20 steps per round'
    """
    settings = signed_settings(run)
    members = settings.pop("members")
    tables = {key: settings.pop(key) for key in list(settings) if isinstance(settings[key], dict)}
    if run.is_serving:
        usual = signed_settings(serving_run(run.name, run.seed, run.members))
        tables = {key: table for key, table in tables.items() if table != usual.get(key)}
    if run.relays:
        tables["transport"]["relays"] = ", ".join(run.relays)
    rows: defaultdict[str, list[str]] = defaultdict(list)
    for key, table in {"": settings, **tables}.items():
        rows[label_of(key) or "run"] += clauses(key, table) if table else ["enabled"]
    if not (run.screening or run.is_serving):
        rows["screening"] = ["OFF"]
    for name, member in members.items():
        place = place_of(run, member.pop("host"), member.pop("port"))
        rows[f"member {name}"] += [place, *clauses("member", member)]
    rows["tolerates"] += tolerance(run)
    return {label: "; ".join(filter(None, clauses)) for label, clauses in rows.items()}


def format_rows(rows: Mapping[str, str]) -> str:
    """Lay out labels and sentences in two columns."""
    options: dict[str, Any] = {"break_long_words": False, "break_on_hyphens": False}
    options["subsequent_indent"] = " " * (LABEL_WIDTH + 3)
    lines = (f"  {label:{LABEL_WIDTH}} {text}" for label, text in rows.items())
    return "\n".join(textwrap.fill(line, WIDTH, **options) for line in lines)


def label_of(table: str) -> str:
    """Return the word for a table of the run file."""
    return _LABELS.get(table, table)


def place_of(run: RunSpec, host: str, port: int) -> str:
    """Return where the others reach a member."""
    if host or port:
        return f"at {format_address(host, port)}"
    return "through the relays" if run.relays else "behind NAT"


def with_unit(value: float, unit: str) -> str:
    """Format seconds, bytes or wei exactly, in the largest unit that fits.

    Example:
        >>> with_unit(7200.0, "s"), with_unit(2**31, "bytes"), with_unit(10**16, "wei")
        ('2 hours', '2 GiB', '0.01 coins')
    """
    if unit == "wei":
        return f"{(Decimal(int(value)) / WEI_PER_COIN).normalize():f} coins"
    for size, larger in _UNITS[unit]:
        if value >= 2 * size and not value % size:
            return f"{int(value // size):,} {larger}"
    return f"{value:,} {unit}".replace(".0 ", " ")


def clauses(table: str, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the words for some of a table's values."""
    keys = {f"{table}.{name}".lstrip("."): name for name in values}
    for key in sorted(keys, key=lambda key: _ORDER.get(key, len(_ORDER))):
        value, template = values[keys[key]], _CLAUSES.get(key)
        if isinstance(template, Mapping):
            template = template.get(value, template.get(...))
        if template is None:
            template = f"{keys[key].replace('_', ' ')} is {{}}"
        if (unit := _UNIT.search(template)) and isinstance(value, int | float):
            yield template.replace(unit[0], with_unit(value, unit[1]))
        else:
            yield template.format(value if key == "member.identity" else _plain(value))


def _plain(value: Any) -> str:
    """Format a value. Text is quoted, so that a run file cannot add a clause or a line."""
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, dict):
        return ", ".join(f"{_plain(k)} has {_plain(v)}" for k, v in value.items()) or "none"
    if isinstance(value, list | tuple):
        return f"({', '.join(map(_plain, value))})" if value else "none"
    if isinstance(value, str) and re.fullmatch("[0-9a-f]{40,}", value):
        return f"{value[:16]}…"
    return f"{value:,}" if isinstance(value, int) and value >= 100_000 else repr(value)


def tolerance(run: RunSpec) -> Iterator[str]:
    """Yield what follows from the members and the settings."""
    if run.is_serving:
        yield f"{FaultModel(len(run.members)).f} of {len(run.members)} operators that cheat"
        return
    bounds = run.threshold
    if (bounds.contributors, bounds.contributor_f) == (bounds.validators, bounds.validator_f):
        yield f"{bounds.f} of {bounds.contributors} members that cheat or crash"
    else:
        yield (
            f"{bounds.f} Byzantine: {bounds.contributor_f} of {bounds.contributors} members that"
            f" train, and {bounds.validator_f} of {bounds.validators} validators"
        )
    yield f"a round needs {run.m_min} updates"
    if run.is_gossip:
        from torchbft.features.gossip.protocol.topology import describe_mixing

        yield "that holds for the closing round only"
        with suppress(TorchbftError):  # the graph of a draft may lack members
            yield f"before it: {describe_mixing(run)}"
