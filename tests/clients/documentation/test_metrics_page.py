"""docs/reference/metrics.md lists every metric, as the binary describes it."""

import re

from released import metrics, metrics_page

REGENERATE = "run scripts/metrics-doc"


def test_page_is_what_the_binary_reports(tmp_path):
    assert metrics_page.PAGE.read_text() == metrics_page.generate(tmp_path), f"the page is stale: {REGENERATE}"


def test_page_lists_exactly_the_metrics_of_the_sources():
    listed = set(re.findall(r"^\| `(\w+)` \|", metrics_page.PAGE.read_text(), re.MULTILINE))
    assert metrics.in_sources() == listed, REGENERATE


def test_metrics_are_found_anywhere_but_in_tests(tmp_path):
    files = {
        "a/b/Cargo.toml": '[package]\nname = "mainstem-b"\n',
        "a/b/src/c.rs": '#[cfg(test)]\nmod tests;\nf("mainstem_one_total", HELP); target("mainstem_b");',
        "d.rs": 'f(\n"mainstem_two",\n"Help");\n#[cfg(test)]\nmod tests {\nf("mainstem_fake");\n}',
        "a/b/tests/e.rs": 'f("mainstem_fake");',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert metrics.in_sources(tmp_path) == {"mainstem_one_total", "mainstem_two"}
