"""The HTML report is self-contained and well-formed, escapes peers' text, and is complete."""

import json
import re
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

import torchbft.report.html as html
from report_page import Page, page_of
from torchbft.primitives.telemetry import Accused, Exclusion, Notice, RoundEnded
from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.verify.findings import MemberResult, Problem, Verdict, VerifiedRound

Make = Callable[..., Path]


def test_page_is_well_formed_and_self_contained(make_run: Make) -> None:
    text = render(load_run_view(make_run(12)))
    page = Page(text)
    assert page.links == []
    assert "http:" not in text
    assert "https:" not in text
    assert "@import" not in text
    assert "url(" not in text
    assert "default-src 'none'" in text
    assert len(page.ids) == len(set(page.ids))


def test_page_states_the_fault_bound_overhead_and_evidence(make_run: Make) -> None:
    page = page_of(make_run(12))
    for figure in ("f = ⌊(7 − 1)/3⌋ = 2", "n − f = 5", "5 of 7 members signed", "(5 needed)"):
        assert figure in page.section("tolerance")
    for figure in ("3.74 ms per inner step", "16.5 % of a round", "46.8 KiB per inner step"):
        assert figure in page.section("overhead")
    assert "f+1 signed observations" in page.section("rejections")


def test_matrix_has_a_reason_for_every_cell(make_run: Make) -> None:
    page = page_of(make_run(5, void=frozenset({4})))
    cells = [tip for tip in page.tips if tip.startswith("peer-")]
    assert len(cells) == 7 * 5
    assert "peer-c, round 2: unrevealed; committed, did not open" in cells
    (poison,) = [tip for tip in cells if tip.startswith("peer-f, round 3")]
    assert (
        "malformed; holds values that are not finite; evidence: f+1 signed observations" in poison
    )
    assert "peer-a, round 4: void round; 4 of 5 contributions" in cells


def test_text_from_peers_is_escaped(make_run: Make) -> None:
    run_dir = make_run(2)
    hostile = "<script>alert(1)</script><img src=\"x\" onerror='steal()'>"
    ended = RoundEnded(
        at=9e9, round=2, void=False, accepted=(hostile,), weights={hostile: 1.0},
        refusals=(Exclusion(hostile, hostile, hostile, hostile),), root=hostile,
    )  # fmt: skip
    accused = Accused(at=1.0, peer=hostile, fault=hostile, round=1, named=True, reason=hostile)
    (run_dir / "demo.json").write_text(
        json.dumps({"liars": [hostile], "attack": hostile, hostile: hostile})
    )
    for path in run_dir.glob("peers/*/trace.jsonl"):
        with path.open("ab") as file:
            for record in (ended, accused, Notice(at=1.0, text=hostile)):
                file.write(msgspec.json.encode(record) + b"\n")
    text = render(load_run_view(run_dir), Verdict({hostile: 1}, (Problem(hostile, hostile),)))
    page = Page(text)
    assert hostile in page.text, "it is shown as text"
    assert page.links == [], "but never as markup"
    assert text.count("<script>") == 1


def test_an_empty_run_still_has_a_report(tmp_path: Path) -> None:
    (tmp_path / "peers" / "peer-a").mkdir(parents=True)
    assert "no round has finished" in page_of(tmp_path).text


def test_verdict_is_shown(make_run: Make) -> None:
    run_dir = make_run(2)
    good = page_of(run_dir, Verdict({"blocks": 6, "certificates": 42}))
    assert "ledgerverified" in good.section("overview")
    assert "quorum of the votes at its height (6 blocks, 42 certificates)" in good.text
    bad = page_of(run_dir, Verdict({"blocks": 6}, (Problem("blocks.log", "byte 7 is damaged"),)))
    assert "NOT verified" in bad.section("overview")
    assert "byte 7 is damaged" in bad.text
    assert "at least 5 of 7 votes (" not in bad.text


def test_a_failed_verification_is_in_the_summary_and_unfolds_nothing(make_run: Make) -> None:
    verdict = Verdict({"blocks": 6}, (Problem("blocks.log", "byte 7 is damaged"),))
    html = render(load_run_view(make_run(2)), verdict)
    assert "byte 7 is damaged" in html.partition("<details")[0]
    assert "<details open" not in html


def test_a_malformed_payload_shows_the_verifiers_diagnosis(make_run: Make) -> None:
    result = MemberResult("peer-f", "malformed", "payload", "f+1 signed observations", "odd bytes")
    verified = VerifiedRound(3, False, "", (), (result,))
    text = page_of(make_run(4), Verdict({"blocks": 1}, (), (verified,))).text
    assert "cannot decode it; odd bytes" in text


def test_demo_json_labels_attackers_but_changes_no_finding(make_run: Make) -> None:
    run_dir, label = make_run(4), " attacker (demo, unsigned)"
    before = page_of(run_dir).section("rejections")
    (run_dir / "demo.json").write_text('{"liars": ["peer-a"], "reference_accuracy": 98.1}')
    page = page_of(run_dir)
    assert label not in before
    assert f"peer-a{label}" in page.section("rejections")
    assert page.section("rejections").replace(label, "") == before
    assert "98.1 %" in page.section("overview")


def test_the_overview_compares_a_demo_with_one_member_alone(make_run: Make) -> None:
    run_dir = make_run(4)
    assert "alone" not in page_of(run_dir).section("overview")
    (run_dir / "demo.json").write_text('{"alone_loss": 1.2345, "alone_accuracy": 71.5}')
    overview = page_of(run_dir).section("overview")
    assert "(unsigned); 1.2345 for one member alone" in overview
    assert "(unsigned); 71.5 % for one member alone" in overview


def test_values_of_any_type_in_demo_json_are_shown_or_skipped(make_run: Make) -> None:
    run_dir = make_run(1)
    values = {"a": 0.123456, "b": True, "c": ["x", 1], "d": "y" * 300, "e": None, "f": {"g": 1}}
    (run_dir / "demo.json").write_text(json.dumps(values | {"reference_accuracy": "high"}))
    rows = page_of(run_dir).table("details")
    assert [rows.get(key) for key in values] == [
        ["0.1235"], ["True"], ["x, 1"], ["y" * 199 + "…"], None, None,
    ]  # fmt: skip


def test_peers_with_equal_curves_share_a_line(make_run: Make) -> None:
    run_dir = make_run(4)
    trace = run_dir / "peers" / "peer-b" / "trace.jsonl"
    trace.write_bytes(re.sub(rb'"loss":2\.\d+', b'"loss":9.5', trace.read_bytes()))
    text = page_of(run_dir).text
    assert "6 members: peer-a … peer-g" in text


def test_different_final_roots_are_reported(make_run: Make) -> None:
    run_dir = make_run(2)
    assert "report a bitwise identical model" in page_of(run_dir).text
    trace = run_dir / "peers" / "peer-b" / "trace.jsonl"
    trace.write_bytes(trace.read_bytes().replace(b"%064x" % 1, b"%064x" % 999))
    assert "2 different model roots were recorded from round 1 on" in page_of(run_dir).text


def test_a_void_round_has_no_root_to_compare(make_run: Make) -> None:
    text = page_of(make_run(3, void=frozenset({2}))).text
    assert "After round 1, all 7 peers that recorded it report a bitwise identical model" in text


def test_a_long_run_shows_only_the_last_rounds(
    make_run: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(html, "MAX_MATRIX_ROUNDS", 10)
    text = page_of(make_run(15)).text
    assert "The first 5 rounds are not shown." in text


def test_void_rounds_are_excluded_from_the_overhead(make_run: Make) -> None:
    assert "Consensus adds" not in page_of(make_run(3, void=frozenset({0, 1, 2}))).text
    assert "Consensus adds" in page_of(make_run(3)).text


def test_the_fault_bound_is_shown_without_a_run_file(make_run: Make) -> None:
    run_dir = make_run(2)
    (run_dir / "run.toml").unlink()
    text = page_of(run_dir).section("tolerance")
    assert "n − f = 5" in text
    assert "membership cannot be checked" in text


def test_too_few_signatures_are_reported(make_run: Make) -> None:
    run_dir = make_run(2)
    text = (run_dir / "run.toml").read_text()
    (run_dir / "run.toml").write_text(text.replace("inner_steps = 20", "inner_steps = 21"))
    assert "0 of 7 members signed this run file (5 needed: too few)" in page_of(run_dir).text
