"""Writes the results into tables of the documentation."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from .libraries import Library
from .scenarios import Scenario


class Arrived(NamedTuple):
    """The number of messages that have arrived through each broker."""

    mainstem: int
    mosquitto: int


class Table(NamedTuple):
    document: Path
    # The heading of the first column, by which the table is found in the document.
    heading: str
    libraries: Sequence[Library]
    scenarios: Sequence[Scenario]

    def write(self, results: Mapping[tuple[Library, Scenario], Arrived]) -> None:
        lines = [row([self.heading, *(scenario.title for scenario in self.scenarios)])]
        lines.append("|---" * (1 + len(self.scenarios)) + "|\n")
        for library in self.libraries:
            cells = [cell(results[library, scenario], scenario.total) for scenario in self.scenarios]
            lines.append(row([label(library), *cells]))

        old_table = re.compile(rf"^\| {self.heading} \|.*\n(\|.*\n)*", re.MULTILINE)
        text, count = old_table.subn("".join(lines), self.document.read_text())
        if count != 1:
            raise ValueError(f"{self.document} must have one table that begins with '{self.heading}'")
        self.document.write_text(text)


def row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |\n"


def label(library: Library) -> str:
    name = f"{library.name} {library.install().version}"
    return f"{name}, {library.variant}" if library.variant else name


def cell(arrived: Arrived, total: int) -> str:
    mainstem, mosquitto = ("all" if count == total else f"**{count} of {total}**" for count in arrived)
    return f"{mainstem} / {mosquitto}"
