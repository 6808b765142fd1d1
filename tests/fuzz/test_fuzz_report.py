"""Reports and commands survive arbitrary content in a run directory."""

import random
from collections.abc import Callable
from io import StringIO
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from rich.console import Console

from checks import raises
from torchbft.cli.main import main
from torchbft.node.invitations.request import parse_request
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.printable import printable
from torchbft.primitives.runspec import RunSpec, new_member
from torchbft.primitives.telemetry import (
    Accused,
    Evaluated,
    Exclusion,
    PhaseTimed,
    RoundEnded,
    RunStarted,
    TraceWriter,
)
from torchbft.primitives.wording import format_bytes, format_rounds, format_seconds
from torchbft.report.chart import Series, line_chart, nice_ticks, stacked_bars
from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.report.terminal import LiveView, render_status, sparkline
from torchbft.signing.member_entry import with_member

QUICK = settings(
    max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
Names = st.text(max_size=12)
Floats = st.floats(width=32)
Counts = st.integers(min_value=0, max_value=2**40)
Exclusions = st.lists(st.builds(Exclusion, Names, Names, Names, Names), max_size=3).map(tuple)
Rounds = st.one_of(st.integers(0, 3), st.sampled_from((-1, 10**9, 2**62)))
Times = st.one_of(Floats, st.just(1.0))
Records = st.one_of(
    st.builds(
        RunStarted,
        at=Times, peer=Names, run_id=Names, name=Names, members=st.lists(Names).map(tuple),
        validators=st.integers(0, 9), contributors=st.integers(0, 9), f=st.integers(-2, 4),
        quorum=Counts, rule=Names, codec=Names, engine=Names, inner_steps=Counts,
        batch_size=Counts, encrypted=st.booleans(), parameters=Counts, machine=Names,
        versions=st.dictionaries(Names, Names, max_size=2),
    ),
    st.builds(
        RoundEnded,
        at=Times, round=Rounds, void=st.booleans(), reason=Names,
        accepted=st.lists(Names, max_size=4).map(tuple), refusals=Exclusions,
        weights=st.dictionaries(Names, Floats, max_size=3), root=Names, blocks=Counts,
        sent_control=Counts, sent_payload=Counts, train_seconds=Floats, consensus_seconds=Floats,
        members=st.lists(Names, max_size=4).map(tuple), contributors=st.integers(0, 9),
        f=st.integers(-2, 4),
    ),
    st.builds(Evaluated, at=Times, round=Rounds, loss=Floats, accuracy=Floats),
    st.builds(PhaseTimed, at=Times, round=Rounds, name=Names, seconds=Floats),
    st.builds(
        Accused, at=Times, peer=Names, fault=Names, round=Rounds,
        named=st.booleans(), reason=Names,
    ),
)  # fmt: skip


@pytest.fixture
def directory(tmp_path: Path) -> Callable[..., Path]:
    """``directory(trace=b"…", status=b"…", demo=b"…", run=b"…")`` writes a run directory."""
    files = {"trace": "peers/a/trace.jsonl", "status": "peers/a/status.json",
              "demo": "demo.json", "run": "run.toml"}  # fmt: skip

    def make(**contents: bytes) -> Path:
        (tmp_path / "peers" / "a").mkdir(parents=True, exist_ok=True)
        for name, file in files.items():
            path = tmp_path / file
            path.unlink(missing_ok=True)
            if name in contents:
                path.write_bytes(contents[name])
        return tmp_path

    return make


@QUICK
@given(trace=st.binary(max_size=300), status=st.binary(max_size=80), demo=st.binary(max_size=80))
def test_any_bytes_in_a_run_directory_can_be_rendered(
    directory: Callable[..., Path], trace: bytes, status: bytes, demo: bytes
) -> None:
    view = load_run_view(directory(trace=trace, status=status, demo=demo))
    assert render(view).startswith("<!doctype html>")
    render_status(view, now=1.0)


@QUICK
@example(records=[RoundEnded(at=1.0, round=2**62, void=False, consensus_seconds=1.0)])
@given(records=st.lists(Records, max_size=8))
def test_any_records_are_rendered_as_text(
    directory: Callable[..., Path], records: list[object]
) -> None:
    run_dir = directory()
    writer = TraceWriter(run_dir / "peers" / "a" / "trace.jsonl")
    for record in records:
        writer.write(record)  # type: ignore[arg-type]
    writer.close()
    view = load_run_view(run_dir)
    text = render(view)
    assert text.count("<script>") == 1
    assert text.count("<html") == 1
    stream = StringIO()
    Console(file=stream, width=100).print(render_status(view, now=1.0, total=3))
    with LiveView(run_dir, console=Console(file=stream, width=100)) as live:
        live.refresh()
    assert "\x1b" not in stream.getvalue()


@QUICK
@given(text=st.one_of(st.text(max_size=200), st.binary(max_size=200).map(repr)))
def test_arbitrary_text_is_rejected_as_a_request(text: str) -> None:
    with raises(ConfigError, "invalid-request") as caught:
        parse_request(text, "x.toml")
    assert caught.value.where == "x.toml"


COMMANDS = ("status", "report", "verify")


@pytest.mark.parametrize("seed", range(12))
def test_any_run_file_ends_in_a_documented_exit_code(
    directory: Callable[..., Path], seed: int, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = random.Random(seed)
    pieces = ["name", "=", '"', "[members]", "[[members]]", "1", "\n", "port", "{", "é", "\0", "''"]
    run = "".join(rng.choice(pieces) for _ in range(rng.randint(0, 40))).encode()
    run_dir = directory(run=run + rng.randbytes(rng.choice([0, 3])))
    for command in COMMANDS:
        code = main([command, str(run_dir), "--json"])
        assert code in (0, 1, 2), capsys.readouterr().err
        assert "Traceback" not in capsys.readouterr().err
    for command in (["doctor"], ["request"], ["admit"]):
        code = main([*command, str(run_dir / "run.toml")])
        assert code in (1, 2), capsys.readouterr().err
        assert "Traceback" not in capsys.readouterr().err


@QUICK
@example(values=[5.5e296, -1.7e308])
@given(values=st.lists(st.floats(), max_size=20))
def test_any_values_make_a_sparkline_and_charts(values: list[float]) -> None:
    assert len(sparkline(values)) == len(values)
    points = [(float(i), value) for i, value in enumerate(values)]
    for svg in (
        line_chart([Series("a", points)], title="t", y_label="y"),
        stacked_bars([Series("a", [(x, abs(y)) for x, y in points])], title="t", y_label="y"),
    ):
        assert "nan" not in svg
        assert "inf" not in svg


@QUICK
@given(low=st.floats(-1e12, 1e12), spread=st.floats(0, 1e30))
@example(low=5e-324, spread=0.0)
def test_ticks_always_span(low: float, spread: float) -> None:
    ticks = nice_ticks(low, low + spread)
    tolerance = 1e-6 * max(1.0, abs(low), spread)
    assert ticks[0] <= low + tolerance
    assert ticks[-1] >= low + spread - tolerance
    assert 2 <= len(ticks) <= 15


@QUICK
@given(numbers=st.sets(st.integers(0, 60)))
def test_formatted_ranges_cover_exactly_the_given_rounds(numbers: set[int]) -> None:
    found: set[int] = set()
    for part in filter(None, format_rounds(tuple(numbers)).split(", ")):
        first, _, last = part.partition("–")
        found |= set(range(int(first), int(last or first) + 1))
    assert found == numbers


@QUICK
@given(text=st.text())
def test_printable_text_has_no_control_characters(text: str) -> None:
    assert printable(text).isprintable()
    assert len(printable(text)) == len(text)


@QUICK
@given(value=st.floats(0, 1e12))
def test_durations_and_sizes_have_a_unit(value: float) -> None:
    assert format_seconds(value).split()[-1] in {"µs", "ms", "s"}
    assert format_bytes(value).split()[-1] in {"B", "KiB", "MiB", "GiB"}


@QUICK
@given(order=st.permutations(["a", "b", "c", "d"]))
def test_a_roster_does_not_depend_on_the_order_of_admission(order: list[str]) -> None:
    def member(name: str) -> object:
        return new_member(
            name, SigningKey.derive(bytes(32), name), SigningKey.derive(bytes(32), name + "/v")
        )

    first = member("m")
    run = RunSpec(name="r", seed="00" * 32, members=(first,))  # type: ignore[arg-type]
    for name in order:
        run = with_member(run, member(name), "x")  # type: ignore[arg-type]
    run.check()
    assert [each.name for each in run.members] == ["a", "b", "c", "d", "m"]
    other = SigningKey.derive(bytes(32), "other")
    impostor = new_member("a", other, SigningKey.derive(bytes(32), "other/v"))
    with raises(ConfigError, "name-taken"):
        with_member(run, impostor, "x")
