"""Openings that a cheater builds from an honest round, and then commits to. Fuzzers choose how."""

import functools
import io
import json
import math
import tempfile
from pathlib import Path

import torch
from msgspec.structs import replace

from audit_tasks import Normed, Plain, tiny_run
from torchbft.features.audit.bench import Presented, SoloMember
from torchbft.features.audit.interface import Duty
from torchbft.features.audit.ledger import commitments
from torchbft.features.audit.ledger.bisection import exhaustive_step
from torchbft.features.audit.ledger.records import Opened
from torchbft.features.audit.storage import AuditFiles
from torchbft.features.audit.trainer import carry as carries
from torchbft.features.audit.trainer import sketches, snapshots
from torchbft.features.audit.trainer.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.features.audit.trainer.opening import NotedHeader, OpeningHeader
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root
from torchbft.primitives.formats import LATEST_VERSION


class Fused(Plain):
    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)


class Factored(Plain):
    def build_optimizer(self, model):
        return torch.optim.Adafactor(model.parameters(), lr=0.01)


SETTINGS = {
    "tolerance": (Normed, {"codec": "mask:dense=4"}),
    "exact": (Plain, {"codec": "int8", "audit": {"exact": True}}),
    "version 2": (Normed, {"codec": "mask:dense=4"}, 2),
    "fused": (Fused, {}),
    "factored": (Factored, {}),
}
DTYPES = (torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.uint8, torch.bool)
SHAPES = ((), (0,), (1,), (5,), (3, 3), (8, 1), (1, 6), (6, 8), (48, 1), (0, 2**39), (1,) * 16)
VALUES = (math.inf, -math.inf, -1.0, 0.0, 3e38, 2.0**62, 1e-45)
KEYS = ("step#int", "step#float", "step#bool", "memory", "exp_avg#int", "", "exp_avg_sq")
EDITS = (
    *(lambda n, t, x=x: {n: t.to(x)} for x in DTYPES),
    *(lambda n, t, x=x: {n: torch.ones(x, dtype=t.dtype)} for x in SHAPES),
    *(lambda n, t, x=x: {n: torch.full(t.shape, x).to(t.dtype)} for x in VALUES),
    *(lambda n, t, x=x: {f"optimizer/{x}/{n.split('/')[-1]}": t} for x in KEYS),
    lambda n, t: {},
    lambda n, t: {n.replace("optimizer/", "offset/"): t},
    lambda n, t: {n + "/out of memory": t},
)


def bundle(sections):
    """Return a file of these snapshots and encoded sections."""
    file = io.BytesIO()
    writer = BundleWriter(file)
    for section in sections:
        writer.add_snapshot(section) if isinstance(section, dict) else writer.add([section])
    writer.close()
    return memoryview(bytearray(file.getvalue()))


def empty_tensor(shape):
    """Return a section with one tensor of a shape that torch could not even create."""
    entry = {"dtype": "F32", "shape": shape, "data_offsets": [0, 0]}
    head = json.dumps({"weight/0.bias": entry}).encode()
    return len(head).to_bytes(8, "little") + head


class Forger:
    """The second round of an honest member, and an auditor.

    An opening is a list of files: the carry's, and then each state's or the full one.
    """

    def __init__(self, task, settings, version=LATEST_VERSION):
        self._directory = tempfile.TemporaryDirectory()
        self.folder = Path(self._directory.name)
        run = replace(tiny_run(inner_state="keep", inner_steps=2, **settings), version=version)
        self._flags = run.format
        member = SoloMember(task(), run, self.folder)
        earlier = member.train()
        presented = member.present(member.train())
        self.auditor = MemberAudits(task(), run, "auditor", self.folder)
        self.claim, self._files = presented.claim, AuditFiles(self.folder)
        self._is_bisected = bool(presented.states)
        roots = [x.root for x in presented.states] or [presented.full_opening]
        paths = (self._files.path("openings", x) for x in (presented.carry_opening, *roots))
        self.honest = [path.read_bytes() for path in paths]
        files = self.honest if self._is_bisected else self.honest[1:]
        sections = (x for data in files for x in read_sections(memoryview(data))[:-1])
        self.snapshots = [*map(read_snapshot, sections)]
        self._own = member.work.own.load(self.claim.trace_root)
        self._link = member.work.own.load(earlier.trace_root).record.transcript.steps_root()

    def forged(self, edits):
        """Apply (section, tensor, edit) triples, and return a claim that commits to the result."""
        carry, *states = found = [dict(snapshot) for snapshot in self.snapshots]
        for section, tensor, edit in edits:
            if names := sorted(snapshot := found[section % len(found)]):
                name = names[tensor % len(names)]
                snapshot |= EDITS[edit % len(EDITS)](name, snapshot.pop(name))
        link, transcript, digest = self._link, self._own.record.transcript, snapshots.digest(carry)
        if states:
            transcript = replace(transcript, states=tuple(map(snapshots.step_digest, states)))
        sketch = sketches.sketch(carry, digest, self._flags) if self._is_bisected else b""
        links = (commitments.trace_root(link, carries.carry_root(digest, sketch)),)
        if self._is_bisected:
            transcript = transcript.shortened()
            notes = replace(
                self._own.notes, carried_sketch=sketch, steps_root=transcript.steps_root()
            )
            files = [[carry, wire.encode(NotedHeader(link, None, notes))]]
            files += [[state, wire.encode(transcript)] for state in states]
        else:
            files = [[carry, wire.encode(OpeningHeader(link, None))]]
            files.append([*found, wire.encode(OpeningHeader(link, transcript))])
        return replace(self.claim, trace_root=transcript.root(), links=links), [*map(bundle, files)]

    def fails_replay(self, claim, files):
        self._files.path("openings", root := payload_root(files[0])).write_bytes(files[0])
        task = Presented(claim, root, b"").task(Duty.REPLAY)
        return run_to_end(self.auditor.run_task(task, self.folder / "none")).is_failure

    def check(self, claim, files):
        """Require that every judge gives a verdict, and that the panel upholds the auditor's."""
        short, *roots = (payload_root(data) for data in files)
        self._files.prune("openings", ())  # an earlier one may still be mapped
        for data in files:
            self._files.path("openings", payload_root(data)).write_bytes(data)
        states = tuple(Opened(step, root, 0) for step, root in enumerate(roots, 1))
        presented = Presented(claim, short, roots[0], states if self._is_bisected else ())
        payload = self.folder / claim.payload_root.hex()

        def judge(*task):
            return run_to_end(self.auditor.run_task(presented.task(*task), payload))

        judge(Duty.REPLAY)
        named = judge(Duty.LOCATE, 2)
        if self._is_bisected and (not named.is_failure or named.step in (2, 4)):
            named = judge(Duty.LOCATE, 1)
        is_named = named.is_failure and named.step != exhaustive_step(claim.steps)
        assert not is_named or judge(Duty.JUDGE, named.step).is_failure
        return is_named

    def check_made_up(self, edits):
        """Require that no opening gets a made-up payload through its audit."""
        claim, files = self.forged(edits)
        assert self.check(replace(claim, payload_root=bytes(32)), files)


@functools.cache
def forger(name):
    return Forger(*SETTINGS[name])
