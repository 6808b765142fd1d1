"""Carry out the audit role's plans: keep the files, move the openings, and run the replays."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from torchbft.features.audit import interface as io
from torchbft.features.audit.ledger.queries import (
    audits,
    bisection_of,
    openings_of,
    settings_of,
    standing,
)
from torchbft.features.audit.storage import JOB_KIND, AuditFiles, AuditJob, max_opening_bytes
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.node.transient_blobs import TransientBlobs
from torchbft.primitives import wire
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import Round

POLL_SECONDS = 1.0
"""How often the progress of a download is reported."""


class AuditService(FeatureService):
    """Connects the audit role to the disk, the data plane and the trainer."""

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node)
        self._files = AuditFiles(node.folder)
        self._openings = TransientBlobs(node, self._files.directory("openings"), "an opening")
        self._plan: io.AuditPlan | None = None
        self._tasks: set[io.AuditTask] = set()
        self._reported: dict[tuple[bytes, int], bool] = {}
        self._written: dict[int, bytes] = {}
        """This member's latest opening for each audit, which may not be on the ledger yet."""
        self._pruned = -1
        self._poll: asyncio.TimerHandle | None = None

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        return {io.AuditPlan: self.on_plan}

    def on_training(self) -> None:
        """Keep the state that the round starts from."""
        self.resume()

    def on_plan(self, plan: io.AuditPlan) -> None:
        """Start the new work of a plan, and cancel what it no longer lists."""
        self._plan = plan
        self.resume()

    def resume(self) -> None:
        """Keep the agreed state for replays, and act on the plan."""
        node = self._node
        plan = self._plan
        if plan is None or not node.model.ready or node.model.missing_start_root:
            return
        try:
            self._keep_state()
            self._publish_evidence()
            self._prune(plan)
        except (OSError, StorageError) as error:
            node.notice(f"cannot keep the files for audits: {error}", logging.WARNING)
        wanted = {(opening.root, opening.length) for opening in plan.openings}
        self._reported = {key: one for key, one in self._reported.items() if key in wanted}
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
        node = self._node
        plan = self._plan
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
        self._files.link("states", saved.state.root(), saved.path)

    def _submit(self, task: io.AuditTask) -> None:
        def done(result: bytes | None) -> None:
            found = None if result is None else wire.decode(result, io.AuditResult)
            if found is not None and found.opening_root:
                self._written[task.case] = found.opening_root
            self._node.effects.feed(io.AuditDone(task, found))

        claim = task.claim
        # The store no longer indexes old rounds, but keeps their files for the audit window.
        payload = self._node.payloads.folder / str(claim.round) / claim.payload_root.hex()
        fetched = self._openings.path(claim.payload_root)
        payload = fetched if fetched.exists() else payload
        request = wire.encode(AuditJob(task, str(payload.resolve())))
        self._node.jobs.submit(JOB_KIND, task, request, done, list(io.Duty).index(task.duty))

    def _obtain(self, opening: io.WantedOpening, number: Round) -> None:
        node = self._node
        root = opening.root
        disputed = (x for x in audits(node.state).cases if x.is_disputed)
        full = (x.opening_root for x in disputed if not bisection_of(node.state, x.number))
        has_states = root in full and not settings_of(node.state).exact
        layout = node.model.current().layout
        steps = node.run.training.inner_steps
        if opening.length > max_opening_bytes(layout, steps, has_states=has_states):
            self._report(opening, is_stored=False)
        else:
            stored = partial(self._on_stored, opening)
            self._openings.obtain(root, opening.length, opening.holders, number, stored)

    def _on_stored(self, opening: io.WantedOpening) -> None:
        """Timeouts grow with an opening's length, so a member must not overstate a known blob's."""
        with suppress(OSError):  # it has been pruned since
            length = self._openings.path(opening.root).stat().st_size
            self._report(opening, is_stored=length == opening.length)

    def _report(self, opening: io.WantedOpening, *, is_stored: bool) -> None:
        """An opening that is too large as one member's carry can fit another member's dispute."""
        if self._reported.get((opening.root, opening.length)) != is_stored:
            self._reported[opening.root, opening.length] = is_stored
            self._node.effects.feed(io.OpeningChecked(opening.root, opening.length, is_stored))

    def _publish_evidence(self) -> None:
        for one in audits(self._node.state).standings:
            if one.conviction and (path := self._files.publish(one.conviction, one.name)):
                self._node.notice(f"wrote the evidence against {one.name} to {path}")

    def _prune(self, plan: io.AuditPlan) -> None:
        """Once per round, delete what no open or undrawn audit can need."""
        node = self._node
        state = self._node.state
        if self._pruned == plan.round:
            return
        self._pruned = plan.round
        known = audits(state)
        claims = [*known.undrawn, *(case.claim for case in known.cases)]
        signed = state.signed.root if state.signed else settings_of(state).start_root
        starts = {signed, node.model.current().root(), *(claim.start_root for claim in claims)}
        self._files.prune("states", starts)
        self._files.prune("drafts", {claim.digest() for claim in claims})
        self._written = {c.number: self._written.get(c.number, b"") for c in known.cases}
        if not any(task.duty in io.OPENING_DUTIES for task in plan.tasks):
            announced = (root for case in known.cases for root, _ in openings_of(state, case))
            audited = (case.claim.payload_root for case in known.cases)
            self._openings.prune({*announced, *audited, *self._written.values()})
        own = (claim for claim in claims if claim.member == node.me)
        roots = {root for claim in own for root in (claim.trace_root, *claim.links)}
        roots.update(standing(state, node.me).links)
        self._files.prune_own(lambda number, root: number >= state.current.number or root in roots)
