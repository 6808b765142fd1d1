"""Carry out the audit role's plans: keep the files, move the openings, and run the replays."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from torchbft.node.context import NodeContext
from torchbft.primitives import wire
from torchbft.primitives.errors import StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.ids import Round
from torchbft.protocols.round.features.audit import interface as io
from torchbft.protocols.round.features.audit.queries import audits, settings_of, standing
from torchbft.protocols.round.features.audit.records import Stage
from torchbft.storage.audit_files import JOB_KIND, AuditFiles, AuditJob, max_opening_bytes

POLL_SECONDS = 1.0
"""How often the progress of a download is reported."""


class AuditService:
    """Connects the audit role to the disk, the data plane and the trainer.

    An opening travels as a transient payload. Every peer that needs it also links it into its audit
    files, from which it is served again after a restart.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node, self._files = node, AuditFiles(node.folder)
        self._plan: io.AuditPlan | None = None
        self._tasks: set[io.AuditTask] = set()
        self._storing: set[bytes] = set()
        self._reported: set[tuple[bytes, int]] = set()
        self._written: dict[int, bytes] = {}
        """This member's latest opening for each audit, which may not be on the ledger yet."""
        self._pruned = -1
        self._poll: asyncio.TimerHandle | None = None

    def on_plan(self, plan: io.AuditPlan) -> None:
        """Start the new work of a plan, and cancel what it no longer lists."""
        self._plan = plan
        self.resume()

    def resume(self) -> None:
        """Keep the agreed state for replays, and act on the plan. Call it before each round."""
        node, plan = self._node, self._plan
        if plan is None or not node.model.ready or node.model.missing_start_root:
            return
        try:
            self._keep_state()
            self._publish_evidence()
            self._prune(plan)
        except (OSError, StorageError) as error:
            node.notice(f"cannot keep the files for audits: {error}", logging.WARNING)
        self._reported &= {(opening.root, opening.length) for opening in plan.openings}
        for opening in plan.openings:
            self._obtain(opening, Round(plan.round))
        for task in self._tasks.difference(plan.tasks):
            node.jobs.cancel(JOB_KIND, task)
        self._tasks = set(plan.tasks)
        for task in plan.tasks:
            self._submit(task)
        if self._poll is None and plan.openings:
            self._poll = asyncio.get_running_loop().call_later(POLL_SECONDS, self._report_progress)

    def _report_progress(self) -> None:
        """Report how far each download is, since the timeouts follow the bytes."""
        node, plan = self._node, self._plan
        assert plan is not None, "a plan started the timer"
        missing = [x for x in plan.openings if (x.root, x.length) not in self._reported]
        later = asyncio.get_running_loop().call_later
        self._poll = later(POLL_SECONDS, self._report_progress) if missing else None
        for opening in missing:
            if received := node.data.received(opening.root, opening.length):
                node.effects.feed(io.OpeningProgress(opening.root, opening.length, received))

    def on_stored(self, root: bytes) -> None:
        """Take note of a completed download, which may be an opening."""
        if self._plan is not None and any(one.root == root for one in self._plan.openings):
            self.resume()

    def _keep_state(self) -> None:
        saved = self._node.model.saved()
        self._files.link("states", saved.state.root(), Path(saved.file.name))

    def _submit(self, task: io.AuditTask) -> None:
        def done(result: bytes | None) -> None:
            found = None if result is None else wire.decode(result, io.AuditResult)
            if found is not None and found.opening_root:
                self._written[task.case] = found.opening_root
            self._node.effects.feed(io.AuditDone(task, found))

        claim = task.claim
        # The store no longer indexes old rounds, but keeps their files for the audit window.
        payload = self._node.payloads.folder / str(claim.round) / claim.payload_root.hex()
        request = wire.encode(AuditJob(task, str(payload.resolve())))
        self._node.jobs.submit(JOB_KIND, task, request, done, list(io.Duty).index(task.duty))

    def _obtain(self, opening: io.WantedOpening, number: Round) -> None:
        node, root, path = self._node, opening.root, self._files.path("openings", opening.root)
        disputed = (x.opening_root for x in audits(node.state).cases if x.stage != Stage.REPLAY)
        has_states = root in disputed and not settings_of(node.state).exact
        steps = node.run.training.inner_steps
        limit = max_opening_bytes(node.model.current().layout, steps, has_states=has_states)

        def store() -> None:
            if not node.payloads.has(root):
                node.payloads.put(map_file(path), number, transient=True)
            self._files.link("openings", root, node.payloads.path(root))

        def stored(_: None) -> None:
            self._storing.discard(root)
            self._report(opening, is_stored=True)

        def failed(error: BaseException) -> None:
            self._storing.discard(root)
            node.notice(f"cannot store an audit's opening: {error}", logging.WARNING)

        is_served = node.payloads.keep(root, number, pushed=True)
        if opening.length > limit:
            self._report(opening, is_stored=False)
        elif is_served and path.exists():
            self._report(opening, is_stored=True)
        elif not (is_served or path.exists()):
            if opening.holders:
                label = (number, opening.holders[0])
                node.data.fetch(root, opening.length, opening.holders, label, transient=True)
        elif root not in self._storing:
            self._storing.add(root)
            node.effects.in_thread(store, stored, failed)

    def _report(self, opening: io.WantedOpening, *, is_stored: bool) -> None:
        if (opening.root, opening.length) not in self._reported:
            self._reported.add((opening.root, opening.length))
            self._node.effects.feed(io.OpeningChecked(opening.root, opening.length, is_stored))

    def _publish_evidence(self) -> None:
        for one in audits(self._node.state).standings:
            if one.conviction and (path := self._files.publish(one.conviction, one.name)):
                self._node.notice(f"wrote the evidence against {one.name} to {path}")

    def _prune(self, plan: io.AuditPlan) -> None:
        """Once per round, delete what no open or undrawn audit can need."""
        node, state = self._node, self._node.state
        if self._pruned == plan.round:
            return
        self._pruned, known = plan.round, audits(state)
        claims = [*known.undrawn, *(case.claim for case in known.cases)]
        signed = state.signed.root if state.signed else settings_of(state).start_root
        starts = {signed, node.model.current().root(), *(claim.start_root for claim in claims)}
        self._files.prune("states", starts)
        self._files.prune("drafts", {claim.digest() for claim in claims})
        self._written = {c.number: self._written.get(c.number, b"") for c in known.cases}
        if not any(task.duty in (io.Duty.OPEN_CARRY, io.Duty.OPEN_ALL) for task in plan.tasks):
            announced = (case.opening_root for case in known.cases)
            self._files.prune("openings", {*announced, *self._written.values()})
        own = (claim for claim in claims if claim.member == node.me)
        roots = {root for claim in own for root in (claim.trace_root, *claim.links)}
        roots.update(standing(state, node.me).links)
        self._files.prune_own(lambda number, root: number >= state.current.number or root in roots)
