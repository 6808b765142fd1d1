"""The dashboard's first chart, in Chromium."""

import pytest

from dashboard_page import dashboard_page, needs_chromium
from run_directories import NAMES, make_spec, write_peer
from torchbft.primitives.runspec import dump_run
from torchbft.primitives.site_metrics import SiteReport
from torchbft.primitives.telemetry import RoundEnded
from torchbft.storage.metrics_file import append_record

pytestmark = [pytest.mark.integration, pytest.mark.slow, needs_chromium]


def test_it_shows_a_metric_by_its_name_as_text(tmp_path):
    name = "<img src=x>"
    (tmp_path / "run.toml").write_text(dump_run(make_spec()))
    rounds = [RoundEnded(at=60.0 * n, round=n, void=False, accepted=NAMES) for n in range(10)]
    folder = write_peer(tmp_path, "peer-a", rounds).parent
    for number in range(10):
        append_record(folder, SiteReport(number, "peer-a", {name: 40.0 + number}))
    with dashboard_page(tmp_path) as page:
        page.wait_for_selector("#loss .u-label:has-text('img src')")
        assert name in page.inner_text("#loss-title")
        assert page.locator("img").count() == 0
