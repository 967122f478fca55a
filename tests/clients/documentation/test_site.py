"""`make docs` builds a site whose search finds the manual's pages, and fails on a broken link."""

import shutil
import subprocess
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from harness.broker import binary
from released import ROOT

SEARCHES = {
    "authentication": "docs/tasks/security.html",
    "TLS": "docs/tasks/security.html",
    "bridge": "docs/tasks/links.html",
    "PostgreSQL": "docs/tasks/databases.html",
    "high availability": "docs/tasks/setup.html",
    "cluster": "docs/tasks/setup.html",
    "backup": "docs/tasks/backups.html",
    "rolling restart": "docs/tasks/upgrading.html",
    "getting started": "docs/start/tutorial.html",
    "add a node": "docs/tasks/routine.html",
    "reset password": "docs/tasks/security.html",
    "last will": "docs/concepts/sessions.html",
    "ports": "docs/start/clients.html",
    "mqtt.linger.ms": "docs/reference/all-keys.html",
    "mainstem topic trim": "docs/reference/all-commands.html",
}
# The search's settings name the changelog, the decisions, the internals and other files, so each must exist.
SMALL_MANUAL = {
    "README.md": "# Home\n\n[Changes](CHANGELOG.md), [keys](config/mainstem.toml)\n",
    "CHANGELOG.md": "# Changelog\n",
    "config/mainstem.toml": "# Keys.\n\n# The id.\n# Allowed: 1. Environment: MAINSTEM_NODE_ID\n#node.id = 1\n",
    "docs/README.md": "# Manual\n\n## Pages\n\n[A](reference/cli.md) [B](reference/configuration.md)\n"
    "[C](decisions/README.md) [D](internals/README.md)\n",
    "docs/decisions/README.md": "# Decisions\n",
    "docs/internals/README.md": "# Internals\n",
    "docs/reference/cli.md": "# Command line\n",
    "docs/reference/configuration.md": '# Configuration\n\n<a id="former"></a>\n\n## Topic configs\n',
    "examples/README.md": "# Examples\n\n## Fleet\n",
    "examples/fleet/setup.toml": "topics = []\n",
    # Asking the real binary for the help of every command takes seconds.
    "mainstem": """#!/bin/sh
        case $1 in
          config) echo '{"node.id": {"value": "1"}}' ;;
          *) printf 'Connection and output:\\n      --json\\n\\nExamples:\\n' ;;
        esac
    """,
}


def build(root, program, site):
    return subprocess.run([root / "scripts" / "docs", program, site], capture_output=True, text=True)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")
    done = build(ROOT, binary(), directory)
    assert done.returncode == 0, done.stderr
    return directory


@pytest.fixture(scope="module")
def search_page(chromium, site):
    """One page for all searches, because loading the index takes seconds."""
    with chromium.new_page() as page:
        page.goto(f"{(site / 'index.html').as_uri()}?search=backup")
        expect(page.locator("#mdbook-searchresults a").first).to_be_visible()
        yield page


@pytest.fixture
def small_root(tmp_path):
    """A repository with the real scripts and a manual of a few pages."""
    root = tmp_path / "repository"
    shutil.copytree(ROOT / "scripts", root / "scripts")
    for name, text in SMALL_MANUAL.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)

    (root / "mainstem").chmod(0o755)
    return root


def append(path, text):
    with path.open("a") as file:
        file.write(f"\n{text}\n")


@pytest.mark.parametrize("term", SEARCHES)
def test_a_search_finds_the_right_page_first_or_second(search_page, term):
    field = search_page.locator("#mdbook-searchbar")
    field.fill(term)
    # The search starts when a key is released.
    field.press("End")
    expect(search_page.locator("#mdbook-searchresults-header")).to_contain_text(f"'{term}'")

    links = search_page.locator("#mdbook-searchresults a").all()
    found = [urlsplit(link.get_attribute("href")) for link in links[:8]]
    assert SEARCHES[term] in [url.path for url in found[:2]], [f"{url.path}#{url.fragment}" for url in found]


def test_links_reach_a_readme_a_kept_anchor_and_files_outside_the_manual(small_root, tmp_path):
    links = "[a](../../examples/README.md#fleet) [b](configuration.md#former) [c](../../examples/fleet) `[d](code.md)`"
    append(small_root / "docs/reference/cli.md", links)
    done = build(small_root, small_root / "mainstem", tmp_path / "site")

    assert done.returncode == 0, done.stderr
    assert 'href="../../examples/index.html#fleet"' in (tmp_path / "site/docs/reference/cli.html").read_text()
    assert "topics = []" in (tmp_path / "site/files/examples/fleet/setup.toml.html").read_text()


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("docs/reference/cli.md", "[a](gone.md)", "docs/reference/gone.md, which is not in the repository"),
        ("docs/reference/cli.md", "[a](all-keys.md)", "all-keys.md, which is not in the repository"),
        ("docs/reference/cli.md", "[a](#gone)", "#gone, but there is no such anchor"),
        ("docs/reference/cli.md", "[a](../../examples/README.md#gone)", "#gone, but there is no such anchor"),
        ("docs/reference/cli.md", '<img src="gone.png">', "gone.png, which is not in the site"),
        ("docs/reference/cli.md", "Type <name> here.", "<name>"),
        ("docs/reference/new.md", "# New", "docs/reference/new.md is not in the contents"),
        ("config/mainstem.toml", "# Old. Allowed: 1. Environment: OLD\n#old = 1", "describes no key of the binary"),
    ],
)
def test_the_build_fails_on(small_root, tmp_path, name, text, error):
    append(small_root / name, text)
    done = build(small_root, small_root / "mainstem", tmp_path / "site")
    assert done.returncode == 1 and error in done.stderr, done.stderr


def test_the_build_empties_no_other_directory(small_root):
    done = build(small_root, small_root / "mainstem", small_root / "examples")
    assert done.returncode == 1 and (small_root / "examples/README.md").exists()
