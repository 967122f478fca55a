"""The table's ratios as an SVG bar chart. Its colours are readable on light and on dark pages."""

from collections.abc import Sequence
from html import escape
from statistics import median

from .report import Line

WIDTH, LABELS, BARS, STEP = 800, 360, 380, 22
TEXT, BAR = "#7b838c", "#2f8fd8"
# Longer bars are cut off; their labels give the ratio.
RATIO_MAX = 3.0


def x_of(ratio: float) -> float:
    return round(LABELS + min(ratio, RATIO_MAX) / RATIO_MAX * BARS, 1)


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}" {attributes}>{escape(content)}</text>'


def bar(line: Line, y: int) -> list[str]:
    ratio = median(line.ratios(line.reference))
    return [
        text(LABELS - 8, y + 12, line.figure.title, 'text-anchor="end"'),
        f'<rect x="{LABELS}" y="{y + 1}" width="{x_of(ratio) - LABELS:.1f}" height="14" fill="{BAR}"/>',
        text(WIDTH - 8, y + 12, f"{ratio:.2f}", 'text-anchor="end"'),
    ]


def svg(lines: Sequence[Line]) -> str:
    y = STEP + 8
    parts = [
        text(8, 18, "Cost relative to Mosquitto or Kafka: lower is better", 'font-weight="bold"'),
        f'<path d="M{x_of(1)} {y - 4}v{STEP * len(lines) + 2}" stroke="{TEXT}" stroke-dasharray="3"/>',
    ]
    for line in lines:
        parts += bar(line, y)
        y += STEP

    parts.append(text(8, y + 18, "The dashed line is a ratio of 1."))
    head = f'viewBox="0 0 {WIDTH} {y + 28}" width="{WIDTH}" font-family="sans-serif" font-size="13" fill="{TEXT}"'
    return "\n".join((f'<svg xmlns="http://www.w3.org/2000/svg" {head}>', *parts, "</svg>\n"))
