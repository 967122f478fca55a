"""Kafka Connect and MirrorMaker 2 lose nothing while their workers and the brokers are killed."""

import json
import os
import re
import urllib.request
from contextlib import ExitStack, suppress

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ConfigSource, NewPartitions

from differential import ROOT
from harness.broker import free_ports
from harness.mqtt_link import publish_all
from harness.tier_objects import alter
from harness.wait import until

from .brokers import PARTITIONS, apache_kafka, under_test
from .jvm import LIMIT_S, Program, write_properties
from .pipeline import Feed, Output, Record, Writer, assert_same, committed, kill_brokers, read

SOFTWARE = "Kafka Connect and MirrorMaker 2 4.3.1"
CHECKS = (
    "Two distributed workers with exactly-once file sources, and file sinks of both group protocols, on three nodes;"
    " both workers and each node are killed. The [migration](../start/from-kafka.md) from Apache Kafka,"
    " with MirrorMaker and"
    " Mainstem killed: records, partitions, configs and group offsets. Topics of devices are mirrored into Apache Kafka"
)

# === Connect ===

WORKER = {
    "group.id": "connect",
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "org.apache.kafka.connect.storage.StringConverter",
    "exactly.once.source.support": "enabled",
    "consumer.isolation.level": "read_committed",
    "offset.flush.interval.ms": 1000,
    "scheduled.rebalance.max.delay.ms": 0,
    "plugin.discovery": "service_load",
    **{f"{kind}.storage.topic": f"connect-{kind}" for kind in ("config", "offset", "status")},
    **{f"{kind}.storage.replication.factor": -1 for kind in ("config", "offset", "status")},
}
TRANSFORMS = {
    "wrap": {"type": "org.apache.kafka.connect.transforms.HoistField$Value", "field": "line"},
    "key": {"type": "org.apache.kafka.connect.transforms.ValueToKey", "fields": "line"},
    "unwrap": {"type": "org.apache.kafka.connect.transforms.ExtractField$Value", "field": "line"},
}
# The files, and how the sink of each joins its group.
FILES = {
    "left": {"group.protocol": "classic", "session.timeout.ms": "6000", "heartbeat.interval.ms": "1000"},
    "right": {"group.protocol": "consumer"},
}


class Worker(Program):
    def __init__(self, directory, brokers):
        super().__init__(directory, "connect", "org.apache.kafka.connect.cli.ConnectDistributed")
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        config = WORKER | {"bootstrap.servers": brokers.bootstrap, "listeners": f"http://{self.address}"}
        self.arguments = [write_properties(directory / "worker.properties", config)]

    def rest(self, method, path, body=None):
        """The answer, or None while the worker starts or rebalances."""
        data = body and json.dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"http://{self.address}{path}", data, headers, method=method)
        with suppress(OSError), urllib.request.urlopen(request, timeout=LIMIT_S) as answer:
            return json.load(answer)
        return None

    def create(self, name, config):
        self.until(lambda: self.rest("PUT", f"/connectors/{name}/config", config), f"the connector {name}")

    def owners(self):
        """The address of the worker that runs each connector's task."""
        found = self.rest("GET", "/connectors?expand=status") or {}
        tasks = [(name, task) for name, connector in found.items() for task in connector["status"]["tasks"]]
        assert not [task for _, task in tasks if task["state"] == "FAILED"]
        return {name: task["worker_id"] for name, task in tasks if task["state"] == "RUNNING"}

    def wait_for_tasks(self, workers):
        """Waits until all tasks run, and each of `workers` has some. Returns their owners."""

        def settled():
            owners = self.owners()
            is_spread = set(owners.values()) == {worker.address for worker in workers}
            return owners if is_spread and len(owners) == 2 * len(FILES) else None

        return self.until(settled, f"tasks on {len(workers)} workers")


def connectors(directory, name):
    source = {
        "connector.class": "FileStreamSource",
        "file": str(directory / f"{name}.in"),
        "topic": name,
        "exactly.once.support": "required",
        "transaction.boundary": "interval",
        "transaction.boundary.interval.ms": "2000",
        # Each line becomes its own key. Without keys, the records would stick to one partition.
        "transforms": ",".join(TRANSFORMS),
        **{f"transforms.{step}.{key}": value for step, each in TRANSFORMS.items() for key, value in each.items()},
    }
    sink = {"connector.class": "FileStreamSink", "file": str(directory / f"{name}.out"), "topics": name}
    sink |= {f"consumer.override.{key}": value for key, value in FILES[name].items()}
    return {f"{name}-source": source, f"{name}-sink": sink}


def line(name, number):
    return f"{name} {number} {'x' * (number % 50)}"


def number_of(text):
    return int(text.split()[1])


def append_line(directory, number):
    for name in FILES:
        with (directory / f"{name}.in").open("a") as file:
            file.write(line(name, number) + "\n")


def sunk(directory, name):
    return (directory / f"{name}.out").read_text().splitlines()


def verify_copies(directory, output, count):
    """The topic has each line once, and the sink's file has each at least once, both in the order of a partition."""
    records = output.verify()
    lines = [record.value.decode() for record in records]
    assert_same(sorted(lines, key=number_of), [line(output.topic, n) for n in range(count)], output.topic)
    first_copies = list(dict.fromkeys(sunk(directory, output.topic)))
    assert len(first_copies) == count
    for partition in range(PARTITIONS):
        own = [record.value.decode() for record in records if record.partition == partition]
        assert_same(own, sorted(own, key=number_of), f"partition {partition}")
        members = set(own)
        assert_same([text for text in first_copies if text in members], own, f"the sink of partition {partition}")


def test_connectors_outlive_their_workers(request, summary):
    directory = request.session.directory / "connect"
    with under_test(request, directory, 3) as brokers, ExitStack() as stack:
        brokers.create_topics(*FILES)
        workers = [Worker(directory / f"worker-{number}", brokers) for number in (1, 2)]
        for worker in workers:
            stack.callback(worker.kill)
            worker.start(worker.arguments)
        outputs = [stack.enter_context(Output(brokers, name)) for name in FILES]
        with Feed(lambda number: append_line(directory, number)) as feed:
            for worker in workers:
                worker.until(lambda worker=worker: worker.rest("GET", "/health"), "a healthy worker")
            for name in FILES:
                for connector, config in connectors(directory, name).items():
                    workers[0].create(connector, config)
            outputs[0].wait_for_progress(workers[0])
            owner = workers[0].wait_for_tasks(workers)["left-source"]
            first, second = sorted(workers, key=lambda worker: worker.address != owner)

            outputs[0].kill_in_transaction(first)
            second.wait_for_tasks([second])
            outputs[0].wait_for_progress(second)
            kills = kill_brokers(brokers, second, outputs[1])

            # This one runs every task. The other has only the internal topics to continue from.
            outputs[1].kill_in_transaction(second)
            first.start(first.arguments)
            first.wait_for_tasks([first])
            outputs[1].wait_for_progress(first)
        for output in outputs:
            output.wait_for_count(first, feed.count)
            first.until(lambda name=output.topic: len(set(sunk(directory, name))) >= feed.count, "the sink's file")
            verify_copies(directory, output, feed.count)
    for worker in workers:
        worker.assert_no_broker_faults()
    summary(f"Connect: sources exact and sinks complete through {kills + 2} kills.")


# === MirrorMaker 2 ===

CONFIGS = {
    "orders": {"retention.ms": "-1", "max.message.bytes": "2000000", "compression.type": "zstd"},
    "profiles": {"cleanup.policy": "compact", "min.compaction.lag.ms": "31536000000000", "segment.ms": "86400000"},
}
FIRST_TIMESTAMP = 1_600_000_000_000
# What Kafka holds before mirroring starts.
HISTORY = 2000


def guide_config(kafka, mainstem):
    """The configuration in docs/start/from-kafka.md, with other addresses and intervals."""
    block = re.search(r"```properties\n(.*?)```", (ROOT / "docs" / "start" / "from-kafka.md").read_text(), re.S)[1]
    config = dict(re.findall(r"^([^#\s]+) = (.*)$", block, re.M))
    assert len(config) == len(re.findall(r"^[^#\n]", block, re.M))
    changes = {
        "kafka.bootstrap.servers": kafka.bootstrap,
        "mainstem.bootstrap.servers": mainstem.bootstrap,
        "listeners": f"http://127.0.0.1:{free_ports(1)[0]}",
        **{key: 2 for key in config if key.endswith(".interval.seconds")},
    }
    assert changes.keys() <= config.keys()
    return config | changes


def content(topic, number):
    """Null keys, tombstones, empty and binary values, repeated and null headers, and timestamps out of order."""
    return {
        "key": None if topic == "orders" and number % 11 == 0 else b"key-%d" % (number % 97),
        "value": None if number % 13 == 0 else bytes([number % 256]) * (number % 200),
        "headers": [("number", b"%d" % number), ("trace", b"\0\xff"), ("trace", None)][: 1 + number % 3],
        "timestamp": FIRST_TIMESTAMP + number * 1000 - number % 7 * 5000,
    }


def partition_of(number):
    """Unrelated to the key, so that a copy that is partitioned again shows."""
    return number // 2 % PARTITIONS


def send(writer, number):
    for topic in CONFIGS:
        writer.send(topic, partition_of(number), **content(topic, number))


def assert_contents(records, topic, numbers):
    found = [record._replace(offset=None) for record in sorted(records, key=lambda record: record.partition)]
    expected = [Record(partition_of(n), None, **content(topic, n)) for n in sorted(numbers, key=partition_of)]
    assert_same(found, expected, topic)


def write_aborted(kafka):
    producer = Producer(kafka.client_config() | {"transactional.id": "aborted"})
    producer.init_transactions(LIMIT_S)
    producer.begin_transaction()
    for number in range(300):
        producer.produce("orders", b"aborted", partition=partition_of(number))
    assert producer.flush(LIMIT_S) == 0
    producer.abort_transaction(LIMIT_S)


def consume(brokers, group, is_enough, reset="error"):
    """Reads `orders` as a member of `group` until the records are enough, commits, and leaves."""
    config = {"group.id": group, "auto.offset.reset": reset, "isolation.level": "read_committed"}
    consumer = Consumer(brokers.client_config() | config | {"enable.auto.commit": False})
    records = []

    def has_enough():
        records.extend(map(Record.of, consumer.consume(100, 0.05)))
        return is_enough(records)

    try:
        consumer.subscribe(["orders"])
        until(has_enough, f"the records of {group}", LIMIT_S, every_s=0)
        consumer.commit(asynchronous=False)
    finally:
        consumer.close()
    return records


def numbers(records):
    return [int(record.headers[0][1]) for record in records]


def topic_configs(brokers, topic):
    admin = brokers.admin()
    (future,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
    own = ConfigSource.DYNAMIC_TOPIC_CONFIG.value
    return {name: entry.value for name, entry in future.result(LIMIT_S).items() if entry.source == own}


def partition_counts(brokers):
    return {name: len(topic.partitions) for name, topic in brokers.admin().list_topics(timeout=LIMIT_S).topics.items()}


def change_topic(kafka, mainstem, mirror):
    """A changed config and a new partition follow, with its records."""
    admin = kafka.admin()
    change = ConfigEntry("segment.ms", "3600000", incremental_operation=AlterConfigOpType.SET)
    altered = admin.incremental_alter_configs([ConfigResource("topic", "profiles", incremental_configs=[change])])
    for future in [*altered.values(), *admin.create_partitions([NewPartitions("profiles", PARTITIONS + 1)]).values()]:
        future.result(LIMIT_S)
    changed = CONFIGS["profiles"] | {"segment.ms": "3600000"}
    mirror.until(lambda: topic_configs(mainstem, "profiles") == changed, "the changed config")
    mirror.until(lambda: partition_counts(mainstem)["profiles"] == PARTITIONS + 1, "the new partition")
    writer = Writer(kafka)
    writer.send("profiles", PARTITIONS, **content("profiles", 1))
    writer.flush()
    expected = Record(PARTITIONS, 0, **content("profiles", 1))
    mirror.until(lambda: read(mainstem, "profiles", partitions=PARTITIONS + 1)[-1] == expected, "its record")


def assert_lost_nothing(before, after, count):
    for partition in range(PARTITIONS):
        whole = [number for number in range(count) if partition_of(number) == partition]
        head, tail = ([n for n in numbers(each) if partition_of(n) == partition] for each in (before, after))
        assert_same(head, whole[: len(head)], "read from Kafka")
        assert_same(tail, whole[-len(tail) :], "read from Mainstem")
        assert len(whole) - len(head) <= len(tail) < len(whole), "it skipped records, or began again"


def mirror_through_kills(kafka, mainstem, mirror):
    """Returns how many records each topic has, and what the group `lagging` read from Kafka on the way."""
    writer = Writer(kafka)
    for number in range(HISTORY):
        send(writer, number)
    writer.flush()
    arguments = [write_properties(mirror.directory / "mm2.properties", guide_config(kafka, mainstem))]
    mirror.start(arguments)
    mirror.until(lambda: CONFIGS.keys() <= partition_counts(mainstem).keys(), "the mirrored topics")
    with Output(mainstem, "orders") as orders, Output(mainstem, "profiles") as profiles:
        with Feed(lambda number: send(writer, HISTORY + number)) as feed:
            orders.wait_for_progress(mirror)
            orders.kill_in_transaction(mirror)
            mirror.start(arguments)
            orders.wait_for_progress(mirror)
            kill_brokers(mainstem, mirror, orders)
            present = set(range(HISTORY + feed.count))
            before = consume(kafka, "lagging", lambda records: present <= set(numbers(records)), "earliest")
            orders.wait_for_progress(mirror)
        writer.flush()
        count = HISTORY + feed.count
        for output in (orders, profiles):
            output.wait_for_count(mirror, count)
            assert_contents(output.verify(), output.topic, range(count))
    return count, before


def test_the_migration_guide_moves_topics_and_groups(request, summary):
    directory = request.session.directory / "migration"
    mirror = Program(directory, "connect", "org.apache.kafka.connect.mirror.MirrorMaker")
    request.addfinalizer(mirror.kill)
    with apache_kafka(directory / "kafka") as kafka, under_test(request, directory, 1) as mainstem:
        for topic, config in CONFIGS.items():
            kafka.create_topics(topic, config=config)
        write_aborted(kafka)
        count, before = mirror_through_kills(kafka, mainstem, mirror)
        for topic, config in CONFIGS.items():
            assert (partition_counts(mainstem)[topic], topic_configs(mainstem, topic)) == (PARTITIONS, config)

        mirror.until(lambda: len(committed(mainstem, "lagging", "orders")) == PARTITIONS, "the offsets of lagging")
        last = set({partition_of(number): number for number in range(count)}.values())
        after = consume(mainstem, "lagging", lambda records: last <= set(numbers(records)))
        assert_lost_nothing(before, after, count)

        assert_contents(consume(kafka, "current", lambda got: len(got) >= count, "earliest"), "orders", range(count))
        ends = {record.partition: record.offset + 1 for record in read(mainstem, "orders")}
        mirror.until(lambda: committed(mainstem, "current", "orders") == ends, "the offsets of current")
        change_topic(kafka, mainstem, mirror)

        # The producers move, and the group that had read everything gets only what they write.
        writer, new = Writer(mainstem), range(count, count + 100)
        for number in new:
            send(writer, number)
        writer.flush()
        assert_contents(consume(mainstem, "current", lambda records: len(records) >= len(new)), "orders", new)
        mirror.kill()
    mirror.assert_no_broker_faults()
    summary("MirrorMaker: exact through 2 kills, and no group skipped a record.")


@pytest.mark.skipif(os.environ.get("BROKER_PEER") == "kafka", reason="Apache Kafka has no MQTT")
@pytest.mark.parametrize("own", [{}, {"mainstem.flush": "always", "mqtt.retained": "flagged"}], ids=["plain", "set"])
def test_a_topic_that_devices_have_filled_is_mirrored_into_kafka(request, own):
    """Only a config of Mainstem that a user has set needs the exclusion of the manual."""
    directory, readings = request.session.directory / f"devices-{len(own)}", [str(number) for number in range(100)]
    mirror = Program(directory, "connect", "org.apache.kafka.connect.mirror.MirrorMaker")
    request.addfinalizer(mirror.kill)
    manual = (ROOT / "docs" / "reference" / "kafka.md").read_text()
    exclusion = dict(re.findall(r"^(config.properties.exclude) = (.*)$", manual, re.M))
    with (
        apache_kafka(directory / "kafka", {"auto.create.topics.enable": "false"}) as kafka,
        under_test(request, directory, 1) as mainstem,
    ):
        publish_all(mainstem.nodes[0], "sensors/1", readings)
        alter(mainstem.nodes[0], "sensors", {"retention.ms": "-1", **own})
        internal = ("checkpoints.topic", "heartbeats.topic", "offset-syncs.topic")
        internal += ("config.storage", "offset.storage", "status.storage")
        config = {
            "clusters": "mainstem, kafka",
            "mainstem.bootstrap.servers": mainstem.bootstrap,
            "kafka.bootstrap.servers": kafka.bootstrap,
            "mainstem->kafka.enabled": "true",
            "emit.heartbeats.enabled": "false",
            "sync.topic.acls.enabled": "false",
            "replication.factor": 1,
            **{f"{name}.replication.factor": 1 for name in internal},
            **(exclusion if own else {}),
        }
        mirror.start([write_properties(directory / "mm2.properties", config)])
        copy = "mainstem.sensors"
        mirror.until(lambda: copy in partition_counts(kafka), "the mirrored topic")
        mirror.until(lambda: [one.value.decode() for one in read(kafka, copy, partitions=1)] == readings, "its records")
        assert topic_configs(kafka, copy) == {"retention.ms": "-1"}
        mirror.kill()
