"""The manual describes today's product: its links resolve, its commands exist, and it cites no commit."""

import re
import subprocess
from functools import cache

import pytest

from harness.broker import binary
from released import FIXTURES, ROOT

PAGES = sorted(
    {*ROOT.glob("*.md"), *(page for top in ("docs", "bench", "examples") for page in (ROOT / top).rglob("*.md"))}
    | {FIXTURES / "README.md", ROOT / "tests" / "README.md", ROOT / "scripts" / "README.md"}
)
MANUAL = [page for page in PAGES if page.parent.name != "decisions"]
SETTINGS = {"num.partitions": "1"}
FENCED = re.compile(r"^ *```.*?^ *```", re.S | re.M)
PAGE_WORDS_MAX = 1_500


def code(page):
    """The lines of a page's code blocks, without comments, and its inline code."""
    text = page.read_text()
    lines = [line.partition("# ")[0] for block in FENCED.findall(text) for line in block.splitlines()]
    return lines + re.findall(r"`([^`]+)`", FENCED.sub("", text))


def anchors(page):
    """The anchors of the headings, and those that `<a id="name"></a>` sets."""
    text = FENCED.sub("", page.read_text())
    headings = re.findall(r"^#+ (.*)", text, re.M)
    kept = re.findall(r'<a (?:id|name)="([^"]+)">', text)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings} | set(kept)


def cited(pattern, pages=PAGES):
    """Each match of `pattern` in the code of the pages, with a page that has it."""
    found = {match: page.name for page in pages for line in code(page) for match in re.findall(pattern, line)}
    assert found, f"nothing matches {pattern}"
    return found.items()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page):
    for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", FENCED.sub("", page.read_text())):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_the_pages_that_other_files_name_exist():
    # Fixtures hold the texts of releases, and the site has pages of its own.
    left_out = [":!*.md", ":!tests/fixtures", ":!scripts/manual_site/generated.py", ":!*/test_site.py"]
    search = ["git", "grep", "-IohE", r"\bdocs/[A-Za-z0-9/-]+\.md(#[a-z0-9_-]+)?", "--", *left_out]
    for link in set(subprocess.check_output(search, cwd=ROOT, text=True).split()):
        path, _, anchor = link.partition("#")
        assert (ROOT / path).exists(), link
        assert not anchor or anchor in anchors(ROOT / path), link


def test_each_guide_stays_short():
    guides = [page for page in PAGES if page.parent.name in ("start", "concepts", "tasks")]
    too_long = {page.name: words for page in guides if (words := len(page.read_text().split())) > PAGE_WORDS_MAX}
    assert guides and not too_long, "split the page, or move its details to docs/reference; do not compress sentences"


@pytest.mark.default_journals
@pytest.mark.default_timers
def test_the_readme_tour_runs_as_written(broker):
    tour = re.search(r"## Tour.*?```sh\n(.*?)```", (ROOT / "README.md").read_text(), re.S).group(1)
    tour = tour.replace("127.0.0.1:9092", broker.bootstrap).replace(":9404", f":{broker.ports['admin']}")
    tour = re.sub(r"^mosquitto_[ps]ub", rf"\g<0> -p {broker.mqtt_port}", tour, flags=re.M)
    printed = []
    # The subscriber in the background is test_first_light.py's.
    for line in re.findall(r"^[a-z].*[^&\n]$", tour, re.M):
        done = subprocess.run(line, shell=True, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        printed.append(done.stdout)
    assert [text for text in printed if text][:3] == ["kitchen/temp 21.5\n", "21.5\n19\n", "sensors/attic/temp 14\n"]
    assert printed[-3] == "sensors/kitchen/temp 21.5\nsensors/attic/temp 14\n"
    assert "mainstem_uptime_seconds" in printed[-2] and '"ready": true' in printed[-1]


def test_every_decision_is_in_the_index():
    directory = ROOT / "docs" / "decisions"
    index = (directory / "README.md").read_text()
    assert [page.name for page in directory.glob("0*.md") if page.name not in index] == []


def test_make_targets_exist():
    rules = (ROOT / "Makefile").read_text() + (ROOT / "deploy/release.mk").read_text()
    targets = re.findall(r"^([a-z-]+):", rules, re.M)
    assert [found for found in cited(r"(?:^|[ (])make (?:-s )?([a-z][a-z-]*)") if found[0] not in targets] == []


def test_make_help_begins_with_the_everyday_targets_and_fits_100_columns():
    text = subprocess.check_output(["make", "-s", "help"], cwd=ROOT, text=True)
    listed = re.findall(r"^  ([a-z-]+) ", text, re.M)
    rules = (ROOT / "Makefile").read_text() + (ROOT / "deploy/release.mk").read_text()

    assert listed[:5] == ["demo", "run", "unit", "test", "lint"]
    assert sorted(listed) == sorted(re.findall(r"^([a-z-]+):.*## ", rules, re.M))
    assert max(map(len, text.splitlines())) <= 100


def test_scripts_exist():
    assert [found for found in cited(r"\bscripts/[\w.-]+") if not (ROOT / found[0]).exists()] == []


@cache
def help_of(*words):
    return subprocess.run([binary(), *words, "--help"], capture_output=True, text=True)


def test_commands_and_flags_exist():
    # "mainstem peers, ..." is a constant of the inter-node handshake.
    for line, page in cited(r"(?:^|[ (])mainstem (?!peers, )([a-z][^|;&>)]*)", MANUAL):
        words = re.match(r"(mqtt (?=route))?[a-z]+( [a-z]+(?![\w./-]))?", line).group().split()
        shown = help_of(*words)
        assert shown.returncode == 0, f"{page}: mainstem {line}"
        for flag in re.findall(r"--[a-z-]+", line):
            assert re.search(rf"{flag}(?![a-z-])", shown.stdout), f"{page}: mainstem {line}"


def test_the_manual_cites_no_commit_but_releases():
    releases = {path.name for path in FIXTURES.iterdir()}
    for page in MANUAL:
        hashes = re.findall(r"\b(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{7}\b", page.read_text())
        assert set(hashes) <= releases, page.name
