"""The SVG charts of the HTML report."""

import re
from itertools import pairwise

import pytest

from torchbft.report.chart import MAX_BARS, Scale, Series, line_chart, nice_ticks, stacked_bars


@pytest.mark.parametrize(
    ("low", "high"), [(0.0, 1.0), (0.03, 0.97), (-5.0, 5.0), (3.0, 3.0), (0.0, 1e-9), (1e6, 3e6)]
)
def test_ticks_are_round_and_span_the_values(low: float, high: float) -> None:
    ticks = nice_ticks(low, high)
    assert ticks[0] <= low + 1e-12
    assert ticks[-1] >= high - 1e-12
    assert 2 <= len(ticks) <= 12
    steps = {round((b - a) / (ticks[1] - ticks[0]), 6) for a, b in pairwise(ticks)}
    assert steps == {1.0}


def test_scale_maps_ends_to_ends() -> None:
    scale = Scale(2.0, 4.0, 100.0, 0.0)
    assert [scale(2.0), scale(3.0), scale(4.0)] == [100.0, 50.0, 0.0]


def test_bars_are_as_high_as_their_values() -> None:
    svg = stacked_bars(
        [Series("one", [(0, 1.0), (1, 2.0)]), Series("two", [(0, 1.0), (1, 1.0)])],
        title="t", y_label="y",
    )  # fmt: skip
    bars = re.findall(
        r'class="bar (c\d)" x="[\d.]+" y="([\d.]+)" width="[\d.]+" height="([\d.]+)"', svg
    )
    sizes = {(name, i): float(h) for i, (name, _, h) in enumerate(bars)}
    assert sizes["c0", 1] == pytest.approx(2 * sizes["c0", 0], abs=0.2)
    tops = [float(y) for _, y, _ in bars]
    assert tops[2] == pytest.approx(tops[0] - sizes["c1", 2], abs=0.2), "stacked on the first"


def test_many_rounds_are_averaged_into_few_bars() -> None:
    points = [(float(i), 1.0) for i in range(1000)]
    svg = stacked_bars([Series("one", points)], title="t", y_label="y")
    assert svg.count('class="bar c0" x=') <= MAX_BARS + 1


def test_lines_skip_nan_and_inf() -> None:
    points = [(0.0, 1.0), (1.0, float("nan")), (2.0, float("inf")), (3.0, 2.0)]
    svg = line_chart([Series("loss", points)], title="t", y_label="y")
    (drawn,) = re.findall(r'points="([^"]+)"', svg)
    assert len(drawn.split()) == 2
    assert "nan" not in svg


def test_an_empty_chart_is_replaced_by_a_note() -> None:
    assert "nothing was recorded" in line_chart([], title="Loss", y_label="y")
    empty = [Series("zero", [(0, 0.0)])]
    assert "nothing was recorded" in stacked_bars(empty, title="Bytes", y_label="y")


def test_one_round_makes_a_chart() -> None:
    assert "<polyline" in line_chart([Series("l", [(0.0, 1.0)])], title="t", y_label="y")


def test_chart_names_are_escaped() -> None:
    svg = line_chart([Series("<b>", [(0, 1), (1, 2)])], title="<i>", y_label="<u>")
    assert "<b>" not in svg
    assert "<i>" not in svg
    assert "<u>" not in svg
