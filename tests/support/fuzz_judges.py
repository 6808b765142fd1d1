"""Fuzz targets: another member's data, and the judge that runs the user's code on it."""

import tempfile
from functools import cache
from pathlib import Path

import torch
from msgspec.structs import replace
from torch import nn

import lowbit_payloads
import torchbft
from audit_tasks import Plain, tiny_run
from forged_openings import EDITS, SETTINGS, bundle, forger
from fuzz_input import FLOATS, mutated_message, spliced
from torchbft.features.audit.bench import SoloMember
from torchbft.features.audit.ledger.records import Claim
from torchbft.features.audit.ledger.statements import AuditOpening
from torchbft.features.audit.storage import AuditFiles
from torchbft.features.audit.trainer.evidence import EvidenceHeader, find_fault, read_evidence
from torchbft.features.audit.trainer.opening import Subject
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.features.credit.trainer.scorer import UpdateScorer
from torchbft.features.rollouts.ledger.records import Order, Policy, Ticket
from torchbft.features.rollouts.trainer.batches import Rollouts
from torchbft.features.rollouts.trainer.sampling import complete
from torchbft.features.scoring.ledger import MAX_SCORE, encode_scores
from torchbft.primitives import wire
from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import dump_run, new_member
from torchbft.protocols.round.ledger import messages as m
from torchbft.pytorch.data import Feed
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import build_model
from torchbft.pytorch.tasks.rl import Characters
from torchbft.tensors.compression import get_codec
from torchbft.tensors.files import tensor_file
from torchbft.tensors.update import Update

# --- Low-bit payloads and audit openings ----------------------------------------------------------


def lowbit(c):
    name, index = c.pick(lowbit_payloads.NAMES), c.below(len(lowbit_payloads.LAYOUTS))
    layout, payload = lowbit_payloads.LAYOUTS[index], lowbit_payloads.valid_payload(name, index)
    is_section = c.below(2)
    data = lowbit_payloads.section_of(payload, layout) if is_section else payload
    for _ in range(c.below(4)):
        data = spliced(data, c)
    if is_section:
        update = lowbit_payloads.update_of(torch.zeros(layout.parameter_count), layout)
        data = lowbit_payloads.framed(name, c.rest() if c.rarely() else data, update)
    if reader := lowbit_payloads.read_checked(name, data):
        lowbit_payloads.check_influence(name, reader)
    return "accepted" if reader else "rejected"


def openings(c):
    one = forger(c.pick(list(SETTINGS)))
    if c.below(2):
        files, changed = [*one.honest], c.below(len(one.honest))
        files[changed] = spliced(files[changed], c)
        return "rejected" if one.check(one.claim, files) else "accepted"
    edits = [(c.below(3), c.below(41), c.below(len(EDITS))) for _ in range(c.below(4))]
    one.check_made_up(edits)
    return "rejected"


# --- Scoring --------------------------------------------------------------------------------------

SCORED_RUN = local_run(4, credit={"batches": 1}, data={"samples": 16})
CODECS = ("float32", "int8", "topk:16:4", "mask:dense=4", "sparseloco:chunk=16,k=3,dense=12")


class Density(nn.Module):
    """Raises unless its scale is positive, which a step of an ordinary size can change."""

    def __init__(self):
        super().__init__()
        self.mean, self.frozen = nn.Parameter(torch.zeros(32)), nn.Parameter(torch.zeros(2))
        self.scale, self.norm = nn.Parameter(torch.full((1,), 0.05)), nn.BatchNorm1d(32)
        self.frozen.requires_grad_(False)
        self.register_buffer("order", torch.arange(32))

    def forward(self, x_BD):
        self.norm(x_BD)
        normal = torch.distributions.Normal(self.mean, self.scale, validate_args=True)
        return -normal.log_prob(x_BD[:, self.order]).mean()


def scorer_of(loss=lambda model, batch: model(batch)):
    """Return a scorer of a ``Density``, and its start state."""
    model = Density()
    base = initial_state(model, SCORED_RUN)
    feed = Feed([torch.ones(32)] * 16, 4)
    return UpdateScorer(SCORED_RUN, model, loss, feed, base.initial_values), base


def update_of(layout, **values):
    """Return an update that is zero apart from the named tensors."""
    parameters_D = torch.zeros(layout.parameter_count)
    for name, value in values.items():
        parameters_D[layout.slices[name]] = value
    integers_I = torch.zeros(layout.int_buffer_count, dtype=torch.int64)
    return Update(parameters_D, torch.zeros(layout.float_buffer_count), integers_I, layout)


def readers_of(base, **updates):
    """Return the payloads of three useful updates, and of these."""
    codec, eye_DD = get_codec("float32"), torch.eye(32)
    useful = {x: update_of(base.layout, mean=-4 * eye_DD[i]) for i, x in enumerate("abc")}
    return {k: codec.read(codec.encode(x)[0], base.layout) for k, x in (useful | updates).items()}


def scoring(c):
    """One update must not cost the others their scores, in its round or in the next."""
    (scorer, base), codec = scorer_of(), get_codec(c.pick(CODECS))
    names = [x for x in base.layout.specs if (x in base.layout.slices) != c.rarely()]
    update = update_of(base.layout.select(names))
    for _ in range(c.below(4)):
        for values in (update.parameters_D, update.float_buffers_B, update.int_buffers_I):
            options = (1.0, 4.0, *FLOATS[:5]) if values.is_floating_point() else (99, -(2**63))
            start = c.below(len(values) + 1)
            values[start : start + c.pick((1, 1, 8, 200))] = c.pick(options)
    if "scale" in names and c.below(2):
        update.parameters_D[update.layout.slices["scale"]] = c.pick((4.0, 3e38))
    payload = codec.encode(update)[0]
    try:
        reader = codec.read(spliced(payload, c) if c.rarely() else payload, base.layout)
    except DecodeError:
        return "rejected"
    previous = {"d": reader} if c.rarely() else {}
    scores = scorer.score(base, readers_of(base) | {"d": reader}, previous, bytes(32))
    assert scores is not None or previous
    assert previous or min(scores[:3]) > 0
    assert scores is None or (max(map(abs, scores)) <= MAX_SCORE and encode_scores(scores))
    return "accepted"


# --- Rollouts -------------------------------------------------------------------------------------

RL_RUN = local_run(training={"inner_steps": 1, "batch_size": 2}, rl={})
END, NO_TEXT, NO_INPUT, OVERFLOWS = 3, 4, 6, 5


class Padded(nn.Module):
    """A policy with tokens that it never samples, and that break it or its tokenizer."""

    def __init__(self):
        super().__init__()
        self.logits = nn.Embedding(6, 7)
        with torch.no_grad():
            self.logits.weight.zero_()[:, NO_TEXT:] = -1e4
            self.logits.weight[:, 2:NO_TEXT] = -1.5
            self.logits.weight[OVERFLOWS, 0] = torch.inf

    def forward(self, tokens_BT):
        return self.logits(tokens_BT)


class Fragile(torchbft.rl.Task):
    """Its reward raises for a completion that is empty, or begins with ``c``."""

    prompts, tokenizer = ("a", "cb"), Characters("abc")
    group_size, max_new_tokens = 2, 3

    def build_model(self):
        return Padded()

    def reward(self, prompt, completion):
        return {"a": 0.0, "b": 1.0}[completion[0]]


def rollouts_of(task, seed):
    """Return the work of a ticket, and the sampler's completions for it."""
    order = Order(Ticket(0, "w", bytes([seed]) * 32, 0), Policy(0, bytes(32)))
    work = Rollouts(task, RL_RUN, order, build_model(task, RL_RUN))
    return work, work.sample(work.model, order.ticket.seed)


def rollouts(c):
    """A batch gets a verdict, and GRPO on one that passes has a finite gradient."""
    work, sampled = rollouts_of(task := Fragile(), c.below(256))
    completions = [list(tokens) for tokens in sampled]
    for _ in range(c.below(3)):
        tokens = c.pick(completions)
        tokens[c.below(len(tokens))] = c.below(8)
    rewards = [float(tokens[0] == 1) if c.below(4) else torch.nan for tokens in completions]
    batch = [work.order, completions, rewards]
    data = mutated_message(batch, c) if c.below(2) else wire.encode(batch)
    checked = complete(work.verify(data, 0.002))
    if checked.finding != "pass":
        return "rejected"
    rewarded = [pair for pair in (sampled[:2], sampled[2:]) if all(x[0] < 2 for x in pair)]
    assert [list(group.completions) for group in checked.groups] == rewarded
    if rewarded:
        task.loss(work.model, checked.groups, None).backward()
        assert work.model.logits.weight.grad.isfinite().all()
    return "accepted"


# --- Evidence files -------------------------------------------------------------------------------

KEY = SigningKey.derive(bytes(32), "a")


class Accused:
    """An honest member's round in an exact run, from which anyone can assemble evidence."""

    def __init__(self):
        self._directory = tempfile.TemporaryDirectory()
        self.folder = folder = Path(self._directory.name)
        voting = SigningKey.derive(bytes(32), "a/voting")
        run = replace(tiny_run(audit={"exact": True}), members=(new_member("a", KEY, voting),))
        self.run = run.signed("a", KEY)
        member = SoloMember(Plain(), self.run, folder)
        self.start, self.presented = member.state, member.present(member.train())
        self.replica, subject = member.audits.replica, Subject(self.presented.claim, self.start, {})
        self.states = [run_to_end(self.replica.state_before(subject, x)) or {} for x in range(5)]
        self.opening = AuditFiles(folder).path("openings", self.presented.full_opening).read_bytes()


accused = cache(Accused)


def evidence(c):
    """Evidence with a valid checksum is decided, and never proves an honest claim wrong."""
    one, step, part = accused(), c.below(5), c.below(6)
    claim, before, start = one.presented.claim, dict(one.states[step]), one.start.encode()
    if part == 1:  # A member can sign any claim.
        try:
            claim = wire.decode(mutated_message(claim, c), Claim)
        except DecodeError:
            return "rejected"
    elif part == 2 and before:
        name = c.pick(sorted(before))
        before |= c.pick(EDITS)(name, before.pop(name))
    elif part == 3:
        start = spliced(start, c)
    head = 1, one.run.run_id, 0, claim.round, claim.member
    signed = AuditOpening(*head, 0, claim.digest(), True, one.presented.full_opening, 1)
    text = dump_run(one.run).encode()
    text = (spliced(text, c) if part == 4 else text).decode(errors="replace")
    header = EvidenceHeader(text, claim, m.sign(signed, KEY), step)
    entries = {name: tensor_file.TensorEntry.of(values) for name, values in before.items()}
    sections = [one.opening, start, b"".join(tensor_file.encode(entries, {}))]
    sections.append(mutated_message(header, c) if part == 5 else wire.encode(header))
    path = one.folder / "evidence"
    path.unlink(missing_ok=True)  # an earlier one may still be mapped
    path.write_bytes(bundle([*sections, blake3_digest("audit/evidence", *sections)]))
    try:
        fault = find_fault(read_evidence(path), one.replica)
    except DecodeError:
        return "rejected"
    assert fault is None or claim != one.presented.claim
    return "accepted"
