"""Every shell block of the README, the concepts and the tasks runs, unless manual/pages.py says why it cannot."""

import re

import pytest

from documentation import test_tutorial
from manual import shell
from manual.pages import PAGES
from released import ROOT

PATHS = [ROOT / "README.md", *ROOT.glob("docs/concepts/*.md"), *ROOT.glob("docs/tasks/*.md")]
NAMES = sorted(str(path.relative_to(ROOT)) for path in PATHS)


def page_of(name):
    return PAGES.get(name, shell.Page())


@pytest.mark.parametrize("name", [name for name in NAMES if shell.runnable(ROOT / name, page_of(name))])
def test_the_page_runs_as_written(name, tmp_path):
    page = page_of(name)
    printed = shell.run(shell.script(ROOT / name, page), tmp_path, is_tour=name == "README.md")
    assert [pattern for pattern in page.prints if not re.search(pattern, printed, re.M)] == [], printed[-3000:]


@pytest.mark.parametrize("name", PAGES)
def test_each_exemption_and_preparation_names_exactly_one_block(name):
    page = PAGES[name]
    blocks = shell.blocks(ROOT / name)
    counts = {text: sum(text in block for block in blocks) for text in (*page.exempt, *page.before)}
    assert counts == dict.fromkeys(counts, 1)


def test_the_tutorials_own_test_sees_every_block():
    steps = test_tutorial.STEP.findall(test_tutorial.PAGE.read_text())
    assert [commands for commands, _ in steps] == shell.blocks(test_tutorial.PAGE)


def test_a_new_block_fails_unless_it_runs(tmp_path):
    path = tmp_path / "page.md"
    path.write_text("1. A step:\n   ```sh\n   mainstem topic rename a b\n   ```\n")
    with pytest.raises(AssertionError, match="failed: mainstem topic rename a b"):
        shell.run(shell.script(path, shell.Page(given="")), tmp_path)
    path.write_text("```console\n$ sudo true\n```\n")
    with pytest.raises(AssertionError, match="a block has sudo"):
        shell.script(path, shell.Page())
