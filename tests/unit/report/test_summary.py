"""The statistics in the HTML report match the traces."""

import json
import re
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from report_page import Page, page_of
from torchbft.primitives.telemetry import Exclusion, RoundEnded
from torchbft.primitives.wording import format_percent
from torchbft.report.html import render
from torchbft.report.run_view import OVERHEAD_PHASES, PHASES, RoundCost, load_run_view
from torchbft.report.summary import demo_attackers, rule_stages
from torchbft.tensors.aggregation import describe
from torchbft.verify.findings import LedgerFault, Verdict

Make = Callable[..., Path]
NAMES = tuple(f"peer-{letter}" for letter in "abcdefg")


def edit_rounds(run_dir: Path, change: Callable[[RoundEnded], RoundEnded]) -> None:
    """Rewrite the round records of all traces."""
    decoder = msgspec.json.Decoder(RoundEnded)
    for path in run_dir.glob("peers/*/trace.jsonl"):
        lines = path.read_bytes().splitlines()
        for index, line in enumerate(lines):
            if b'"type":"round"' in line:
                lines[index] = msgspec.json.encode(change(decoder.decode(line)))
        path.write_bytes(b"\n".join(lines) + b"\n")


def test_the_overhead_table_shows_medians_over_peers(make_run: Make) -> None:
    rows = page_of(make_run(5)).table("overhead")
    assert rows["consensus time per inner step"] == ["3.74 ms"] * 3
    assert rows["consensus time per round"][0] == "74.8 ms"
    assert rows["training time per round"][0] == "345 ms"
    assert rows["waiting for the slowest member"][0] == "34.5 ms"
    assert rows["control bytes sent per inner step"][0] == "1.95 KiB"
    assert rows["update bytes sent per inner step"][0] == "44.8 KiB"
    assert rows["size of one update"][0] == "149 KiB"
    assert rows["blocks per round"] == ["3", "3", "3"]


def test_the_overhead_table_shows_median_percentile_and_maximum(make_run: Make) -> None:
    run_dir = make_run(20)
    edit_rounds(
        run_dir,
        lambda r: msgspec.structs.replace(r, consensus_seconds=2.0 if r.round == 9 else 0.1),
    )
    assert page_of(run_dir).table("overhead")["consensus time per round"] == [
        "100 ms",
        "2 s",
        "2 s",
    ]


def test_phase_shares_add_up_to_100_percent(make_run: Make) -> None:
    rows = page_of(make_run(5)).table("overhead")
    phases = {name: rows[name] for name in ("commit", "reveal", "decide", "aggregate")}
    shares = [float(cells[-1].split()[0]) for cells in phases.values()]
    assert sum(shares) == pytest.approx(100.0, abs=0.2)
    assert "train" not in rows
    assert "wait" not in rows
    assert phases["commit"][1] == "23 ms"
    assert phases["commit"][2] == "1.15 ms", "divided by H = 20"


def test_the_consensus_share_includes_training_and_waiting_time() -> None:
    costs = RoundCost(0, False, 0.6, 0.2, 0.2, 10, 3, 100, 300, 50, {})
    assert costs.share == pytest.approx(0.2)
    assert costs.seconds_per_step == pytest.approx(0.02)
    assert costs.bytes_per_step == 40
    idle = RoundCost(0, False, 0.0, 0.0, 0.0, 10, 3, 0, 0, 0, {})
    assert idle.share == 0.0


def test_control_share_of_bytes(make_run: Make) -> None:
    text = page_of(make_run(3)).section("overhead")
    assert f"{format_percent(40_000 / 958_000)} of the bytes" in text


def test_each_rejection_shows_its_kind_of_evidence(make_run: Make) -> None:
    run_dir = make_run(6)
    evidence = {0: "transferable", 1: "f+1 signed observations", 2: "rule", 3: ""}
    outcomes = {0: "equivocated", 1: "malformed", 2: "rejected-by-rule", 3: "absent"}

    def change(r: RoundEnded) -> RoundEnded:
        kind = r.round % 4
        exclusion = Exclusion("peer-g", outcomes[kind], f"code-{kind}", evidence[kind])
        accepted = tuple(name for name in r.accepted if name != "peer-g")
        return msgspec.structs.replace(r, accepted=accepted, refusals=(exclusion,))

    edit_rounds(run_dir, change)
    rows = [row for row in page_of(run_dir).rows("rejections") if row[0] == "peer-g"]
    by_outcome = {row[1]: row for row in rows if len(row) == 5}
    assert by_outcome["equivocated"][4].startswith("transferable: Two conflicting")
    assert by_outcome["malformed"][4].startswith("f+1 signed observations: More than f")
    assert by_outcome["rejected by rule"][4].startswith("rule: No fault is proven")
    assert by_outcome["absent"][4].startswith("none: No fault is proven")
    assert "No fault" not in by_outcome["equivocated"][4] + by_outcome["malformed"][4]
    assert by_outcome["equivocated"][2] == "2 (0, 4)"
    assert "code-1" in by_outcome["malformed"][3]


def test_an_unknown_kind_of_evidence_is_shown_verbatim(make_run: Make) -> None:
    run_dir = make_run(2)
    unknown = (Exclusion("peer-c", "unopened", "x", "from <the> future"),)
    edit_rounds(run_dir, lambda r: msgspec.structs.replace(r, refusals=unknown))
    assert "from <the> future" in page_of(run_dir).section("rejections")


def test_weights_of_accepted_contributions(make_run: Make) -> None:
    rows = page_of(make_run(4)).rows("rejections")
    weights = {row[0]: row[1:] for row in rows if len(row) == 4}
    assert weights["peer-f"][0] == "0.12"
    assert weights["peer-f"][2] == "3 of 3"
    assert weights["peer-a"][2] == "0 of 4"
    assert "peer-c" not in weights, "never accepted"


def test_down_weighted_peers_are_listed(make_run: Make) -> None:
    run_dir = make_run(8)
    assert "Down-weighted peers: peer-f in 6 of 6 rounds." in page_of(run_dir).text
    edit_rounds(run_dir, lambda r: msgspec.structs.replace(r, weights=dict.fromkeys(NAMES, 1 / 7)))
    assert "Down-weighted peers: none." in page_of(run_dir).text


def test_each_stage_of_the_rule_is_described(make_run: Make) -> None:
    stages = rule_stages("norm_scaling+min_covariance")
    assert stages == [
        (name, describe(name).text.splitlines()[0]) for name in ("norm_scaling", "min_covariance")
    ]
    text = page_of(make_run(1)).section("rejections")
    assert all(f"{name}: {description}" in text for name, description in stages)
    assert rule_stages("no_such_rule") == []


def test_every_overhead_phase_is_described(make_run: Make) -> None:
    view = load_run_view(make_run(1))
    for peer in view.peers.values():
        peer.phases[0] = dict.fromkeys(PHASES, 0.01)
    rows = Page(render(view)).table("overhead")
    assert [name for name in PHASES if name in rows and rows[name][0]] == list(OVERHEAD_PHASES)


def test_a_clean_run_shows_no_rejections_or_accusations(make_run: Make) -> None:
    run_dir = make_run(2)
    edit_rounds(run_dir, lambda r: msgspec.structs.replace(r, refusals=(), weights={}))
    for path in run_dir.glob("peers/*/trace.jsonl"):
        kept = [line for line in path.read_bytes().splitlines() if b'"accused"' not in line]
        path.write_bytes(b"\n".join(kept) + b"\n")
    text = page_of(run_dir).section("rejections")
    assert "Every update that was sent arrived in time" in text
    assert "No peer was accused" in text
    assert "Down-weighted peers" not in text, "no weights were recorded"


def test_a_void_round_rejects_only_faulty_updates(make_run: Make) -> None:
    text = page_of(make_run(2, void=frozenset({0, 1}))).section("rejections")
    assert "Updates that were not accepted: 2." in text
    assert "peer-a" not in text.partition("Unverified reports")[0]


def test_proven_suspected_and_absent_peers_are_distinguished(make_run: Make) -> None:
    faults = (
        LedgerFault("peer-f", "malformed-payload", 3, True, "payload"),
        LedgerFault("peer-c", "unopened", 0, False, "no-opening"),
        LedgerFault("peer-g", "absent", 0, False, "no-commitment"),
    )
    page = page_of(make_run(4), Verdict({"blocks": 12}, faults=faults))
    assert {row[0]: row[1:3] for row in page.rows("rejections")[1:]} == {
        "peer-f": ["proven faulty", "malformed-payload"],
        "peer-c": ["suspected", "unopened"],
        "peer-g": ["absent", "absent"],
    }


@pytest.mark.parametrize("demo", [{}, {"liars": "peer-a"}, {"liars": None}, {"liars": {"a": 1}}])
def test_a_malformed_attacker_list_in_demo_json_is_ignored(make_run: Make, demo: object) -> None:
    run_dir = make_run(1)
    (run_dir / "demo.json").write_text(json.dumps(demo))
    assert demo_attackers(load_run_view(run_dir)) == ()


def test_margin_counts_the_fewest_contributions(make_run: Make) -> None:
    text = page_of(make_run(8, void=frozenset({2}))).section("tolerance")
    assert "7 rounds counted and 1 were void" in text
    assert "5 updates (margin +0 over 5), and the median was 6 of 7" in text


def test_the_member_table_shows_votes_and_signatures(make_run: Make) -> None:
    rows = page_of(make_run(1)).table("tolerance")
    assert rows["peer-a"][1:] == ["1", "yes", "signed"]
    assert rows["peer-g"][1:] == ["1", "yes", "not signed"]
    assert re.fullmatch(r"[0-9a-f]{16}…", rows["peer-a"][0])
