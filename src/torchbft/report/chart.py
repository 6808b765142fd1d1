"""Line charts, stacked bar charts and dot plots as inline SVG, styled by ``report.css``.

The classes ``c0`` to ``c7`` select colours from the Okabe-Ito colour-blind safe palette. Each
series also has a label, and its own dash pattern or position in the stack, so colour never carries
meaning alone. All labels are HTML-escaped.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape

WIDTH, HEIGHT = 480, 230
LEFT, RIGHT, TOP, BOTTOM = 70, 14, 12, 42
DOTS_LEFT, DOTS_LABEL = 140, 14
"""A dot plot's room for the names of its rows, in pixels and in characters."""
MAX_BARS = 120
"""Longer runs are drawn as averages of adjacent rounds, so that a bar stays at least 4 px wide."""
MAX_POINTS = 400
TICKS = 5
OUTLIER_GAP = 20
"""A value that is so many times farther out than all closer ones is left off a chart's scale."""
MAX_PLOTTED = 1e30
"""Larger magnitudes are treated as infinite. Up to this value, no scale overflows in float64."""


@dataclass(frozen=True, slots=True)
class Series:
    """A named line, or one layer of a stacked bar chart, with its (x, y) points."""

    name: str
    points: Sequence[tuple[float, float]]


@dataclass(frozen=True, slots=True)
class Scale:
    """Maps values in [low, high] linearly to pixels in [start, end]."""

    low: float
    high: float
    start: float
    end: float

    def __call__(self, value: float) -> float:
        span = self.high - self.low or 1.0  # huge values can round to the same float
        return self.start + (value - self.low) / span * (self.end - self.start)


def nice_ticks(low: float, high: float, count: int = TICKS) -> list[float]:
    """Return about ``count`` evenly spaced round numbers that cover [low, high].

    Example:
        >>> nice_ticks(3, 97)
        [0.0, 20.0, 40.0, 60.0, 80.0, 100.0]
    """
    if high - low <= 1e-9 * max(abs(low), abs(high), 1.0 / MAX_PLOTTED):
        high = low + (abs(low) if abs(low) > 1.0 / MAX_PLOTTED else 1.0)
    raw = (high - low) / count
    magnitude = 10.0 ** math.floor(math.log10(raw))
    step = magnitude * next(m for m in (1, 2, 2.5, 5, 10) if m * magnitude >= raw * 0.999)
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    return [index * step for index in range(first, max(last, first + 1) + 1)]


def line_chart(series: Sequence[Series], *, title: str, y_label: str) -> str:
    """Return the HTML of a line chart over rounds, with a legend. NaN and Inf are skipped."""
    drawn = [Series(s.name, _finite(s.points)) for s in series]
    drawn = [s for s in drawn if s.points]
    if not drawn:
        return _empty(title)
    xs = [x for s in drawn for x, _ in s.points]
    ys = [y for s in drawn for _, y in s.points]
    y_ticks = nice_ticks(*_usual_range(ys))
    low, high = y_ticks[0], y_ticks[-1]
    drawn = [Series(s.name, [(a, min(max(b, low), high)) for a, b in s.points]) for s in drawn]
    x, y = _scales(min(xs), max(xs), y_ticks)
    body = [_axes(x, y, y_ticks, y_label)]
    for index, sample in enumerate(drawn):
        path = " ".join(f"{x(a):.1f},{y(b):.1f}" for a, b in _downsample(sample.points))
        body.append(
            f'<polyline class="line c{index % 8} dash{index % 4}" points="{path}">'
            f"<title>{escape(sample.name)}</title></polyline>"
        )
        a, b = sample.points[-1]
        body.append(f'<circle class="dot c{index % 8}" cx="{x(a):.1f}" cy="{y(b):.1f}" r="3"/>')
    note = ""
    if beyond := [value for value in ys if not TOP - 1 <= y(value) <= y.start + 1]:
        farthest = max(beyond, key=abs)
        note = f'<p class="note">Values off the scale, up to {farthest:.3g}, are at its edge.</p>'
    return _figure(title, "".join(body)) + _legend([s.name for s in drawn], "line") + note


def _usual_range(values: Sequence[float]) -> tuple[float, float]:
    """Return the range of the values, without a minority that would flatten all the others."""
    centre = statistics.median_low(values)
    ordered = sorted(values, key=lambda value: abs(value - centre))
    count = len(ordered) // 2 + 1
    while count < len(ordered):
        reach = max(abs(ordered[count - 1] - centre), abs(centre))
        if reach and abs(ordered[count] - centre) > OUTLIER_GAP * reach:
            break
        count += 1
    return min(ordered[:count]), max(ordered[:count])


def stacked_bars(series: Sequence[Series], *, title: str, y_label: str) -> str:
    """Return the HTML of a chart with one bar per round, with a legend.

    The series are stacked from the bottom up and must all have the same x values.
    """
    series = [Series(s.name, [(x, _bar_height(y)) for x, y in s.points]) for s in series]
    series = [s for s in series if any(value for _, value in s.points)]
    if not series:
        return _empty(title)
    binned = [_average_bins(s.points) for s in series]
    xs = [x for x, _ in binned[0]]
    totals = [sum(layer[i][1] for layer in binned) for i in range(len(xs))]
    y_ticks = nice_ticks(0.0, max(totals))
    x, y = _scales(min(xs) - 0.5, max(xs) + 0.5, y_ticks)
    width = max(2.0, (x.end - x.start) / len(xs) * 0.82)
    body, base = [_axes(x, y, y_ticks, y_label)], [0.0] * len(xs)
    for index, layer in enumerate(binned):
        for i, (at, value) in enumerate(layer):
            top, bottom = y(base[i] + value), y(base[i])
            base[i] += value
            if bottom - top > 0.05:
                body.append(
                    f'<rect class="bar c{index % 8}" x="{x(at) - width / 2:.1f}" y="{top:.1f}"'
                    f' width="{width:.1f}" height="{bottom - top:.1f}"/>'
                )
    return _figure(title, "".join(body)) + _legend([s.name for s in series], "bar")


def dot_chart(
    rows: Mapping[str, Sequence[float | None]], kinds: Sequence[str], *, title: str, x_label: str
) -> str:
    """Return the HTML of a dot plot with a legend. A row has a value or None for each kind."""
    dots = [
        (place, kind, value)
        for place, values in enumerate(rows.values())
        for kind, value in enumerate(values)
        if value is not None and abs(value) <= MAX_PLOTTED
    ]
    if not dots:
        return _empty(title)
    values = [value for _, _, value in dots]
    ticks = nice_ticks(min(values), max(values))
    x = Scale(ticks[0], ticks[-1], DOTS_LEFT, WIDTH - 2 * RIGHT)
    y = Scale(0, len(rows), TOP, HEIGHT - BOTTOM)
    body = [_text((x.start + x.end) / 2, HEIGHT - 4, "middle", x_label)]
    body += [_text(x(tick), HEIGHT - BOTTOM + 18, "middle", _tick(tick)) for tick in ticks]
    for place, name in enumerate(rows):
        label = name if len(name) <= DOTS_LABEL else f"…{name[1 - DOTS_LABEL :]}"
        body.append(_text(DOTS_LEFT - 12, y(place + 0.5) + 5, "end", label))
        at = f"{y(place + 1):.1f}"
        body.append(f'<line class="grid" x1="{x.start}" x2="{x.end}" y1="{at}" y2="{at}"/>')
    for place, kind, value in dots:
        # Each kind has its own height in a row, so equal values stay visible.
        at = f"{y(place + (kind + 1) / (len(kinds) + 1)):.1f}"
        body.append(
            f'<circle class="dot c{kind % 8}" cx="{x(value):.1f}" cy="{at}" r="6">'
            f"<title>{escape(kinds[kind])}: {value:.4g}</title></circle>"
        )
    return _figure(title, "".join(body)) + _legend(kinds, "bar")


def _tick(value: float) -> str:
    """Format a tick.

    Example:
        >>> [_tick(value) for value in (0.25, 2500.0, 10000.0, 2.5e6)]
        ['0.25', '2500', '10k', '2.5M']
    """
    for unit, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if max(unit, 1e4) <= abs(value) < 1e12:
            return f"{value / unit:.4g}{letter}"
    return f"{value:.4g}"


def _text(x: float, y: float, anchor: str, text: str) -> str:
    place = f'x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"'
    return f'<text class="tick" {place}>{escape(text)}</text>'


def _finite(points: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    return [(x, y) for x, y in points if abs(y) <= MAX_PLOTTED]


def _bar_height(value: float) -> float:
    """Clamp a value to the plottable range. NaN and Inf get no bar."""
    return min(max(value, 0.0), MAX_PLOTTED) if math.isfinite(value) else 0.0


def _downsample(points: Sequence[tuple[float, float]]) -> Sequence[tuple[float, float]]:
    stride = max(1, math.ceil(len(points) / MAX_POINTS))
    kept = list(points[::stride])
    return kept if kept[-1] == points[-1] else [*kept, points[-1]]


def _average_bins(points: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    stride = max(1, math.ceil(len(points) / MAX_BARS))
    groups = [points[i : i + stride] for i in range(0, len(points), stride)]
    return [(sum(x for x, _ in g) / len(g), sum(y for _, y in g) / len(g)) for g in groups]


def _scales(x_low: float, x_high: float, y_ticks: list[float]) -> tuple[Scale, Scale]:
    if not x_high > x_low:
        x_low, x_high = x_low - 0.5, x_high + 0.5
    x = Scale(x_low, x_high, LEFT, WIDTH - RIGHT)
    return x, Scale(y_ticks[0], y_ticks[-1], HEIGHT - BOTTOM, TOP)


def _axes(x: Scale, y: Scale, y_ticks: list[float], y_label: str) -> str:
    parts = []
    for tick in y_ticks:
        at = y(tick)
        parts.append(f'<line class="grid" x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{at:.1f}"'
                     f' y2="{at:.1f}"/><text class="tick" x="{LEFT - 7}" y="{at + 5:.1f}"'
                     f' text-anchor="end">{_tick(tick)}</text>')  # fmt: skip
    integers = [t for t in nice_ticks(x.low, x.high) if t == int(t) and x.low <= t <= x.high]
    parts += [
        f'<text class="tick" x="{x(tick):.1f}" y="{HEIGHT - BOTTOM + 18}"'
        f' text-anchor="middle">{int(tick)}</text>'
        for tick in integers
    ]
    parts.append(f'<text class="tick" x="{(LEFT + WIDTH - RIGHT) / 2}" y="{HEIGHT - 4}"'
                 f' text-anchor="middle">round</text>')  # fmt: skip
    parts.append(f'<text class="tick" transform="translate(15 {HEIGHT / 2 - 16}) rotate(-90)"'
                 f' text-anchor="middle">{escape(y_label)}</text>')  # fmt: skip
    return "".join(parts)


def _figure(title: str, body: str) -> str:
    return (
        f'<svg class="chart" viewBox="0 0 {WIDTH} {HEIGHT}" role="img"'
        f' aria-label="{escape(title)}"><title>{escape(title)}</title>{body}</svg>'
    )


def _legend(names: Sequence[str], kind: str) -> str:
    items = "".join(
        f'<li><svg class="swatch" viewBox="0 0 22 10" aria-hidden="true">{_swatch(kind, i)}</svg>'
        f"{escape(name)}</li>"
        for i, name in enumerate(names)
    )
    return f'<ul class="key">{items}</ul>'


def _swatch(kind: str, index: int) -> str:
    if kind == "line":
        return f'<line class="line c{index % 8} dash{index % 4}" x1="0" x2="22" y1="5" y2="5"/>'
    return f'<rect class="bar c{index % 8}" x="4" y="0" width="14" height="10"/>'


def _empty(title: str) -> str:
    return f'<p class="empty">{escape(title)}: nothing was recorded.</p>'
