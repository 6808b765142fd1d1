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
from torchbft.bench.audit_trials import SoloMember
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root
from torchbft.protocols.round.features.audit import commitments
from torchbft.protocols.round.features.audit.interface import AuditTask, Duty
from torchbft.pytorch.audit import snapshots
from torchbft.pytorch.audit.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.pytorch.audit.member import MemberAudits
from torchbft.pytorch.audit.opening import OpeningHeader
from torchbft.pytorch.audit.replica import run_to_end
from torchbft.storage.audit_files import AuditFiles


class Fused(Plain):
    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)


class Factored(Plain):
    def build_optimizer(self, model):
        return torch.optim.Adafactor(model.parameters(), lr=0.01)


SETTINGS = {
    "tolerance": (Normed, {"codec": "mask:dense=4"}),
    "exact": (Plain, {"codec": "int8", "audit": {"exact": True}}),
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
    return file.getbuffer()


def empty_tensor(shape):
    """Return a section with one tensor of a shape that torch could not even create."""
    entry = {"dtype": "F32", "shape": shape, "data_offsets": [0, 0]}
    head = json.dumps({"weight/0.bias": entry}).encode()
    return len(head).to_bytes(8, "little") + head


class Forger:
    """The second round of an honest member, and an auditor."""

    def __init__(self, task, settings):
        self._directory = tempfile.TemporaryDirectory()
        self.folder = Path(self._directory.name)
        run = tiny_run(inner_state="keep", inner_steps=2, **settings)
        member = SoloMember(task(), run, self.folder)
        member.train()
        presented = member.present(member.train())
        self.auditor = MemberAudits(task(), run, "auditor", self.folder)
        self.claim, self._files = presented.claim, AuditFiles(self.folder)
        self.honest = self._files.path("openings", presented.full_opening).read_bytes()
        *sections, header = read_sections(memoryview(self.honest))
        self.snapshots = [read_snapshot(section) for section in sections]
        self._header = wire.decode(header, OpeningHeader)

    def judge(self, data, claim, duty, step=0):
        root = payload_root(data)
        (path := self._files.path("openings", root)).write_bytes(data)
        try:
            task = AuditTask(0, duty, claim, root, step)
            return run_to_end(self.auditor.run_task(task, self.folder / "no payload"))
        finally:
            path.unlink()

    def forged(self, edits):
        """Apply (section, tensor, edit) triples, and return a claim that commits to the result."""
        carry, *states = found = [dict(snapshot) for snapshot in self.snapshots]
        for section, tensor, edit in edits:
            if names := sorted(snapshot := found[section % len(found)]):
                name = names[tensor % len(names)]
                snapshot |= EDITS[edit % len(EDITS)](name, snapshot.pop(name))
        link, transcript = self._header.link, self._header.transcript
        if states:
            transcript = replace(transcript, states=tuple(map(snapshots.step_digest, states)))
        links = (commitments.trace_root(link, snapshots.digest(carry)),)
        committed = (
            transcript if self.auditor.replica.work.commits_steps else transcript.shortened()
        )
        claim = replace(self.claim, trace_root=committed.root(), links=links)
        short = bundle([carry, wire.encode(OpeningHeader(link, None))])
        return claim, short, bundle([*found, wire.encode(OpeningHeader(link, transcript))])

    def check(self, claim, short, full):
        """Require that every judge gives a verdict, and that the panel upholds the auditor's."""
        self.judge(short, claim, Duty.REPLAY)
        named = self.judge(full, claim, Duty.LOCATE)
        assert not named.is_failure or self.judge(full, claim, Duty.JUDGE, named.step).is_failure
        return named.is_failure

    def check_made_up(self, edits):
        """Require that no opening gets a made-up payload through its audit."""
        claim, short, full = self.forged(edits)
        assert self.check(replace(claim, payload_root=bytes(32)), short, full)


@functools.cache
def forger(name):
    return Forger(*SETTINGS[name])
