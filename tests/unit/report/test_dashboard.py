"""The dashboard's data and routes, and its page in Chromium."""

import html
import http.client
import json
import re
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from dashboard_page import dashboard_page, needs_chromium
from run_directories import NAMES, NAN, POISONER, WITHHOLDER, make_spec, round_records, write_peer
from torchbft.inference.asgi import BackgroundServer
from torchbft.primitives.runspec import Audit, Data, Gossip, Training, dump_run
from torchbft.primitives.site_metrics import SiteReport
from torchbft.primitives.telemetry import (
    VOTED_OUT,
    Evaluated,
    Exclusion,
    Gossiped,
    MemberRoles,
    RosterChanged,
    RoundEnded,
    RunEnded,
)
from torchbft.report import run_view
from torchbft.report.dashboard import monitor as monitors
from torchbft.report.dashboard.app import create_app
from torchbft.report.dashboard.history import STYLES
from torchbft.report.dashboard.monitor import RunMonitor
from torchbft.report.formatting import cell_style, describe_cell
from torchbft.report.run_view import RunFollower, load_run_view
from torchbft.storage.metrics_file import append_record

Make = Callable[..., Path]
MARKUP = '<img src=x onerror="document.title=1"><b id=injected>'
ALL = 0, 2**40
FIRST_RED_PIXEL = """canvas => {
  const row = canvas.getContext("2d").getImageData(0, 1, canvas.width, 1).data;
  return row.findIndex((red, at) => at % 4 === 0 && red > row[at + 1] + 100) / 4;
}"""
UNTIL_IT_FITS = """async part => {
  for (let frame = 0; part.scrollWidth > part.clientWidth; frame++) {
    if (frame > 3000) throw new Error(`${part.scrollWidth} px do not fit in ${part.clientWidth}`);
    await new Promise(requestAnimationFrame);
  }
}"""


def loaded(run_dir: Path) -> RunMonitor:
    monitor = RunMonitor(run_dir)
    while monitor.refresh():
        pass
    return monitor


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read about three rounds at a time, and keep five."""
    monkeypatch.setattr(monitors._BoundedFollower, "read_bytes", 4000)
    monkeypatch.setattr(monitors, "MAX_WINDOW", 5)


@pytest.mark.usefixtures("small_steps")
def test_the_history_agrees_with_the_report_on_rounds_that_left_the_view(make_run: Make) -> None:
    run_dir = make_run(20, void=frozenset({2, 7}))
    monitor, view = loaded(run_dir), load_run_view(run_dir)
    expected, matrix = view.matrix(), monitor.history.matrix(*ALL, 100)
    assert [row["name"] for row in matrix["rows"]] == list(NAMES)
    for row in matrix["rows"]:
        cells = expected[row["name"]]
        assert [STYLES[i] for i in row["styles"]] == [cell_style(cells[n]) for n in range(20)]
        for n, cell in cells.items():
            assert monitor.history.details(row["name"], n, n) == [describe_cell(cell)]
    series = monitor.history.series(*ALL)
    assert series["consensus"] == [cost.consensus for cost in view.costs()]
    assert series["loss"] == [each.loss for each in view.peers["peer-a"].evaluations.values()]
    assert f"{view.rounds_used()} of 20" in monitor.snapshot.panels
    assert "2 void" in monitor.snapshot.panels
    assert len(monitor._follower.view.rounds()) == 5


def test_a_column_of_several_rounds_shows_the_worst_outcome_and_its_share(make_run: Make) -> None:
    history = loaded(make_run(20)).history
    matrix = history.matrix(0, 19, 4)
    rows = {row["name"]: row for row in matrix["rows"]}
    assert matrix["columns"] == [(0, 4), (5, 9), (10, 14), (15, 19)]
    assert {STYLES[index].label for index in rows[POISONER]["styles"]} == {"malformed"}
    assert list(rows[POISONER]["shares"]) == [51, 51, 51, 102], "rounds 3, 7, 11, 15 and 19"
    assert rows[WITHHOLDER]["note"] == "20 × unrevealed: committed, did not open"
    assert rows["peer-a"]["note"] == ""
    low, malformed = history.details(POISONER, 4, 7)
    assert (low, NAN in malformed) == ("3 × down-weighted", True)
    assert history.matrix(50, 60, 4)["rows"] == history.series(50, 60)["loss"] == []


def test_only_appended_bytes_are_read(make_run: Make) -> None:
    run_dir = make_run(3)
    monitor = loaded(run_dir)
    version = monitor.snapshot.version
    for name in NAMES:
        path = run_dir / "peers" / name / "trace.jsonl"
        path.write_bytes(path.read_bytes().replace(b'"round":0', b'"round":9'))
    monitor.refresh()
    assert monitor.snapshot.version == version
    path = write_peer(run_dir, "peer-a", round_records("peer-a", 3)[:-1])
    whole = path.read_bytes()
    path.write_bytes(whole[:-20])
    monitor.refresh()
    assert monitor.history.numbers == [0, 1, 2], "a partial line waits for its end"
    path.write_bytes(whole)
    monitor.refresh()
    assert monitor.history.numbers == [0, 1, 2, 3]


def test_a_trace_that_grows_while_it_is_read_is_not_read_again(
    make_run: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_dir, read = make_run(1), RunFollower.new_records

    def grow_and_read(follower: RunFollower, name: str, path: Path) -> Any:
        write_peer(run_dir, name, [Evaluated(at=1.0, round=0, loss=1.0)])
        return read(follower, name, path)

    monkeypatch.setattr(RunFollower, "new_records", grow_and_read)
    history = (monitor := loaded(run_dir)).history
    monitor.refresh()
    assert monitor.history is history


def test_a_new_run_in_the_same_directory_replaces_the_old_one(make_run: Make) -> None:
    monitor = loaded(run_dir := make_run(5))
    shutil.rmtree(run_dir / "peers")
    make_run(2)
    monitor.refresh()
    assert monitor.history.numbers == [0, 1]


@pytest.mark.usefixtures("small_steps")
def test_a_forged_trace_is_outvoted_and_its_junk_is_skipped(make_run: Make) -> None:
    run_dir = make_run(12)
    honest = loaded(run_dir).history.matrix(0, 11, 100)
    path = run_dir / "peers" / "peer-a" / "trace.jsonl"
    path.write_bytes(b"x" * 9000 + b'\n{"type":"notice","at":1,"text":"\xff"}\n')
    forged = [RoundEnded(at=1.0, round=n, void=True) for n in (*range(12), -1, 2**62, 10**9)]
    write_peer(run_dir, "peer-a", forged)
    monitor = loaded(run_dir)
    assert monitor.history.matrix(0, 11, 100) == honest
    assert monitor.history.numbers == [*range(12), 10**9], "the lines after the junk were read"


@pytest.fixture
def one_status_suffices(monkeypatch):
    """Show a made-up status file, for which no ledger vouches."""
    confirmed = run_view.confirmed
    monkeypatch.setattr(run_view, "confirmed", lambda view, part, at_least=1: confirmed(view, part))


def add_features(run_dir: Path, name: str = "peer-b", peer: str = "peer-a") -> None:
    """Give the run audits, accounts and a wait, all about a member with this name."""
    counts = dict.fromkeys(("updates", "passed", "failed", "open", "flagged", "detection"), 0)
    audits = {
        **dict.fromkeys(("rate", "chance", "chance_with_colluders"), 0.1),
        **dict.fromkeys(("audits", "trained_steps", "replayed_steps", "opened_bytes"), 7),
        "exact": False,
        "members": [{"name": name, "status": "suspended", **counts}],
    }
    units = dict.fromkeys(("stake", "earned", "slashed", "escrow", "unbonding", "balance"), 1234)
    accounts = {"accounts": {name: {"credit": 1, "reputation": 1, "status": "active", **units}}}
    status = {"phase": "open", "waiting_for": [name], "audits": audits, "accounts": accounts}
    write_peer(run_dir, peer, []).with_name("status.json").write_text(json.dumps(status))


@pytest.mark.usefixtures("one_status_suffices")
def test_features_have_panels_only_in_runs_that_use_them(make_run: Make) -> None:
    def panels() -> set[str]:
        text = loaded(run_dir).snapshot.panels
        return {n for n in ("gossip", "audits", "accounts", "tolerance") if f'id="{n}"' in text}

    run_dir = make_run(2)
    assert panels() == {"tolerance"}
    spec = make_spec(rounds=9)
    members = tuple(replace(m, port=7000 + i) for i, m in enumerate(spec.members))
    gossip = replace(spec, version=2, members=members, gossip=Gossip(topology="ring"))
    (run_dir / "run.toml").write_text(dump_run(gossip))
    mixed = Gossiped(at=1.0, round=0, received={"peer-b": 2048}, factors={"peer-b": 0.2})
    write_peer(run_dir, "peer-a", [mixed])
    assert loaded(run_dir).history.details("peer-b", 0, 0) == [
        "down-weighted; relative weight 0.20"
    ]
    assert panels() == {"gossip"}
    assert "peer-a – peer-b: weight 0.333, 2 KiB" in loaded(run_dir).snapshot.panels
    (run_dir / "run.toml").unlink()
    add_features(run_dir)
    assert panels() == {"tolerance", "audits", "accounts"}


@pytest.mark.usefixtures("one_status_suffices")
def test_text_from_peers_is_escaped_in_every_panel(tmp_path: Path) -> None:
    add_features(tmp_path, MARKUP)
    refusals = (Exclusion(MARKUP, MARKUP, MARKUP, MARKUP),)
    write_peer(tmp_path, "peer-a", [RoundEnded(at=1.0, round=0, void=False, refusals=refusals)])
    monitor = loaded(tmp_path)
    running = monitor.snapshot.panels
    write_peer(tmp_path, "peer-a", [RunEnded(at=2.0, status=MARKUP, reason=MARKUP, root=MARKUP)])
    monitor.refresh()
    for panels in (running, monitor.snapshot.panels):
        assert "<img" not in panels
        assert html.unescape(panels).count(MARKUP) >= 4


def write_network(run_dir: Path, rounds: range = range(10), **fields: Any) -> None:
    """The trace of peer-a, with rounds of 60 s. peer-b takes 2 of 20 steps, and the others all."""
    training = Training(rounds=100, inner_steps=20, accumulate=2, batch_size=5, adaptive_steps=True)
    spec = replace(make_spec(), version=3, training=training, data=Data(samples=999))
    (run_dir / "run.toml").write_text(dump_run(replace(spec, audit=Audit(rate=0.1))))
    fields = {
        "void": False,
        "accepted": NAMES,
        "steps": dict.fromkeys(NAMES, 20) | {"peer-b": 2},
        "weights": dict.fromkeys(NAMES, 0.19) | {"peer-b": 0.015, "peer-c": 0.015},
        "consensus_seconds": 1.0,
    } | fields
    records = [RoundEnded(**{"at": 60.0 * n, "round": n} | fields) for n in rounds]
    write_peer(run_dir, "peer-a", [*records])


def tiles(run_dir: Path) -> dict[str, str]:
    return dict(re.findall(r"<span>(.*?)</span><b>(.*?)</b>", loaded(run_dir).snapshot.panels))


def member_row(run_dir: Path, name: str) -> dict[str, str]:
    """Return the text of each column, with the tone of a standing in brackets."""
    panel = loaded(run_dir).snapshot.panels.split('id="members"')[1]
    row = panel.split(f'"row">{name}</th>')[1].split("</tr>")[0]
    row = re.sub(r'<span class="pill s-(\w+)">', r"[\1] ", row)
    cells = re.findall(r'data-column="(\w+)">(.*?)</td>', row)
    return {column: re.sub("<.*?>", "", text) for column, text in cells}


def test_a_stalled_run_still_shows_its_votes(tmp_path: Path, keep_running) -> None:
    keep_running(tmp_path, "peer-a")  # alone, it has no quorum
    write_network(tmp_path)
    vote = {"change": "remove peer-c", "votes": 1, "needed": 5, "missing": ["peer-b"]}
    (tmp_path / "peers/peer-a/status.json").write_text(json.dumps({"votes": [vote]}))
    panels = loaded(tmp_path).snapshot.panels
    assert "The run is stalled" in panels
    assert "Vote to remove peer-c: 1 of 5 needed votes" in panels


@pytest.mark.usefixtures("small_steps")
def test_samples_and_the_time_left_follow_from_accepted_steps(tmp_path: Path, keep_running) -> None:
    keep_running(tmp_path, *NAMES)
    write_network(tmp_path)
    expected = {"samples": "12,200", "samples per second": "20.3", "time left": "90 min"}
    assert expected.items() <= tiles(tmp_path).items(), "122 steps of 10 samples in 60 s"
    write_network(tmp_path, range(10, 11), void=True, accepted=())
    expected = {"samples": "12,200", "samples per second": "15.2", "time left": "2.0 h"}
    assert expected.items() <= tiles(tmp_path).items(), "a void round takes time and adds nothing"
    write_network(tmp_path, range(11, 12), steps={})
    assert tiles(tmp_path)["samples"] == "≤ 13,600", "an earlier release recorded no steps"


@pytest.mark.parametrize("trains", [True, False])
def test_rounds_that_were_caught_up_on_do_not_count_as_speed(
    tmp_path: Path, trains: bool, keep_running
) -> None:
    keep_running(tmp_path, *NAMES)
    accepted = NAMES if trains else NAMES[1:]
    common = {"members": NAMES, "accepted": accepted, "consensus_seconds": None}
    write_network(tmp_path, range(3, 6), weights={}, **common)
    assert "samples per second" not in tiles(tmp_path)
    assert "in the 3 rounds seen here" in loaded(tmp_path).snapshot.panels
    write_network(tmp_path, range(6, 9), **common | {"consensus_seconds": 1.0 if trains else None})
    assert tiles(tmp_path)["samples per second"] == ("20.3" if trains else "17")


def test_a_slow_member_is_not_shown_as_down_weighted(tmp_path: Path) -> None:
    write_network(tmp_path)
    write_network(tmp_path, range(10, 11), weights={"peer-b": 0.001})
    history = loaded(tmp_path).history
    assert history.details("peer-b", 0, 9) == ["10 × accepted"]
    assert history.details("peer-c", 0, 9) == ["10 × down-weighted"], "same weight, all steps"
    assert history.details("peer-b", 10, 10)[0].startswith("down-weighted"), "below its share"
    assert member_row(tmp_path, "peer-b")["steps"] == "2 of 20 slower pace"
    tones = {style["label"]: style["tone"] for style in history.matrix(*ALL, 9)["styles"]}
    assert tones["missing"] == tones["late"] != tones["suspended"]


@pytest.mark.usefixtures("one_status_suffices")
def test_the_table_of_members_joins_the_roster_and_the_status(tmp_path: Path, keep_running) -> None:
    keep_running(tmp_path, "peer-a")
    write_network(tmp_path)
    assert member_row(tmp_path, "peer-c")["role"] == "trains, votes", "from the run file"
    roster = [MemberRoles(name, True, name == "peer-d", "") for name in NAMES]
    roster[3] = replace(roster[3], host="127.0.0.1")
    path = write_peer(tmp_path, "peer-a", [RosterChanged(at=1.0, round=9, members=(*roster,))])
    add_features(tmp_path, "peer-c")
    status = json.loads(path.with_name("status.json").read_text())
    rights = dict.fromkeys(("counted", "aggregated", "paid", "may_judge"), False)
    standing = {"status": "suspended", "reasons": ["why"], **rights}
    status |= {"connected": ["peer-c"], "standings": dict.fromkeys(NAMES[1:3], standing)}
    (failed,) = status["audits"]["members"]
    silent = failed | {"name": "peer-b", "status": "silent"}
    status["audits"]["members"] = [silent, failed | {"failed": 1, "passed": 3}]
    status["accounts"]["has_stake"] = True
    path.with_name("status.json").write_text(json.dumps(status))
    assert member_row(tmp_path, "peer-c") == {
        "share": "2 %",
        "role": "trains",
        "standing": "[warn] suspended why",
        "connection": "connected behind NAT",
        "steps": "20",
        "audits": "1 failed, 3 passed",
        "pay": "1,234 units 1,234 slashed; not paid now",
    }
    assert member_row(tmp_path, "peer-b")["standing"] == "[idle] suspended why"
    links = [member_row(tmp_path, name)["connection"] for name in ("peer-a", "peer-b", "peer-d")]
    assert links == ["this node behind NAT", "no direct link behind NAT", "not connected"]


@pytest.mark.parametrize("reason", ["this peer left", VOTED_OUT])
def test_a_member_that_left_does_not_report_that_the_run_stopped(
    tmp_path: Path, reason: str
) -> None:
    write_network(tmp_path)
    path = write_peer(tmp_path, "peer-a", [RunEnded(at=1.0, status="stopped", reason=reason)])
    path.with_name("status.json").write_text('{"phase": "stopped"}')
    panels = loaded(tmp_path).snapshot.panels
    assert re.search(r"peer-a\s+left the run", panels)
    assert "The run stopped" not in panels
    assert "time left" not in panels
    write_peer(tmp_path, "peer-b", []).with_name("status.json").write_text('{"phase": "open"}')
    assert "waiting for the members to reveal" in loaded(tmp_path).snapshot.panels
    for name in NAMES[1:]:
        write_peer(tmp_path, name, [RunEnded(at=1.0, status="stopped")])
    assert "The run stopped" in loaded(tmp_path).snapshot.panels


@pytest.fixture
def request_to(make_run: Make) -> Iterator[Callable[..., Any]]:
    stop = threading.Event()
    with closing(BackgroundServer(create_app(loaded(make_run(3)), stop), "127.0.0.1", 0)) as server:

        def send(path: str, method: str = "GET", **headers: str) -> tuple[Any, bytes]:
            with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=60)) as link:
                link.request(method, path, headers=headers)
                reply = link.getresponse()
                is_stream = "event-stream" in reply.headers["content-type"]
                lines = (line for line in reply if line.startswith(b"data: "))
                return reply, next(lines)[6:] if is_stream else reply.read()

        yield send
        stop.set()


def test_the_server_only_reads_and_only_answers_to_this_machines_names(
    request_to: Callable[..., Any],
) -> None:
    for path in ("/", "/static/dashboard.js", "/events", "/rounds", "/cell"):
        reply, _ = request_to(path, Host="localhost:9000")
        assert reply.status == 200
        assert "default-src 'none'" in reply.headers["content-security-policy"]
        for host in ("rebound.invalid", "localhost.invalid:80", "127.0.0.1.invalid", ""):
            assert request_to(path, Host=host)[0].status == 400
        assert request_to(path, "POST")[0].status == 405
    assert "3 of 3" in json.loads(request_to("/events")[1])["panels"]
    assert json.loads(request_to("/rounds?latest=2")[1])["series"]["round"] == [1, 2]
    for path in ("/static/..%2F..%2Fhtml.py", "/run.toml", "/peers/peer-a/trace.jsonl"):
        assert request_to(path)[0].status == 404
    for query in ("first=-1", "columns=x", "last=" + "9" * 5000):
        assert request_to(f"/rounds?{query}")[0].status == 400


def write_large_run(run_dir: Path, rounds: int = 10_000) -> None:
    """One member's trace of a run of 256, in which m-200 equivocates in round 4321."""
    names = (*(f"m-{index:03d}" for index in range(255)), MARKUP)
    weights = dict.fromkeys(names, 1 / 256)
    records: list[Any] = []
    for n in range(rounds):
        out = [Exclusion(MARKUP, "abstained", MARKUP), Exclusion(names[n % 7], "late", "")]
        out += [Exclusion("m-200", "equivocated", "two-commitments")] if n == 4321 else []
        records.append(Evaluated(at=1.0, round=n, loss=1 + 300 / (n + 100)))
        records.append(RoundEnded(
            at=1.0, round=n, void=False, members=names, contributors=256, f=85, weights=weights,
            accepted=names[7:-1], refusals=tuple(out), sent_payload=9_000_000, sent_control=400_000,
            train_seconds=30.0, consensus_seconds=1 + n % 9 / 9,
        ))  # fmt: skip
    write_peer(run_dir, "m-000", records)


@pytest.mark.slow
@pytest.mark.integration
@needs_chromium
def test_one_bad_update_can_be_found_among_256_members_and_10_000_rounds(tmp_path: Path) -> None:
    write_large_run(tmp_path)
    for peer in ("m-000", "m-001"):
        add_features(tmp_path, MARKUP, peer)
    with dashboard_page(tmp_path) as page:
        page.wait_for_selector("#range:has-text('0 to 9,999')")
        page.wait_for_selector(".banner:has-text('Reading')", state="detached")
        names = page.locator("#names li").all_inner_texts()
        assert (len(names), names[0]) == (256, "m-200"), "problems come first"
        assert MARKUP in names
        assert f"10,000 × abstained: {MARKUP}" in page.locator("#reasons li").all_inner_texts()
        assert MARKUP in page.inner_text("[data-panel=accounts]")
        assert page.locator("#injected, img").count() == 0
        assert page.locator("*").count() < 5000 + 2 * 256, "with a share and a record per member"

        page.fill("#filter", "m-200")
        canvas = page.locator("#cells canvas")
        canvas.click(position={"x": canvas.evaluate(FIRST_RED_PIXEL) + 1, "y": 5})
        page.wait_for_selector("#range:has-text('Rounds 4,')")
        canvas.hover(position={"x": canvas.evaluate(FIRST_RED_PIXEL) + 1, "y": 5})
        canvas.press("ArrowLeft")
        page.wait_for_selector("#details:has-text('round 4320: accepted')")
        canvas.press("ArrowRight")
        page.wait_for_selector("#details:has-text('round 4321: equivocated; two-commitments')")

        page.click("#all")
        page.wait_for_selector("#range:has-text('0 to 9,999')")
        box = page.locator("#loss .u-over").bounding_box()
        page.mouse.move(box["x"] + 0.55 * box["width"], box["y"] + 20)
        page.mouse.down()
        page.mouse.move(box["x"] + 0.75 * box["width"], box["y"] + 20, steps=3)
        page.mouse.up()
        page.wait_for_selector("#range:has-text('Rounds 5,')")

        assert MARKUP in page.inner_text("[data-panel=members]")
        page.wait_for_selector("#loss[data-scale=log]")
        page.uncheck("#log-loss")
        page.wait_for_selector("#loss[data-scale=linear]")
        page.check("#log-loss")
        page.wait_for_selector("#loss[data-scale=log]")
        page.click("#latest")
        write_peer(tmp_path, "m-000", [Evaluated(at=1.0, round=9_999, loss=-1.0)])
        page.wait_for_selector("#loss[data-scale=linear]")

        page.set_viewport_size({"width": 360, "height": 740})
        for part in ("html", "[data-panel=members] .wide"):
            page.locator(part).evaluate(UNTIL_IT_FITS)


@pytest.mark.parametrize("name", ["hd95", "score"])
def test_the_first_chart_has_whichever_metric_there_is(tmp_path: Path, name: str) -> None:
    write_network(tmp_path)
    for number in range(10):
        values = {"train_dice": 1.0, name: 40.0 + number}
        append_record(tmp_path / "peers" / "peer-a", SiteReport(number, "peer-a", values))
    history = loaded(tmp_path).history
    assert (history.metric, history.series(0, 2)["metric"]) == (name, [40, 41, 42])
