"""Checks that the public Rust names and signatures of each release still exist. Run by scripts/check-rust-api."""

import argparse
import re
from collections.abc import Iterator

from . import FIXTURES, ROOT, rustdoc
from .rust_signatures import Api, describe

FILE = "rust-api.txt"
# The traits without arguments share one line of the file.
PLAIN_IMPLS = re.compile(r"impl ([\w:]+(?:, [\w:]+)*)")


def to_text(api: Api) -> str:
    """Each path with its only fact on the same line, or with its facts indented below it."""
    lines = []
    for path, facts in sorted(api.items()):
        traits = sorted(found[1] for fact in facts if (found := PLAIN_IMPLS.fullmatch(fact)))
        rows = sorted(fact for fact in facts if not PLAIN_IMPLS.fullmatch(fact))
        rows += [f"impl {', '.join(traits)}"] if traits else []
        lines += [f"{path} {rows[0]}"] if len(rows) == 1 else [path, *(f" {row}" for row in rows)]
    return "\n".join(lines) + "\n"


def from_text(text: str) -> Api:
    api: Api = {}
    for line in text.splitlines():
        path, _, row = line.partition(" ")
        if path:
            facts = api[path] = set()
        if found := PLAIN_IMPLS.fullmatch(row):
            facts.update(f"impl {trait}" for trait in found[1].split(", "))
        elif row:
            facts.add(row)
    return api


def problems(released: Api, current: Api, changelog: str) -> Iterator[str]:
    """Everything in `current` that breaks a user of `released`, except the additions that the changelog names."""
    for path, facts in sorted(released.items()):
        if path not in current:
            yield f"{path} is gone"
            continue
        added = sorted(current[path] - facts)
        # A trait's member that gets a default is no longer required, which breaks nothing.
        for fact in sorted(fact for fact in facts - current[path] if not fact.startswith("required ")):
            successors = [f"\n    now: {other}" for other in added if _subject(other) == _subject(fact)]
            yield f"{path} has lost: {fact}{''.join(successors)}"
        subjects = set(map(_subject, facts))
        for subject in map(_subject, added):
            kind, _, name = subject.partition(" ")
            if kind == "required":
                yield f"{path} requires {name} of its implementations: give it a default"
            elif kind in ("variant", "field") and subject not in subjects:
                # The fields of a new variant need no mention of their own.
                parent, _, _ = name.rpartition("::")
                mention = f"{path.rpartition('::')[2]}::{name}"
                if (not parent or f"variant {parent}" in subjects) and not re.search(rf"\b{mention}\b", changelog):
                    yield f"{path} has the new {subject}: name it in CHANGELOG.md as `{mention}`"


def _subject(fact: str) -> str:
    """The kind and the name that a fact begins with, such as `fn open`."""
    found = re.match(r"(?:async |unsafe )*(\w+(?: \w+(?:::\w+)*)?)", fact)
    return found[1] if found else fact[0]


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/check-rust-api", description=__doc__)
    parser.add_argument("--pin", metavar="NAME", help="record this checkout as the release NAME instead")
    name = parser.parse_args().pin
    if name and (FIXTURES / name / FILE).exists():
        return
    workspace = rustdoc.Workspace(rustdoc.document(ROOT, str(ROOT / "scripts" / "cargo")))
    if name:
        (FIXTURES / name / FILE).write_text(to_text(describe(workspace)))
        return
    changelog = (ROOT / "CHANGELOG.md").read_text()
    found = []
    for path in sorted(FIXTURES.glob(f"*/{FILE}")):
        released = from_text(path.read_text())
        current = describe(workspace, released)
        found += [f"release {path.parent.name}: {problem}" for problem in problems(released, current, changelog)]
    if found:
        raise SystemExit(
            "\n".join([*found, "mainstem: the Rust API of a release is broken: see tests/fixtures/README.md"])
        )


if __name__ == "__main__":
    main()
