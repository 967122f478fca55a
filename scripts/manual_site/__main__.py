"""python -m manual_site ROOT BINARY DIRECTORY"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from . import SiteError, check, generated, sources

HERE = Path(__file__).parent


def run_mdbook(book: Path, output: Path) -> None:
    """Fails on a warning too, because mdBook only warns of text such as `<name>`, which a browser would hide."""
    done = subprocess.run(["mdbook", "build", book, "--dest-dir", output], capture_output=True, text=True)
    if done.returncode != 0 or "WARN" in done.stderr or "ERROR" in done.stderr:
        raise SiteError(done.stderr.strip())


def build(root: Path, binary: Path, output: Path) -> None:
    # mdBook empties the directory.
    if output.exists() and any(output.iterdir()) and not (output / ".nojekyll").exists():
        raise SiteError(f"{output} is neither empty nor a site")

    with tempfile.TemporaryDirectory() as directory:
        book = Path(directory)
        for name in ("book.toml", "ranking.js", "style.css"):
            shutil.copy(HERE / name, book)

        sources.write(root, generated.pages(root, binary), book / "src")
        run_mdbook(book, output)

    if faults := check.broken_links(output):
        raise SiteError("\n".join(faults))


def main() -> None:
    root, binary, output = (Path(argument).resolve() for argument in sys.argv[1:])
    try:
        build(root, binary, output)
    except SiteError as error:
        sys.exit("\n".join(f"mainstem: {line}" for line in str(error).splitlines()))

    print(output / "index.html")


main()
