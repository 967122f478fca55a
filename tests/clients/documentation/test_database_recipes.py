"""The page on databases shows the recipes of examples/databases, which `make suites SUITE=sinks` runs."""

import pytest

from manual.shell import FENCED
from released import ROOT

PAGE = ROOT / "docs" / "tasks" / "databases.md"
# The page only links to the worker's configuration.
RECIPES = sorted(path for path in (ROOT / "examples" / "databases").iterdir() if path.name != "worker.properties")


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: recipe.name)
def test_the_page_shows_the_recipe_unchanged(recipe):
    assert recipe.read_text() in [text for _, text in FENCED.findall(PAGE.read_text())]
