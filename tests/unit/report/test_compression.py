"""The compression ratio and the traffic in a report."""

import json

import pytest
from msgspec.structs import replace

from run_directories import NAMES, peer_records, write_peer
from torchbft.cli.main import main
from torchbft.report.compression import compression_stats
from torchbft.report.html import render
from torchbft.report.run_view import RunView, load_run_view


def test_the_ratio_is_dense_bytes_over_one_payload_and_traffic_is_the_total(make_run, capsys):
    assert main(["report", str(make_run(rounds=3)), "--no-verify", "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed["compression_ratio"] == 4 * 38_282 / 153_000
    assert printed["sent_bytes_per_member"] == 3 * (918_000 + 40_000)
    assert printed["received_bytes_per_member"] == 3 * (900_000 + 41_000)


def test_a_run_without_payloads_has_no_ratio(tmp_path):
    assert compression_stats(RunView(tmp_path, {})).compression_ratio is None


@pytest.mark.parametrize(
    ("codec", "f", "is_bounded"),
    [
        ("sparseloco:k=64", 2, True),
        ("topk:64:1", 2, True),
        ("sparseloco:k=64", 0, False),
        ("mask:bits=2", 2, False),
    ],
)
def test_top_k_with_faults_is_called_bounded_influence(tmp_path, codec, f, is_bounded):
    for peer in NAMES:
        started, *records = peer_records(peer, 2)
        write_peer(tmp_path, peer, [replace(started, codec=codec, f=f), *records])
    page = render(load_run_view(tmp_path))
    assert "compression ratio" in page
    assert ("bounded influence" in page) == is_bounded
