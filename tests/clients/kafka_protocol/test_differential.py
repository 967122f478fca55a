"""Mainstem answers as Apache Kafka does, but for the differences that docs/internals/kafka-answers.md explains."""

from functools import cache

import pytest

import differential
from differential import answers
from differential.cases import SCENARIOS
from differential.codec import api_name
from differential.session import Session, request

SETTINGS = differential.SETTINGS
KAFKA = answers.recorded()


@pytest.fixture(scope="module")
def differences(broker):
    """A function that runs a scenario, once, and returns where its answers differ from Kafka's."""

    @cache
    def run(scenario):
        session = Session(broker.ports["kafka"])
        SCENARIOS[scenario](session)
        kafka = KAFKA.get(scenario, {})
        assert list(session.answers) == list(kafka), "the cases have changed: run scripts/record-kafka"
        return [found for case in kafka for found in answers.differences(case, kafka[case], session.answers[case])]

    return run


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_every_difference_is_explained(differences, scenario):
    listed = answers.explanations()
    unexplained = [found for found in differences(scenario) if not any(row.matches(found) for row in listed)]
    if unexplained:
        advice = "fix these, or list them in docs/internals/kafka-answers.md:"
        pytest.fail("\n".join([advice, *map(str, unexplained)]), pytrace=False)


def test_every_listed_difference_exists(differences):
    found = [one for scenario in SCENARIOS for one in differences(scenario)]
    listed = answers.explanations()
    assert listed
    for row in listed:
        gone = {*row.cases, *row.fields}.difference(*map(row.matches, found))
        assert not gone, "no answer differs there any more: remove it from docs/internals/kafka-answers.md"


def test_every_advertised_api_has_cases_in_its_oldest_and_newest_version(broker):
    assert list(KAFKA) == list(SCENARIOS), "the scenarios have changed: run scripts/record-kafka"
    covered = {tuple(request(case)) for cases in KAFKA.values() for case in cases}
    advertised = Session(broker.ports["kafka"]).call("ApiVersions v0")["api_keys"]
    wanted = {(api_name(api["api_key"]), api[end]) for api in advertised for end in ("min_version", "max_version")}
    assert sorted(wanted - covered) == []
