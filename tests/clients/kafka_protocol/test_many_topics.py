"""Requests that create, grow or delete more topics than one batch of changes holds."""

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from harness.kafka_connection import KafkaConnection

COUNT = 30
LIMIT_S = 60


def codes(futures):
    errors = {name: future.exception(LIMIT_S) for name, future in futures.items()}
    return {name: error.args[0].code() for name, error in errors.items() if error}


def partition_counts(admin, prefix):
    topics = admin.list_topics(timeout=LIMIT_S).topics
    return {name: len(topic.partitions) for name, topic in topics.items() if name.startswith(prefix)}


def test_each_topic_of_a_large_request_gets_its_own_result(broker):
    admin = AdminClient(broker.librdkafka())
    names = [f"many.{number}" for number in range(COUNT)]
    topics = [NewTopic(name, 1 + number % 2) for number, name in enumerate(names)]
    # One collides within its batch, one with an earlier batch, and one is rejected before any.
    topics[5:5] = [NewTopic("many_3", 1), NewTopic("many!", 1)]
    topics.insert(20, NewTopic("many_4", 1))
    created = admin.create_topics(topics)
    assert codes(created) == dict.fromkeys(["many_3", "many!", "many_4"], KafkaError.TOPIC_EXCEPTION)
    assert partition_counts(admin, "many") == {name: 1 + number % 2 for number, name in enumerate(names)}

    grown = admin.create_partitions([NewPartitions(name, 2) for name in names])
    assert codes(grown) == dict.fromkeys(names[1::2], KafkaError.INVALID_PARTITIONS)
    assert partition_counts(admin, "many") == dict.fromkeys(names, 2)

    deleted = admin.delete_topics([*names[1:12], "many-missing", *names[12:]])
    assert codes(deleted) == {"many-missing": KafkaError.UNKNOWN_TOPIC_OR_PART}
    assert partition_counts(admin, "many") == {names[0]: 2}


def test_auto_created_topics_are_answered_in_order_and_are_open(broker):
    connection = KafkaConnection(broker.ports["kafka"])
    connection.call("Metadata v4", topics=[{"name": "auto.20"}], allow_auto_topic_creation=True)
    names = [f"auto.{number}" for number in range(COUNT)]
    asked = [*names[:5], "auto_2", "auto!", *names[5:]]
    answer = connection.call("Metadata v4", topics=[{"name": name} for name in asked], allow_auto_topic_creation=True)
    assert [(topic["name"], topic["error_code"]) for topic in answer["topics"]] == [
        (name, 0 if name in names else KafkaError.TOPIC_EXCEPTION) for name in asked
    ]
    latest = [{"name": name, "partitions": [{"partition_index": 0, "timestamp": -1}]} for name in names]
    topics = connection.call("ListOffsets v1", replica_id=-1, topics=latest)["topics"]
    assert [(p["error_code"], p["offset"]) for topic in topics for p in topic["partitions"]] == [(0, 0)] * COUNT
