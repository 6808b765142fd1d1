"""The node's replies and side jobs, as every process of a member gets them."""

from __future__ import annotations

from torchbft.pytorch.links.base import NodeLink, RoundOutcome, RoundStart, RunOver, Signals
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.state import AgreedState


class NodeClient:
    """The node, as a member of one process sees it. ``RankClient`` extends it to several.

    Args:
        link: The link to the node. None on a rank that does not talk to the node itself.

    Attributes:
        link: Takes the messages that need no reply. On the other ranks, it drops them.
        ranks: The member's processes.
        jobs: Runs the node's side jobs. It stays idle unless ``sends_jobs``.
        sends_jobs: The node may send side jobs.
        compares_setup: As ``NodeLink.compares_setup``, but equal on all ranks.
    """

    def __init__(self, link: NodeLink | None) -> None:
        self.link = link or NodeLink()
        self.ranks = Ranks()
        self.sends_jobs = self.link.jobs is not None
        self.jobs = self.link.jobs or JobRunner(lambda kind, result, failure: None)
        self.compares_setup = self.link.compares_setup

    def start(self, initial: AgreedState) -> AgreedState:
        """See ``NodeLink.start``."""
        return self.link.start(initial)

    def next_round(self) -> RoundStart | RunOver:
        """See ``NodeLink.next_round``."""
        return self.link.next_round()

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        """See ``NodeLink.outcome``."""
        return self.link.outcome(round)

    def signals(self) -> Signals:
        """See ``NodeLink.signals``."""
        return self.link.signals()

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        """See ``NodeLink.poll``."""
        return self.link.poll(timeout)

    def share_state(self, state: AgreedState | None) -> AgreedState:
        """Return each rank's form of any state that rank 0 passes. The other ranks pass None."""
        assert state is not None, "this process is rank 0"
        return state
