"""Writes the directory that mdBook reads: the pages, whatever they link to, and SUMMARY.md."""

import posixpath
import shutil
from pathlib import Path

from . import SiteError, contents, markdown
from .generated import Generated

PICTURES = (".png", ".svg")
LANGUAGES = {".json": "json", ".py": "python", ".sh": "sh", ".sql": "sql", ".toml": "toml", ".yaml": "yaml"}
# The pages that show the repository's other files are below this directory, which the search leaves out.
FILES = "files"


def site_path(target: str) -> str:
    """Where a file or directory of the repository is among mdBook's sources."""
    # mdBook would render README.md as index.html, but link to it as README.html.
    if posixpath.basename(target) == "README.md":
        return posixpath.join(posixpath.dirname(target), "index.md")
    if target.endswith((".md", *PICTURES)):
        return target

    return f"{FILES}/{target}.md"


def page_of(root: Path, target: str) -> str:
    """The Markdown that shows a page, a file or a directory. Its links are relative to `target`."""
    path = root / target
    if path.is_dir():
        names = sorted(entry.name for entry in path.iterdir() if entry.name != "__pycache__")
        return f"# `{target}/`\n\n" + "".join(f"- [`{name}`]({path.name}/{name})\n" for name in names)
    if path.suffix == ".md":
        return path.read_text()

    return f"# `{target}`\n\n{markdown.code_block(path.read_text(), LANGUAGES.get(path.suffix, 'text'))}\n"


def collect(root: Path, pages: dict[str, str]) -> set[str]:
    """Adds to `pages` everything that their links reach, and returns the pictures among that."""
    pictures = set()
    faults = []
    unread = list(pages)
    while unread:
        page = unread.pop()
        for target in markdown.targets(page, pages[page]):
            if target.startswith(("..", "/")) or not (root / target).exists():
                faults.append(f"{page} links to {target}, which is not in the repository")
            elif target.endswith(PICTURES):
                pictures.add(target)
            elif target not in pages:
                pages[target] = page_of(root, target)
                unread.append(target)

    if faults:
        raise SiteError("\n".join(sorted(faults)))

    return pictures


def summary(chapters: list[contents.Chapter], pages: dict[str, str], generated: list[Generated]) -> str:
    def link(page: str) -> str:
        return f"[{markdown.title(pages[page]) or page}]({site_path(page)})"

    lines = [link(contents.HOME), link(contents.INDEX)]
    listed = {contents.HOME, contents.INDEX}
    part = None
    for chapter in chapters:
        if chapter.part != part:
            part = chapter.part
            lines.append(f"\n# {part}\n")

        for page in (chapter.page, *(extra.page for extra in generated if extra.follows == chapter.page)):
            lines.append(f"{'  ' * chapter.depth}- {link(page)}")
            listed.add(page)

    lines.append("- [Other files of the repository]()")
    lines += [f"  - {link(page)}" for page in sorted(pages.keys() - listed)]
    return "\n".join(lines) + "\n"


def write(root: Path, generated: list[Generated], directory: Path) -> None:
    def destination(target: str) -> Path:
        path = directory / site_path(target)
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    chapters = contents.chapters(root)
    listed = [contents.HOME, contents.INDEX, *(chapter.page for chapter in chapters)]
    pages = {page: page_of(root, page) for page in listed}
    pictures = collect(root, pages)

    # The generated pages come after the check of the links, so that no page of the repository can link to them.
    for extra in generated:
        pages[extra.page] = extra.text
        heading, _, body = pages[extra.follows].partition("\n")
        link = markdown.relative(extra.follows, extra.page)
        pages[extra.follows] = f"{heading}\n\n> See also: [{markdown.title(extra.text)}]({link})\n{body}"

    for page, text in pages.items():
        destination(page).write_text(markdown.retarget(page, text, site_path))
    for picture in pictures:
        shutil.copy(root / picture, destination(picture))
    (directory / "SUMMARY.md").write_text(summary(chapters, pages, generated))
