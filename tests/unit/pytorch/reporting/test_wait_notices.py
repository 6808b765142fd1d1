"""A script that waits says for what."""

import json

import pytest

from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.solo import local_run


@pytest.mark.parametrize(
    ("phase", "expected"),
    [
        ("commit", "waiting for other members (peer-02)"),
        ("screen", "updates to be screened by peer-00, peer-02"),
        ("replay", "since its last checkpoint and is at round 3"),
    ],
)
def test_the_notice_follows_the_nodes_phase(tmp_path, caplog, phase, expected):
    status = {"phase": phase, "round": 3, "waiting_for": ["peer-00", "peer-02"]}
    (tmp_path / "status.json").write_text(json.dumps(status))
    Notices(local_run(4), "peer-00", tmp_path, 1.0, quiet=False)._report_wait(tmp_path)
    assert expected in caplog.text
