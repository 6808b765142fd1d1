"""An xdist scheduler that keeps each file's tests in one worker, so that they share fixtures."""

from xdist.scheduler import LoadGroupScheduling


class FileScheduling(LoadGroupScheduling):
    """Like ``--dist loadgroup``, except that a test without a group is grouped with its file."""

    def _split_scope(self, nodeid):
        scope = super()._split_scope(nodeid)
        return nodeid.partition("::")[0] if scope == nodeid else scope
