"""Real rounds through every stage of an audit: honest ones, cheats, and malformed openings."""

import dataclasses
import math
import random
import statistics
from functools import partial
from itertools import product

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from audit_tasks import Normed, Plain, tiny_run
from audited_loops import AuditedNode
from checks import raises
from forged_openings import bundle
from optimizer_zoo import EagerMasterSGD, MasterSGD, MixedPrecision
from thinning import further
from torchbft import attacks
from torchbft.attacks.adversary import Adversary
from torchbft.attacks.cheats import Cheat
from torchbft.features.audit.bench import SoloMember, audit
from torchbft.features.audit.interface import AuditTask, Duty
from torchbft.features.audit.trainer import carry as carries
from torchbft.features.audit.trainer import sketches, snapshots
from torchbft.features.audit.trainer.bundle import read_sections, read_snapshot
from torchbft.features.audit.trainer.opening import OpeningHeader, RoundNotes, read_opening
from torchbft.features.audit.trainer.own_rounds import OwnRound
from torchbft.features.audit.trainer.replica import Replica, run_to_end
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.audit.trainer.tolerance import Dispute
from torchbft.features.audit.trainer.trial import check_replayable, train_trial, trial_subject
from torchbft.primitives import formats, wire
from torchbft.primitives.errors import ConfigError, DecodeError, StorageError
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.task import exact_version
from torchbft.pytorch.train import train_with

CHEATS = (
    *("skip_steps", "wrong_data", "half_batch", "low_precision", "foreign_payload"),
    *("stale_state", "interpolated", "label_flip", "backdoor", "gaussian"),
)
EXACT = {"exact": True}


def hook_of(name):
    kind = attacks.get(name)
    return kind() if kind.kind == "cheat" else Adversary(kind(), n=4, f=1, seed=b"seed")


def do(auditor, duty, presented):
    payload = auditor._folder / presented.claim.payload_root.hex()
    return run_to_end(auditor.run_task(presented.task(duty, presented.claim.steps), payload))


def judge(auditor, presented, step):
    return run_to_end(auditor.run_task(presented.task(Duty.JUDGE, step), None))


@pytest.mark.parametrize(
    ("task", "settings"),
    [
        (Plain, {"accumulate": 2}),
        (Normed, {"codec": "int8", "inner_state": "keep"}),
        (Plain, {"codec": "mask"}),
        (Normed, {"codec": "sparseloco"}),
        (Plain, {"contribution": "momentum", "inner_steps": 1}),
        (Plain, {"contribution": "gradient", "inner_steps": 1, "audit": EXACT}),
        (Plain, {"codec": "mask", "inner_state": "keep", "audit": EXACT}),
    ],
)
def test_an_honest_member_passes_every_stage(task, settings, tmp_path):
    run = tiny_run(**settings)
    member = SoloMember(task(), run, tmp_path)
    auditor = MemberAudits(task(), run, "auditor", tmp_path)
    check_replayable(auditor.replica, run)
    first, short = member.train(), member.train(steps=1)
    for presented in map(member.present, (member.train(), short, first)):
        assert not audit(auditor, tmp_path, presented).is_disputed
    presented = member.present(member.train())
    assert not do(auditor, Duty.LOCATE, presented).is_failure
    for step in range(presented.claim.steps + 2):
        assert not judge(auditor, presented, step).is_failure


def test_the_learning_rate_after_the_last_step_does_not_change_the_payload():
    """A member's schedule may have reached zero by then, while a replay's has not."""
    work, payloads = Replica(Plain(), tiny_run()).work, []
    for base, rate in ((0.1, 0.1), (0.1, 0.0), (0.0, 0.0)):
        work.begin_with(work.start, {})
        group = work.optimizers[0].param_groups[0]
        group["params"][0].data += 1  # the others stay unchanged
        group.update(initial_lr=base, lr=rate)
        payloads.append(bytes(work.finish().payload))
    assert payloads[0] == payloads[1] != payloads[2]


@pytest.mark.parametrize("name", CHEATS)
def test_a_cheat_fails_in_the_tolerance_tier(name, tmp_path):
    run = tiny_run()
    member = SoloMember(Plain(), run, tmp_path, hook_of(name))
    member.train()
    presented = member.present(member.train())
    step = audit(MemberAudits(Plain(), run, "auditor", tmp_path), tmp_path, presented).wrong_step
    assert step in ((4,) if name in ("foreign_payload", "gaussian") else (1, 2, 3))


@pytest.mark.parametrize(
    ("name", "step"), [("low_precision", 1), ("interpolated", 2), ("foreign_payload", 4)]
)
def test_the_exact_tier_names_the_first_wrong_step(name, step, tmp_path):
    run = tiny_run(audit=EXACT)
    member = SoloMember(Plain(), run, tmp_path, hook_of(name))
    presented = member.present(member.train())
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    assert audit(auditor, tmp_path, presented).wrong_step == step


class Drifting(Normed):
    """Stands for other hardware: its activations have other rounding errors."""

    def loss(self, model, batch, rng):
        return super().loss(model, (batch[0] * (1 + 2**-23), batch[1]), rng)


def test_drift_escalates_and_does_not_fail(tmp_path):
    """AdamW turns the noise in a structurally zero gradient into steps of full size."""
    run = tiny_run()
    member = SoloMember(Drifting(), run, tmp_path)
    auditor = MemberAudits(Normed(), run, "auditor", tmp_path)
    verdict = audit(auditor, tmp_path, member.present(member.train()), open_all=member.open_all)
    assert (verdict.is_disputed, verdict.wrong_step) == (True, None)


def test_a_flipped_relu_does_not_fail_but_would_without_probing():
    class OnTheKink(Plain):
        offset = 0.0

        def build_model(self):
            model = nn.Sequential(nn.Linear(6, 3), nn.ReLU())
            model[0].weight.data[0], model[0].bias.data[0] = 0.0, -0.5
            model[0].weight.data[0, 0] = 0.5
            return model

        def loss(self, model, batch, rng):
            x = batch[0].clone()
            x[0, 0] = 1 + self.offset
            return super().loss(model, (x, batch[1]), rng)

    run, drifting = tiny_run(inner_steps=1), OnTheKink()
    drifting.offset = 2**-23
    member, auditor = Replica(drifting, run), Replica(OnTheKink(), run)
    trial = train_trial(member, trial_subject(run, member.initial, 0, 1))
    assert run_to_end(Dispute(auditor, *trial).step_error(1, math.inf)) > 0.01
    assert run_to_end(Dispute(auditor, *trial).worst_step(2e-4)) is None


@pytest.mark.parametrize("audit_table", [{}, EXACT])
@pytest.mark.parametrize("version", [2, 3])
def test_the_tolerance_tier_of_version_3_hashes_no_steps_until_a_dispute(
    version, audit_table, tmp_path, monkeypatch
):
    def digests(steps):
        run = replace(tiny_run(inner_steps=steps, audit=audit_table), version=version)
        member = SoloMember(Plain(), run, tmp_path / str(steps))
        calls, digest = [], snapshots.digest
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "digest", lambda x: calls.append(1) or digest(x))
            claim = member.train()
        auditor = MemberAudits(Plain(), run, "auditor", tmp_path / str(steps))
        assert not do(auditor, Duty.LOCATE, member.present(claim)).is_failure
        return len(calls)

    assert (digests(2) == digests(5)) == (version == 3 and not audit_table)


@pytest.mark.parametrize("version", [2, 3])
def test_a_member_that_cannot_repeat_its_round_does_not_answer(version, tmp_path):
    task = Plain()
    member = SoloMember(task, replace(tiny_run(), version=version), tmp_path)
    claim, loss = member.train(), task.loss
    member.present(claim)
    task.loss = lambda *arguments: loss(*arguments) * 1.001
    with raises(StorageError, "not-reproducible"):
        member.present(claim)


def test_the_trace_root_does_not_follow_from_the_witness(tmp_path):
    member = SoloMember(Plain(), tiny_run(inner_steps=1), tmp_path)
    claim = member.train()
    transcript = member.work.transcript
    assert transcript.root() == claim.trace_root != replace(transcript, states=()).root()


def forge_carry(member, claim, change, *, commit, sketched=None):
    """Replace what a round left behind. With ``commit``, the ledger holds the forged root."""
    own = member.work.own.load(claim.trace_root)
    forged = change(snapshots.copied(own.carry))
    digest = snapshots.digest(forged)
    sketch = sketches.sketch(
        own.carry if sketched == "honest" else forged, digest, member.work.run.format
    )
    transcript = replace(own.record.transcript, carry_root=carries.carry_root(digest, sketch))
    notes = replace(own.notes, digest=digest, sketch=sketch)
    member.work.own.save(
        claim.round, OwnRound(replace(own.record, transcript=transcript), forged, notes)
    )
    if commit:
        member.links = (transcript.root(), *member.links[1:])
    return replace(claim, trace_root=transcript.root())


@pytest.mark.parametrize("settings", [{"codec": "int8"}, {"inner_state": "keep"}])
@pytest.mark.parametrize("commit", [False, True])
def test_a_carry_that_was_forged_in_an_unaudited_round(settings, commit, tmp_path):
    """A swap breaks the chain to the next round. A committed forgery is that round's cheat."""
    run = tiny_run(**settings)
    member = SoloMember(Plain(), run, tmp_path)
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    forged = forge_carry(
        member, member.train(), lambda c: {k: v + 1 for k, v in c.items()}, commit=commit
    )
    later = audit(auditor, tmp_path, member.present(member.train()))
    assert later.wrong_step == (None if commit else 0)
    if commit:
        assert audit(auditor, tmp_path, member.present(forged)).wrong_step == 4


def test_a_forged_carry_under_an_honest_sketch_fails_in_the_next_round(tmp_path):
    run = tiny_run(inner_state="keep")
    member = SoloMember(Plain(), run, tmp_path)
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    change = lambda carry: {name: x * 1.05 for name, x in carry.items()}  # noqa: E731
    forged = forge_carry(member, member.train(), change, commit=True, sketched="honest")
    assert not audit(auditor, tmp_path, member.present(forged)).is_disputed
    assert audit(auditor, tmp_path, member.present(member.train())).wrong_step == 0


def test_a_carry_that_crashes_the_optimizer_fails_the_audit(tmp_path):
    run = tiny_run(inner_state="keep")
    member = SoloMember(Plain(), run, tmp_path)
    first, second = member.train(), member.train()
    forged = forge_carry(member, first, lambda c: dict.fromkeys(c, torch.ones(5)), commit=True)
    own = member.work.own.load(second.trace_root)
    record = replace(own.record, previous=forged.trace_root)
    member.work.own.save(1, dataclasses.replace(own, record=record))
    claim = replace(second, links=(forged.trace_root,))
    root = run_to_end(member.audits.run_task(AuditTask(0, Duty.OPEN_CARRY, claim), None))
    task = AuditTask(0, Duty.REPLAY, claim, root.opening_root)
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    assert run_to_end(auditor.run_task(task, None)).is_failure


def test_a_restarted_member_answers_and_continues_its_chain(tmp_path):
    run = tiny_run("mask", inner_state="keep")
    before = SoloMember(Plain(), run, tmp_path)
    before.train()
    old = before.train()
    after = SoloMember(Plain(), run, tmp_path)
    after.state, after.links = before.state, before.links
    new = after.train()
    assert new == before.train()
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    assert not any(audit(auditor, tmp_path, after.present(c)).is_disputed for c in (old, new))


def test_damage_on_the_auditors_own_disk_is_not_blamed_on_the_member(tmp_path):
    run = tiny_run()
    member = SoloMember(Plain(), run, tmp_path)
    presented = member.present(member.train())
    (tmp_path / "audits" / "openings" / presented.states[0].root.hex()).write_bytes(b"damaged")
    with raises(StorageError, "corrupt-file"):
        judge(MemberAudits(Plain(), run, "auditor", tmp_path), presented, 1)


@pytest.fixture(scope="module")
def opened(tmp_path_factory):
    """The claim, the layout and the opening of a version 2 dispute, which holds every state."""
    folder = tmp_path_factory.mktemp("opened")
    member = SoloMember(Plain(), replace(tiny_run(), version=2), folder)
    presented = member.present(member.train())
    data = (folder / "audits" / "openings" / presented.full_opening.hex()).read_bytes()
    return presented.claim, member.state.layout, memoryview(bytearray(data))


def changed(section, value):
    return {name: torch.full_like(t, value) for name, t in read_snapshot(section).items()}


def other_witness(section):
    header = wire.decode(section, OpeningHeader)
    return wire.encode(replace(header, transcript=replace(header.transcript, witness=b"")))


@pytest.mark.parametrize(
    ("code", "change"),
    [
        ("opening-malformed", lambda s: [*s[:-1], b"junk"]),
        ("opening-malformed", lambda s: [s[0], s[1][:-4], *s[2:]]),
        ("opening-wrong-length", lambda s: s[1:]),
        ("opening-wrong-length", lambda s: s[-1:]),
        ("opening-not-finite", lambda s: [s[0], changed(s[1], math.nan), *s[2:]]),
        ("opening-not-committed", lambda s: [s[0], changed(s[1], 1.0), *s[2:]]),
        ("opening-not-committed", lambda s: [*s[:-1], other_witness(s[-1])]),
        ("opening-not-chained", lambda s: [{"residual/0.bias": torch.ones(8)}, *s[1:]]),
        ("opening-malformed", lambda s: [{"residual/x": torch.ones(8)}, *s[1:]]),
        ("opening-malformed", lambda s: [{"residual/0.bias": torch.ones(9)}, *s[1:]]),
        ("opening-malformed", lambda s: [{"optimizer/m/nothing": torch.ones(8)}, *s[1:]]),
        ("opening-oversized", lambda s: [bytes(1 << 20), *s[1:]]),
    ],
)
def test_a_bad_opening_gives_one_error(opened, code, change):
    claim, layout, opening = opened
    data = bundle(change(read_sections(opening)))
    with raises(DecodeError, code):
        read_opening(data, claim, layout, is_full=True, is_exact=False)


def test_no_changed_byte_gives_another_state_or_another_exception(opened):
    (claim, layout, opening), draws = opened, random.Random(0)
    original = read_opening(opening, claim, layout, is_full=True, is_exact=False)
    for _ in range(150):
        data = bytearray(opening)
        data[draws.randrange(len(data))] ^= 1 << draws.randrange(8)
        try:
            found = read_opening(memoryview(data), claim, layout, is_full=True, is_exact=False)
        except DecodeError:
            continue
        assert found.transcript == original.transcript


def test_the_distance_matches_a_float64_oracle():
    before, own, claimed = torch.randn(3, 50, generator=torch.Generator().manual_seed(0))
    found = snapshots.distance({"weight/w": claimed}, {"weight/w": own}, {"weight/w": before})
    oracle = (claimed.double() - own).norm() / (own.double() - before).norm()
    assert found == pytest.approx(float(oracle), rel=1e-5)


class Unseeded(Plain):
    def loss(self, model, batch, rng):
        return super().loss(model, batch, rng) * (1 + random.random())


class HiddenState(Plain):
    def build_optimizer(self, model):
        class Counting(torch.optim.SGD):
            def step(self, closure=None):
                for group in self.param_groups:
                    group["weight_decay"] += 0.5
                return super().step(closure)

        return Counting(model.parameters(), lr=0.1)


@pytest.mark.parametrize("task", [Unseeded, HiddenState])
def test_a_task_that_would_fail_its_own_audit_is_rejected_before_it_joins(task):
    with raises(ConfigError, "not-replayable"):
        check_replayable(Replica(task(), tiny_run()), tiny_run())


class HalfPrecision(Plain):
    optimizer = MasterSGD

    def build_model(self):
        return super().build_model().bfloat16()

    def build_optimizer(self, model):
        return self.optimizer(model.parameters())

    def loss(self, model, batch, rng):
        return super().loss(model, (batch[0].bfloat16(), batch[1]), rng)


class EagerHalfPrecision(HalfPrecision):
    optimizer = EagerMasterSGD


@pytest.mark.covering
@pytest.mark.parametrize("task", [Plain, HalfPrecision, EagerHalfPrecision])
@pytest.mark.parametrize("codec", ["float32", "mask"])
def test_kept_state_passes_after_restarts_void_rounds_and_rejections(task, codec, tmp_path):
    run = tiny_run(codec, inner_state="keep")
    member = SoloMember(task(), run, tmp_path)
    auditor = MemberAudits(task(), run, "auditor", tmp_path)
    check_replayable(auditor.replica, run)
    member.train()
    for event in ("void", "rejected", "restart"):
        state, links, number = member.state, member.links, member.state.round
        if event == "restart":
            member = SoloMember(task(), run, tmp_path)
        else:
            member.train()
            after = state if event == "void" else member.state
            state = dataclasses.replace(after, round=number + 1)
            member.work.settle(RoundOutcome(number, False, event == "void", "", state))
        member.state, member.links, begin = state, links, member.work.begin
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(member.work, "begin", partial(begin_after, begin, number - 1))
            presented = member.present(member.train())
        assert member.work.own.load(presented.claim.trace_root).record.previous == links[0]
        assert not audit(auditor, tmp_path, presented).is_disputed
        assert not do(auditor, Duty.LOCATE, presented).is_failure


def begin_after(begin, last_accepted, start):
    begin(dataclasses.replace(start, last_accepted=last_accepted))


@pytest.mark.parametrize("version", [2, 3])
def test_carried_master_weights_follow_the_agreed_model_from_version_3(version, tmp_path):
    run = replace(tiny_run(inner_state="keep"), version=version)
    member = SoloMember(HalfPrecision(), run, tmp_path)
    member.train()
    moved = dataclasses.replace(member.state, parameters_D=member.state.parameters_D + 4)
    member.work.begin(RoundStart(1, [], moved, last_accepted=0))
    weight = member.work.model[0].weight
    wide = member.work.optimizers[0].state[weight]["wide"]
    assert torch.equal(wide.bfloat16(), weight) == (version == 3)
    assert not torch.equal(wide, weight.float())


def test_master_weights_that_an_audit_cannot_open_are_rejected():
    task = HalfPrecision()
    task.optimizer = MixedPrecision
    with raises(ConfigError, "not-replayable"):
        Replica(task, tiny_run(inner_state="keep"))


@pytest.mark.parametrize(
    ("codec", "version"),
    [*product(["float32", "int8", "mask", "sparseloco"], [2, 3]), ("compact", 5)],
)
def test_drift_with_carried_state_is_disputed_only_in_version_2(codec, version, tmp_path):
    class Other(Plain):
        def loss(self, model, batch, rng):
            return super().loss(model, (batch[0] * (1 + 2**-23), batch[1]), rng)

    run = replace(tiny_run(codec, inner_state="keep"), version=version)
    member = SoloMember(Other(), run, tmp_path)
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    member.train()
    verdict = audit(auditor, tmp_path, member.present(member.train()))
    assert (verdict.is_disputed, verdict.wrong_step) == (version == 2, None)


@pytest.mark.covering
@pytest.mark.parametrize("name", ["low_precision", "half_batch", "skip_steps", "wrong_data"])
@pytest.mark.parametrize("codec", ["mask", "compact"])
def test_a_cheat_fails_with_a_lossy_codec_and_kept_state(codec, name, tmp_path):
    run = tiny_run(codec, inner_state="keep")
    member = SoloMember(Plain(), run, tmp_path, hook_of(name))
    member.train()
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    assert audit(auditor, tmp_path, member.present(member.train())).wrong_step


class OneStep(Cheat):
    """Trains one step of a round on half its batch."""

    def step(self, train, model, optimizer, batch, **at):
        is_wrong = at["index"] + 1 == self.strength
        return train([x[:4] for x in batch] if is_wrong else batch, **at)


@pytest.mark.parametrize("step", [1, further(5), 8, 13])
def test_bisection_finds_the_one_wrong_step_in_few_states(step, tmp_path):
    run = tiny_run("mask", inner_state="keep", inner_steps=13)
    member = SoloMember(Plain(), run, tmp_path, OneStep(step))
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    verdict = audit(auditor, tmp_path, member.present(member.train()))
    assert verdict.wrong_step == step
    assert len(verdict.probes) <= math.ceil(math.log2(13)) + 1


def test_a_cheat_that_the_search_misses_fails_once_every_step_is_checked(tmp_path, monkeypatch):
    def misled(self, low, high):
        yield
        return float(high == 8)

    monkeypatch.setattr(Dispute, "span_error", misled)
    run = tiny_run("mask", inner_state="keep", inner_steps=8)
    member = SoloMember(Plain(), run, tmp_path, OneStep(2))
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    verdict = audit(auditor, tmp_path, member.present(member.train()), open_all=member.open_all)
    assert (verdict.wrong_step, verdict.probes[:3]) == (2, (8, 4, 6))


def test_a_carry_without_its_smallest_second_moment_fails(tmp_path):
    class Uneven(Plain):
        def loss(self, model, batch, rng):
            return super().loss(model, (batch[0] * torch.logspace(0, -3, 6), batch[1]), rng)

    def change(carry):
        carry["rounded/optimizer/exp_avg_sq/0.weight"][:, -1] = 0
        return carry

    run = tiny_run(inner_state="keep")
    member = SoloMember(Uneven(), run, tmp_path)
    forged = forge_carry(member, member.train(), change, commit=True)
    auditor = MemberAudits(Uneven(), run, "auditor", tmp_path)
    assert run_to_end(
        auditor.run_task(
            member.present(forged).task(Duty.REPLAY), tmp_path / forged.payload_root.hex()
        )
    ).is_failure


class WithTable(Plain):
    def build_model(self):
        model = super().build_model()
        model.register_buffer("table", torch.linspace(0.5, 1.5, 6))
        model[0].weight.requires_grad_(False)
        return model

    def loss(self, model, batch, rng):
        return super().loss(model, (batch[0] * model.table, batch[1]), rng)


def test_opened_values_with_the_checksum_of_frozen_ones_do_not_stay(tmp_path):
    run = tiny_run(overlap=True)
    member = SoloMember(WithTable(), run, tmp_path)
    auditor = MemberAudits(WithTable(), run, "auditor", tmp_path)
    replica, subject = auditor.replica, trial_subject(run, member.state, 0, 3)
    replica.begin(subject)
    state = run_to_end(replica.advance(1))
    state["buffer/table"] = state["buffer/table"].roll(2)
    replica.jump(subject, 1, state)
    frozen = {"weight/0.weight": replica.work.model[0].weight.flip(0)}
    with raises(DecodeError, "opening-malformed"):
        replica.begin(dataclasses.replace(subject, carry=frozen, notes=RoundNotes(1)))
    assert not audit(auditor, tmp_path, member.present(member.train())).is_disputed


@pytest.mark.covering
@pytest.mark.parametrize("audit_table", [{}, EXACT | {"exact_version": exact_version()}])
@pytest.mark.parametrize("codec", ["mask", "mask:parts=1,bits=2,keep=0,decay=0"])
def test_a_task_passes_with_overlap(codec, audit_table, tmp_path):
    run = tiny_run(codec, audit_table, overlap=True, rounds=3, inner_steps=4)
    node = AuditedNode(run, tmp_path, delay=2)
    node._open = lambda: (_ for _ in ())
    train_with(Plain(), node, run, peer="peer-00", folder=tmp_path)
    member = SoloMember(Plain(), run, tmp_path)
    auditor = MemberAudits(Plain(), run, "auditor", tmp_path)
    for presented in map(member.present, node.claims):
        assert not audit(auditor, tmp_path, presented).is_disputed
        assert not do(auditor, Duty.LOCATE, presented).is_failure
    assert member.audits.own.load(node.claims[-1].trace_root).notes.ahead == 2


@pytest.mark.parametrize("version", [2, 3])
def test_version_3_carries_half_the_bytes(version, tmp_path):
    member = SoloMember(
        Plain(), replace(tiny_run("mask", inner_state="keep"), version=version), tmp_path
    )
    member.train()
    size = sum(x.nbytes for x in member.work.carry.values() if x.dim())
    assert size == member.state.layout.parameter_count * 3 * (4 if version == 2 else 2)


def test_rounding_a_slow_average_does_not_stall_it():
    """Each round adds a tenth of a bfloat16 step, which rounding to nearest would drop."""
    weights, values = {"w": torch.ones(2)}, torch.ones(2)
    for round in range(500):
        carry = carries.shrink({"optimizer/v/w": values + 2**-7 / 10}, weights, round)
        values = carries.expand(carry)["optimizer/v/w"]
    assert float(values[0]) == pytest.approx(1 + 50 * 2**-7, abs=3 * 2**-7)


@pytest.mark.parametrize("version", [3, 4])
def test_a_sketch_estimates_the_distance_of_a_float64_oracle(version):
    flags = formats.of(version)
    own, noise = torch.randn(2, 300_000, generator=torch.Generator().manual_seed(0))
    one = torch.zeros_like(own).index_fill_(0, torch.tensor([299_999]), 5.0)
    for change in (noise * 0.01, one):
        oracle = float(change.double().norm() / own.double().norm())
        keys = [bytes([key]) for key in range(9)]
        found = (
            sketches.sketch_errors(
                sketches.sketch({"residual/w": own + change}, key, flags),
                {"residual/w": own},
                key,
                flags,
            )
            for key in keys
        )
        assert statistics.median(x["residual"].whole for x in found) == pytest.approx(
            oracle, rel=0.3
        )


def test_a_cheat_fails_with_an_empty_carry(tmp_path):
    task, run = Plain(), tiny_run(inner_state="keep")
    task.build_optimizer = lambda model: torch.optim.SGD(model.parameters(), 0.1)
    member = SoloMember(task, run, tmp_path, hook_of("wrong_data"))
    auditor = MemberAudits(task, run, "auditor", tmp_path)
    assert audit(auditor, tmp_path, member.present(member.train())).wrong_step
