"""The public items of a workspace as rustdoc's JSON describes them, with re-exports followed across its crates."""

import json
import os
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from . import ROOT

# The version of rustdoc's JSON that the toolchain of rust-toolchain.toml writes.
FORMAT_VERSION = 57
# The crates in these directories are tools of the project, and promise nothing.
TOOL_DIRECTORIES = ("tests", "bench")
FEATURES = "mainstem-features"
Json = dict[str, Any]


class Definition(NamedTuple):
    """The place where an item is defined, perhaps in a private module. All crates know the item by it."""

    path: tuple[str, ...]
    kind: str


class Crate:
    """One file of rustdoc's. Its ids mean nothing in another file."""

    def __init__(self, path: Path) -> None:
        document = json.loads(path.read_text())
        if document["format_version"] != FORMAT_VERSION:
            raise SystemExit(f"{path} has format {document['format_version']}, but {__file__} reads {FORMAT_VERSION}")
        self.items: dict[int, Json] = {int(key): item for key, item in document["index"].items()}
        self.definitions = {
            int(key): Definition(tuple(entry["path"]), entry["kind"]) for key, entry in document["paths"].items()
        }
        self.root = self.definitions[document["root"]]
        # A private module has no path, but a glob can export its items.
        for key, item in self.items.items():
            if "module" in item["inner"]:
                self.definitions.setdefault(key, Definition((*self.root.path, f"#{key}"), "module"))

    def present(self, ids: Iterable[int | None]) -> list[Json]:
        """The items with these ids. Rustdoc leaves out the private and the hidden ones."""
        return [self.items[one] for one in ids if one in self.items]


class Workspace:
    def __init__(self, files: Iterable[Path]) -> None:
        self.crates = [Crate(path) for path in files]
        self.names = {crate.root.path[0] for crate in self.crates}
        self.items = {
            crate.definitions[key]: (crate, item)
            for crate in self.crates
            for key, item in crate.items.items()
            if item["crate_id"] == 0 and key in crate.definitions
        }
        self.public_paths: dict[Definition, list[str]] = defaultdict(list)
        for crate in self.crates:
            self._walk(crate.root.path[0], crate.root, ())

    def _walk(self, path: str, definition: Definition, parents: tuple[Definition, ...]) -> None:
        self.public_paths[definition].append(path)
        if definition.kind == "module" and definition not in parents:
            for name, child in self._exports(definition, ()):
                self._walk(f"{path}::{name}", child, (*parents, definition))

    def _exports(self, parent: Definition, importers: tuple[Definition, ...]) -> Iterator[tuple[str, Definition]]:
        """The names in a module, or the variants of an enum. Two modules may import each other by globs."""
        if parent not in self.items or parent in importers:
            return
        crate, item = self.items[parent]
        _, inner = variant(item["inner"])
        named: set[tuple[str, Definition]] = set()
        globbed: set[tuple[str, Definition]] = set()
        for child in crate.present(inner.get("items") or inner.get("variants", [])):
            use = child["inner"].get("use")
            target = crate.definitions.get((use or child)["id"])
            if target is None or child["inner"].get("module", {}).get("is_stripped"):
                continue
            if use and use["is_glob"]:
                globbed.update(self._exports(target, (*importers, parent)))
            else:
                named.add(((use or child)["name"], target))
        shadowed = {(name, _namespace(target)) for name, target in named}
        yield from named
        yield from ((name, target) for name, target in globbed if (name, _namespace(target)) not in shadowed)


def _namespace(definition: Definition) -> str:
    return {"function": "value", "constant": "value", "static": "value", "macro": "macro"}.get(definition.kind, "type")


def variant(value: str | Json) -> tuple[str, Any]:
    """The name and the content of an enum's variant, as serde writes it."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def document(root: Path, cargo: str) -> list[Path]:
    """Runs rustdoc on the production libraries of the workspace at `root` that have changed, and returns all files."""
    listing = subprocess.check_output([cargo, "metadata", "--no-deps", "--format-version=1"], cwd=root)
    metadata = json.loads(listing)
    libraries = {
        package["name"]: target["name"]
        for package in metadata["packages"]
        for target in package["targets"]
        if "lib" in target["kind"] and Path(package["manifest_path"]).relative_to(root).parts[0] not in TOOL_DIRECTORIES
    }
    # With --examples and the package of features, the dependencies are those that clippy has checked already.
    selected = [*libraries, *(package["name"] for package in metadata["packages"] if package["name"] == FEATURES)]
    command = [cargo, "doc", "--no-deps", "--lib", "--examples", *(f"--package={name}" for name in selected)]
    environment = {**os.environ, "RUSTDOC": str(ROOT / "scripts" / "rustdoc-json")}
    if subprocess.run(command, cwd=root, env=environment, check=False).returncode != 0:
        raise SystemExit("mainstem: cargo doc failed")
    return [Path(metadata["target_directory"], "doc", f"{name}.json") for name in libraries.values()]
