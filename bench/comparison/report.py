"""The table, the comparison with a baseline, and the marked part of docs/reference/benchmarks.md."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from ..harness.pages import markdown
from ..harness.results import Results, number
from .rounds import BASELINE, OURS, REFERENCE
from .rows import ROWS, Figure, Row

CHART = "benchmarks.svg"


@dataclass(frozen=True)
class Line:
    """The rounds of one figure on each side."""

    row: Row
    figure: Figure
    ours: list[float]
    reference: list[float]
    baseline: list[float]

    def ratios(self, other: list[float]) -> list[float]:
        """Round by round; none if a side lacks a round, since the rest would not pair up."""
        return [a / b for a, b in zip(self.ours, other, strict=True) if b] if len(other) == len(self.ours) else []

    def is_whole(self, rounds: int) -> bool:
        """Whether both sides have every round."""
        return len(self.ratios(self.reference)) == min(rounds, self.row.rounds_max)

    def is_met(self) -> bool | None:
        values = self.ours if self.figure.aim_is_absolute else self.ratios(self.reference)
        if self.figure.aim is None or not values:
            return None
        return median(values) >= self.figure.aim if self.figure.higher_is_better else median(values) <= self.figure.aim

    def against_baseline(self) -> str:
        """Better or worse only if the ranges of the two sides' rounds do not overlap."""
        if min(len(self.ours), len(self.baseline)) < 2:
            return "too few rounds"
        is_higher, is_lower = min(self.ours) > max(self.baseline), max(self.ours) < min(self.baseline)
        if not is_higher and not is_lower:
            return "within the spread"
        return "better" if is_higher == self.figure.higher_is_better else "**worse**"


def lines_of(results: Results, names: Sequence[str]) -> list[Line]:
    def rounds(row: Row, key: str, side: str) -> list[float]:
        return list(results.values.get((row.name, key, side), []))

    return [
        Line(row, figure, *(rounds(row, figure.key, side) for side in (OURS, REFERENCE, BASELINE)))
        for row in ROWS
        if row.name in names
        for figure in row.figures
    ]


def published_lines(results: Results, names: Sequence[str]) -> list[Line]:
    return [line for line in lines_of(results, names) if line.figure.is_published]


def middle(values: list[float]) -> str:
    return str(number(median(values))) if values else "–"


def spread(values: list[float]) -> str:
    return f"{middle(values)} ({number(min(values))}–{number(max(values))})" if len(values) > 1 else middle(values)


def aim_text(line: Line) -> str:
    figure = line.figure
    if figure.aim is None:
        return "–"
    text = f"{'≥' if figure.higher_is_better else '≤'} {figure.aim:,g}"
    text += f" {figure.unit}" if figure.aim_is_absolute else ""
    return text + {True: ", met", False: ", **missed**", None: ""}[line.is_met()]


HEAD = ("Load", "Unit", "Mainstem", "Against", "Ratio")


def cells_of(line: Line) -> tuple[str, ...]:
    return (
        f"{line.figure.title} (`{line.row.name}`)",
        line.figure.unit,
        middle(line.ours),
        f"{line.row.reference.title}: {middle(line.reference)}",
        spread(line.ratios(line.reference)),
    )


def table(lines: Sequence[Line]) -> str:
    """For the terminal. The manual's table has no aims."""
    return markdown((*HEAD, "Aim"), [(*cells_of(line), aim_text(line)) for line in lines])


def baseline_table(lines: Sequence[Line]) -> str:
    body = [
        (
            line.row.name,
            line.figure.unit,
            spread(line.ours),
            spread(line.baseline),
            spread(line.ratios(line.baseline)),
            line.against_baseline(),
        )
        for line in lines
    ]
    return markdown(("Row", "Unit", "Mainstem", "Baseline", "Ratio", "Verdict"), body)


def details(results: Results, names: Sequence[str]) -> str:
    """Everything that the loads measured, such as the rates behind the CPU figures."""
    sides = (OURS, BASELINE, REFERENCE)
    keys = dict.fromkeys((name, key) for name, key, _ in results.values if name in names)
    body = [(name, key, *(spread(results.values.get((name, key, side), [])) for side in sides)) for name, key in keys]
    return markdown(("Row", "Value", *sides), body)


def difference(ratios: Sequence[float]) -> str:
    """Describes the median of the rounds' ratios in a reader's words."""
    ratio = median(ratios)
    percent = round((ratio - 1) * 100)
    if percent == 0 or min(ratios) <= 1 <= max(ratios):
        return "similar"
    if ratio >= 2:
        return f"{ratio:.1f}×"
    return f"+{percent}%" if percent > 0 else f"−{-percent}%"


def fleet_table(lines: Sequence[Line]) -> str:
    """For the manual, whose text describes the stack."""
    body = [(*cells_of(line)[:3], middle(line.reference), difference(line.ratios(line.reference))) for line in lines]
    return markdown(("Load", "Unit", "Mainstem, with fsync", "The stack, without", "Difference"), body)


def plain_table(lines: Sequence[Line]) -> str:
    """For the manual."""
    body = [(*cells_of(line)[:4], difference(line.ratios(line.reference))) for line in lines]
    return markdown((*HEAD[:4], "Difference"), body)


def main_table(lines: Sequence[Line]) -> str:
    """For the manual."""
    return f"![The ratios of the table below]({CHART})\n\n" + plain_table(lines)
