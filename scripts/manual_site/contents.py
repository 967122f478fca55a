"""The table of contents, which is read from docs/README.md so that the repository and the site share one list.

Each section of that page is a part, and each link in the section is a chapter. A README.md among the chapters, such as
that of the internals, has the pages of its own directory below it.
"""

import posixpath
import re
from dataclasses import dataclass
from pathlib import Path

from . import SiteError, markdown

HOME = "README.md"
INDEX = "docs/README.md"


@dataclass
class Chapter:
    page: str
    part: str
    depth: int


def linked_pages(root: Path, page: str, text: str) -> list[str]:
    return [target for target in markdown.targets(page, text) if target.endswith(".md") and (root / target).is_file()]


def subpages(root: Path, page: str) -> list[str]:
    if not page.endswith("/README.md"):
        return []

    directory = posixpath.dirname(page) + "/"
    return [target for target in linked_pages(root, page, (root / page).read_text()) if target.startswith(directory)]


def chapters(root: Path) -> list[Chapter]:
    """The chapters in order, without `HOME` and `INDEX`. Fails if a page under docs/ is not among them."""
    found = []
    listed = {HOME, INDEX}

    def add(page: str, part: str, depth: int) -> None:
        if page in listed:
            return

        listed.add(page)
        found.append(Chapter(page, part, depth))
        for subpage in subpages(root, page):
            add(subpage, part, depth + 1)

    for section in re.split(r"^## ", (root / INDEX).read_text(), flags=re.M)[1:]:
        part, _, text = section.partition("\n")
        for page in linked_pages(root, INDEX, text):
            add(page, part, 0)

    pages = {path.relative_to(root).as_posix() for path in (root / "docs").rglob("*.md")}
    if missing := sorted(pages - listed):
        advice = f"is not in the contents: link to it from {INDEX}, or from the README.md of its directory"
        raise SiteError("\n".join(f"{page} {advice}" for page in missing))

    return found
