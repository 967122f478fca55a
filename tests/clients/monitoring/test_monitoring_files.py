"""The dashboard and the alert rules agree with the manual, and promtool shows each alert firing."""

import re
import shutil
import subprocess

import pytest

from documentation.test_docs import anchors
from harness.prometheus import DEPLOY, LIMIT_S, PANELS, QUERIES, RULES, SELECTOR, read
from released import ROOT, metrics_page

each_rule = pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["alert"])


def promtool(*arguments, directory=DEPLOY / "prometheus"):
    done = subprocess.run(["promtool", *arguments], cwd=directory, capture_output=True, text=True, timeout=2 * LIMIT_S)
    assert done.returncode == 0, done.stdout + done.stderr


def documented():
    """The name of each series in docs/reference/metrics.md -> its labels."""
    series = {}
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \|(.*?)\|", metrics_page.PAGE.read_text(), re.M):
        names = set(re.findall(r"\w+", labels))
        if kind == "histogram":
            series |= {f"{name}_bucket": names | {"le"}, f"{name}_sum": names, f"{name}_count": names}
        else:
            series[name] = names
    return series


def test_queries_use_only_documented_metrics_and_labels():
    series = documented()
    for expression in (one["expr"] for one in (*QUERIES, *RULES)):
        names = {name for name, _ in SELECTOR.findall(expression)}
        assert names <= series.keys(), expression
        assert names or "up{" in expression, expression
        known = {"job", "namespace", "instance"}.union(*(series[name] for name in names))
        if "ALERTS{" in expression:
            known |= {"alertname", "alertstate"}
        matched = re.findall(r'(\w+)[=!]~?=?"', expression)
        grouped = re.findall(r"\w+", " ".join(re.findall(r"\bby \((.*?)\)", expression)))
        assert {*matched, *grouped} <= known, expression


def test_no_query_makes_up_a_value_for_a_missing_series():
    assert [query["expr"] for query in QUERIES if re.search(r"\b(or|vector|absent)\b", query["expr"])] == []


def test_panels_are_described_and_follow_the_variables():
    for panel in PANELS:
        assert panel["description"] and panel["fieldConfig"]["defaults"]["unit"], panel["title"]
        assert panel["datasource"]["uid"] == "${datasource}", panel["title"]
    for query in QUERIES:
        assert all('job="$job"' in matchers for _, matchers in SELECTOR.findall(query["expr"])), query["expr"]


@each_rule
def test_alert_links_to_its_procedure_as_the_manual_does(rule):
    base, _, link = rule["annotations"]["runbook_url"].partition("/docs/")
    page, anchor = link.split("#")
    assert base == "file:///usr/share/doc/mainstem"
    assert anchor in anchors(ROOT / "docs" / page)
    assert rule["annotations"]["summary"]
    heading, named = re.fullmatch(r'See "(.+)" in Mainstem.s docs/(.+)\.', rule["annotations"]["description"]).groups()
    assert (named, heading.lower().replace(" ", "-")) == (page, anchor)
    assert f"# {heading}\n" in (ROOT / "docs" / page).read_text()
    relative = f"../{link}".removeprefix("../reference/").removeprefix("alerts.md")
    row = f"| [`{rule['alert']}`]({relative}) | {rule['labels']['severity']} |"
    assert row in (ROOT / "docs" / "reference" / "alerts.md").read_text()


@each_rule
def test_alert_has_a_case_that_fires_and_one_that_does_not(rule):
    cases = [case for test in read("alerts.test.yaml")["tests"] for case in test["alert_rule_test"]]
    assert {bool(case["exp_alerts"]) for case in cases if case["alertname"] == rule["alert"]} == {True, False}


def test_promtool_accepts_the_rules_and_the_example_configuration():
    promtool("check", "rules", "alerts.yaml")
    promtool("check", "config", "--syntax-only", "prometheus.yaml")


def test_promtool_passes_the_rule_tests():
    promtool("test", "rules", "alerts.test.yaml")


@pytest.mark.long
def test_the_manuals_sed_step_moves_every_link_and_keeps_the_rule_tests_passing(tmp_path):
    copy = shutil.copytree(DEPLOY / "prometheus", tmp_path / "prometheus")
    (step,) = re.findall(r"^sed .*", (ROOT / "docs" / "reference" / "alerts.md").read_text(), re.M)
    subprocess.run(step, shell=True, cwd=copy, check=True, timeout=LIMIT_S)
    links = [rule["annotations"]["runbook_url"].partition("/docs/")[2] for rule in RULES]
    moved = re.findall(r"runbook_url: (.*)", (copy / "alerts.yaml").read_text())
    assert moved == [f"https://git.example.com/mainstem/docs/{link}" for link in links]
    promtool("test", "rules", "alerts.test.yaml", directory=copy)
