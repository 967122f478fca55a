"""The links, titles and code blocks of a Markdown page. A path is relative to the repository's root."""

import posixpath
import re
from collections.abc import Callable

# Code is matched first, so that a link inside it is not seen.
CODE_OR_LINK = re.compile(
    r"^ *(?P<fence>```+).*?^ *(?P=fence)|`[^`\n]*`|\]\((?![a-z]+:)(?P<path>[^)#\s]+)(?P<anchor>#[^)\s]*)?\)",
    re.S | re.M,
)


def resolve(page: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def relative(page: str, target: str) -> str:
    return posixpath.relpath(f"/{target}", f"/{posixpath.dirname(page)}")


def targets(page: str, text: str) -> list[str]:
    """The paths that `text`, a part of `page`, links to."""
    return [resolve(page, found["path"]) for found in CODE_OR_LINK.finditer(text) if found["path"]]


def retarget(page: str, text: str, new_path: Callable[[str], str]) -> str:
    """Rewrites the links for a tree in which each path, including that of `page`, has moved to `new_path`."""

    def replace(found: re.Match[str]) -> str:
        if not found["path"]:
            return found[0]

        target = new_path(resolve(page, found["path"]))
        return f"]({relative(new_path(page), target)}{found['anchor'] or ''})"

    return CODE_OR_LINK.sub(replace, text)


def title(text: str) -> str | None:
    found = re.search(r"^# (.+)", text, re.M)
    return found[1] if found else None


def code_block(text: str, language: str) -> str:
    longest_run = max(map(len, re.findall("`+", text)), default=0)
    fence = "`" * max(3, longest_run + 1)
    return f"{fence}{language}\n{text.rstrip()}\n{fence}"


def escape(text: str) -> str:
    """Makes plain text safe as Markdown, and keeps its `code`."""
    return re.sub(r"(`[^`]*`)|[<*_\[\\]", lambda found: found[1] or f"\\{found[0]}", text)
