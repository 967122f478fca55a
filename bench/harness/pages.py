"""The generated parts of the manual's pages."""

from collections.abc import Sequence
from pathlib import Path

from .context import Context, say
from .results import Results

DOCS = Path(__file__).parents[2] / "docs"
# Fewer rounds give no median that is worth publishing.
ROUNDS_MIN = 3


def markdown(head: Sequence[str], body: Sequence[Sequence[str]]) -> str:
    return "\n".join("| " + " | ".join(cells) + " |" for cells in (head, ["---"] * len(head), *body))


def machine(command: str, results: Results) -> str:
    facts = results.facts
    rounds = "one round" if facts["rounds"] == 1 else f"{facts['rounds']} rounds"
    return (
        f"`{command}`, {rounds}, on {facts['cores']} cores of {facts['cpu']} "
        f"({facts['memory_gib']} GiB, Linux {facts['kernel']})."
    )


def conditions(command: str, results: Results) -> str:
    return f"{machine(command, results)}\nAn fdatasync took {results.minutes()['fdatasync after 64 KiB, p50']}."


def write(context: Context, page: Path, name: str, *paragraphs: str) -> bool:
    """Replaces what is between the markers of `name`. A failure is one of the run's problems."""
    begin, end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
    try:
        before, rest = page.read_text().split(begin)
        _, after = rest.split(end)
        page.write_text("\n\n".join((before + begin, *paragraphs, end + after)))
    except (OSError, ValueError) as error:
        context.problems.append(f"failed to write between {begin} and {end} in {page}: {error}")
        return False
    say(f"wrote the table of `{name}` in {page}")
    return True
