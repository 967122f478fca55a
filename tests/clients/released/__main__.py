"""Pins a release: writes the files that tests/fixtures/NAME lacks, and replaces none. Run by scripts/pin-release."""

import argparse
import json
import os
import shutil
from pathlib import Path

from . import FIXTURES, LAST_RELEASE, LEVELS, interface, write_data


def to_json(recorded: interface.Interface) -> str:
    """One line for each item, so that a diff shows what changed."""
    parts = []
    for part, items in recorded.items():
        assert isinstance(items, dict | list)
        if isinstance(items, dict):
            lines, brackets = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in items.items()], "{}"
        else:
            lines, brackets = [json.dumps(item) for item in items], "[]"
        parts.append(f'  "{part}": {brackets[0]}\n    ' + ",\n    ".join(lines) + f"\n  {brackets[1]}")
    return "{\n" + ",\n".join(parts) + "\n}\n"


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/pin-release", description=__doc__)
    parser.add_argument("binary", type=Path, help="the released binary, built from this checkout")
    parser.add_argument("name", choices=LEVELS, help="the name of the release, as LEVELS has it")
    arguments = parser.parse_args()
    release = FIXTURES / arguments.name
    if not shutil.which("faketime"):
        parser.error("faketime is not installed (Debian package: faketime)")
    if not os.access(arguments.binary, os.X_OK):
        parser.error(f"{arguments.binary} is not an executable")
    os.environ["BROKER_BINARY"] = str(arguments.binary.resolve())
    release.mkdir(exist_ok=True)
    for name, kind in write_data.KINDS.items():
        if not (archive := release / f"{name}.tar.xz").exists():
            write_data.write_fixture(archive, kind, LEVELS[arguments.name])
    if arguments.name == LAST_RELEASE and not (path := release / "interface.json").exists():
        path.write_text(to_json(interface.record(release)))
    for path in sorted(release.iterdir()):
        print(f"{path.stat().st_size:>8} {path}")


if __name__ == "__main__":
    main()
