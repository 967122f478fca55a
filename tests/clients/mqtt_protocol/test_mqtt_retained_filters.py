"""Filters with wildcards over so many retained topics that a search skips most of the index."""

import random
from collections.abc import Sequence
from contextlib import closing

import pytest
from paho.mqtt.matcher import MQTTMatcher

from harness.api import Api
from harness.broker import Broker
from harness.packet_client import PUBACK, PacketClient

WINDOW = 200
# These levels are prefixes of each other, with characters that sort before and after the slash.
COMMON_LEVELS = ["", "a", "a-", "a0", "b", "é"]


def retain(broker: Broker, topics: Sequence[str], payload: bytes) -> None:
    with closing(PacketClient(broker.mqtt_addresses()[0], "publisher")) as client:
        for first in range(0, len(topics), WINDOW):
            window = topics[first : first + WINDOW]
            for number, topic in enumerate(window, 1):
                client.send(client.publish_packet(topic, payload, number=number, retain=True))
            client.expect_answers(PUBACK, range(1, len(window) + 1))


def random_topic(dice: random.Random) -> str:
    levels = [dice.choice(["tree", "tree-", "tree0"])]
    for _ in range(dice.choice([0, 1, 2, 2, 3, 3, 4, 18])):
        levels.append(dice.choice(COMMON_LEVELS) if dice.random() < 0.6 else f"a{dice.randrange(3000)}")
    return "/".join(levels)


def random_filter(dice: random.Random, topic: str) -> str:
    levels = ["+" if dice.random() < 0.4 else level for level in topic.split("/")]
    if dice.random() < 0.3:
        levels[dice.randrange(1, len(levels) + 1) :] = ["#"]
    return "/".join(levels)


def test_filters_find_what_plain_matching_finds(broker: Broker) -> None:
    dice = random.Random(1)
    api = Api(broker)
    topics = sorted({random_topic(dice) for _ in range(8000)})
    shuffled = dice.sample(topics, len(topics))
    # Clearing a long run of neighbours makes the index merge its sections.
    cleared = {*topics[500:3000], *shuffled[:1000]}
    for changed, payload, expected in (
        (shuffled, b"x", topics),
        ([topic for topic in shuffled if topic in cleared], b"", sorted({*topics} - cleared)),
    ):
        retain(broker, changed, payload)
        for sample in dice.sample(topics, 60):
            topic_filter = random_filter(dice, sample)
            matcher = MQTTMatcher()
            matcher[topic_filter] = True
            matches = [topic for topic in expected if any(matcher.iter_match(topic))]
            listed = api.items("/mqtt/retained", filter=topic_filter, limit=500)
            assert [item["topic"] for item in listed] == matches, topic_filter
            assert api.get("/mqtt/retained/count", filter=topic_filter) == {"messages": len(matches), "complete": True}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_one_device_among_many_is_on_the_first_page(broker: Broker) -> None:
    """A page ends after 50,000 examined topics, so the search cannot have examined every device."""
    retain(broker, [f"state/{device:05}/v{device}" for device in range(60_000)], b"x")
    page = Api(broker).get("/mqtt/retained", filter="state/+/v59999")
    assert [item["topic"] for item in page["items"]] == ["state/59999/v59999"]
    assert page["next"] is None
    with closing(PacketClient(broker.mqtt_addresses()[0], "subscriber")) as client:
        client.subscribe("+/+/v31234")
        assert client.message().topic == "state/31234/v31234"
