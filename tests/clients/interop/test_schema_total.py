"""The compiled schemas of all topics have a total limit, which rejects only a change that raises the total."""

import json
from concurrent.futures import ThreadPoolExecutor

from harness.api import Api

# Each of these patterns counts as 4 MiB, because a search has room for each group in each state.
LARGE = json.dumps({"pattern": "()" * 15 + "a{6000}"})
FITTING = 15


def test_concurrent_changes_stay_within_the_total_and_a_removal_makes_room(make_broker):
    node = make_broker("schema-total", restartable=True)
    topics = [f"t{number}" for number in range(FITTING + 3)]
    for topic in topics:
        Api(node).post("/topics/create", name=topic, partitions=1)

    def set_large(topic):
        return Api(node).post_status("/schemas/set", topic=topic, source={"files": [{"name": "a.json", "text": LARGE}]})

    with ThreadPoolExecutor(len(topics)) as pool:
        assert set(pool.map(set_large, topics)) == {200, 409}
    # A change that has just been stored may have been counted twice.
    statuses = [set_large(topic) for topic in topics]
    assert sorted(statuses) == [200] * FITTING + [409] * 3
    kept, rejected = topics[statuses.index(200)], topics[statuses.index(409)]

    node.restart()
    assert set_large(rejected) == 409
    Api(node).post("/schemas/set", topic=kept, on_invalid="count")
    Api(node).post("/schemas/remove", topic=kept)
    assert set_large(rejected) == 200
    node.stop()
