"""Checks the links of the built site, as a browser would follow them."""

import os
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if not value or tag == "base":
                continue

            if name == "id" or (tag, name) == ("a", "name"):
                self.anchors.add(value)
            elif name in ("href", "src"):
                self.links.add(value)


def broken_links(site: Path) -> list[str]:
    """Describes each link to a missing file or anchor. Links to other sites are not followed."""
    files = {path for path in site.rglob("*") if path.is_file()}
    pages = {path: Page(path) for path in files if path.suffix == ".html"}

    faults = []
    for path, page in pages.items():
        for link in page.links:
            url = urlsplit(link)
            if url.scheme:
                continue

            target = Path(os.path.normpath(path.parent / unquote(url.path))) if url.path else path
            if target not in files:
                faults.append(f"{path.relative_to(site)} links to {link}, which is not in the site")
            elif url.fragment and (target not in pages or unquote(url.fragment) not in pages[target].anchors):
                faults.append(f"{path.relative_to(site)} links to {link}, but there is no such anchor")

    return sorted(faults)
