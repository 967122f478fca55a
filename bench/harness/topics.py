"""Topics of a broker or a cluster, made and deleted with librdkafka's admin client."""

import time

LIMIT_S = 20.0

# So that the data of one round is off the disk soon after its topic.
CONFIGS = {"file.delete.delay.ms": "1000"}


def admin(port):
    """The client. Kept by who uses it: an answer is lost with it."""
    from confluent_kafka.admin import AdminClient

    # Warnings and worse: at its end it tells of events that nobody waits for.
    return AdminClient({"bootstrap.servers": f"127.0.0.1:{port}", "log_level": 4})


def create(port, name, configs, placement=((None,),)):
    """A topic with a partition for each entry of `placement`, which are its brokers, the preferred leader
    first, or as many None for any. Returns when each partition leads and has all replicas in sync."""
    from confluent_kafka.admin import NewTopic

    client, config = admin(port), {**CONFIGS, **configs}
    count, replicas = len(placement), len(placement[0])
    if placement[0][0] is None:
        topic = NewTopic(name, count, replicas, config=config)
    else:
        topic = NewTopic(
            name, count, replica_assignment=[list(brokers) for brokers in placement], config=config
        )
    client.create_topics([topic], operation_timeout=LIMIT_S)[name].result(LIMIT_S)
    deadline = time.monotonic() + LIMIT_S
    while True:
        found = client.list_topics(name, timeout=LIMIT_S).topics[name]
        partitions = found.partitions.values()
        if (
            found.error is None
            and len(partitions) == count
            and all(one.leader >= 0 and len(one.isrs) == replicas for one in partitions)
        ):
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"topic {name} is not whole: {found.error}")
        time.sleep(0.05)


def delete(port, name):
    """Deletes and waits for the answer."""
    from confluent_kafka import KafkaError, KafkaException

    client = admin(port)
    try:
        client.delete_topics([name], operation_timeout=LIMIT_S)[name].result(LIMIT_S)
    except KafkaException as error:
        # A request that was sent again finds the topic gone.
        if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
            raise
