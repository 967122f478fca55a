"""One node or a cluster behind one interface, and what Kafka clients see of it."""

import json
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource, NewTopic  # type: ignore[attr-defined, unused-ignore]

from harness import backups
from harness.broker import Broker, binary, free_ports
from harness.cluster import Cluster
from harness.device import Device
from harness.kafka_clients import Confluent
from harness.records import Record
from harness.secured import ADMIN, basic
from harness.wait import until

from . import LIMIT_S, wire
from .contents import Link

# Leadership is changing, or too few replicas are in sync: the same batch may be sent again.
RETRIABLE = {3, 5, 6, 7, 19, 20, 56}
ADMIN_PASSWORD = "the password of a test"


def run(*arguments: str | Path, variables: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Runs the binary under test to its end. Of the MAINSTEM_ variables it gets only `variables`."""
    return subprocess.run(
        [binary(), *arguments], capture_output=True, text=True, timeout=LIMIT_S, env=environment(variables or {})
    )


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    return {**{name: value for name, value in os.environ.items() if not name.startswith("MAINSTEM_")}, **variables}


def json_lines(*arguments: str | Path) -> list[Any]:
    done = run(*arguments)
    assert done.returncode == 0, f"{done.args}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return [json.loads(line) for line in done.stdout.splitlines()]


class SecuredBroker(Broker):
    """Security without TLS, since certificates expire. Kafka clients log in at `sasl`, and admin clients always."""

    admin_password = ADMIN_PASSWORD

    def __init__(self, directory: Path, settings: Mapping[str, str]) -> None:
        Broker.__init__(self, directory, settings)
        self.sasl = f"{self.host}:{free_ports(1)[0]}"
        password_file = directory / "admin.password"
        password_file.write_text(ADMIN_PASSWORD)
        self.login = ["--login", ADMIN, "--login-password-file", str(password_file)]
        self.settings["mainstem.bootstrap.password.file"] = str(password_file)
        self.settings["kafka.listeners"] = f"sasl://{self.sasl}"
        self.settings["listener.security.protocol.map"] = "kafka:PLAINTEXT,sasl:SASL_PLAINTEXT"

    def get(self, path: str, headers: Mapping[str, str] | None = None, limit_s: float = LIMIT_S) -> Any:
        headers = {**basic(ADMIN, ADMIN_PASSWORD), **(headers or {})}
        return super().get(path, headers, limit_s)  # type: ignore[no-untyped-call]


class Deployment:
    """`count` nodes on free ports, with their data in `directory/node-N/data`. None outlives the `with` block."""

    def __init__(self, directory: Path, count: int, settings: Mapping[str, str]) -> None:
        self.directory = directory
        self.cluster = Cluster(directory, count, settings) if count > 1 else None
        self.is_secured = settings.get("mainstem.security.enable") == "true"
        single = SecuredBroker if self.is_secured else Broker
        self.nodes: list[Any] = (
            list(self.cluster.nodes.values()) if self.cluster else [single(directory / "node-1", settings)]
        )
        self.client = Confluent(self, directory)

    def __enter__(self) -> "Deployment":
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self.kill()
        if error is not None:
            for node in self.nodes:
                error.add_note(f"log of the node in {node.directory}:\n{node.log_tail(20)}")

    def start(self) -> None:
        (self.cluster or self.nodes[0]).start()

    def stop(self) -> None:
        (self.cluster or self.nodes[0]).stop()

    def kill(self) -> None:
        # All are frozen first, so that none reacts to the death of another.
        for node in self.nodes:
            if node.process is not None:
                node.process.send_signal(signal.SIGSTOP)
        for node in self.nodes:
            node.kill()

    @property
    def bootstrap(self) -> str:
        return ",".join(node.bootstrap for node in self.nodes)

    def librdkafka(self) -> dict[str, str]:
        return {"bootstrap.servers": self.bootstrap}

    def url(self, scheme: str) -> str:
        """The address by which a link reaches the first node. The scheme is "mqtt" or "kafka"."""
        node = self.nodes[0]
        return f"{scheme}://{node.host}:{node.ports[scheme]}"

    def admin(self) -> Any:
        """The caller must hold the client until its futures are done."""
        return AdminClient({"bootstrap.servers": self.bootstrap, "log_level": 0})

    def consumer(self, group: str, more: Mapping[str, str] | None = None) -> Any:
        settings = {"enable.auto.commit": False, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 50}
        settings |= {"bootstrap.servers": self.bootstrap, "group.id": group, "log_level": 0}
        return Consumer({**settings, **(more or {})})

    def static_member(self, group: str, instance_id: str, topic: str) -> Any:
        """A consumer that uses the consumer protocol (KIP-848), and stays a member when it is closed."""
        consumer = self.consumer(group, {"group.protocol": "consumer", "group.instance.id": instance_id})
        consumer.subscribe([topic])
        return consumer

    def describe_group(self, group: str) -> Any:
        admin = self.admin()
        return admin.describe_consumer_groups([group], request_timeout=LIMIT_S)[group].result()

    def device(self, client_id: str | None = None, user: str = "", password: str = "") -> Any:
        """An MQTT client of the last node, which has not connected yet."""
        device: Any = Device(self.nodes[-1], client_id)
        if user:
            device.client.username_pw_set(user, password)
        return device

    def publish(self, topic: str, payload: str) -> None:
        device = self.device().start()
        assert device.publish(topic, payload.encode()) == 0, f"a publish to {topic} was rejected"
        device.stop()

    def command(self, *arguments: str | Path, code: int = 0) -> str:
        """The output of a command of the binary that is sent to the first node, and must exit with `code`."""
        node = self.nodes[0]
        login = node.login if self.is_secured else []
        done = run(*arguments, "--admin", f"{node.host}:{node.ports['admin']}", *login)
        assert done.returncode == code, f"{done.args}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def back_up_to_file(self, file: Path) -> None:
        """The binary may be a release before 0.8.0, which lacks the flag."""
        flag = "--without-records"
        flags = [flag] if flag in run("backup", "--help").stdout else []
        self.command("backup", file, *flags)

    def resume_links(self, links: Sequence[Link]) -> None:
        """Gives each paused link the present address of its own cluster, and resumes the link."""
        for link in links:
            self.command("link", "alter", link["name"], "--url", self.url(link["scheme"]))
            self.command("link", "resume", link["name"])

    def set_aside(self, link: str) -> int:
        """The number of messages that a running link has set aside."""
        return int(json.loads(self.command("link", "show", link, "--json")).get("set_aside", 0))

    def delayed(self) -> list[dict[str, Any]]:
        """The delayed messages that wait."""
        return list(json.loads(self.command("mqtt", "delayed", "--json"))["items"])

    def create_topic(self, name: str, partitions: int, configs: Mapping[str, str]) -> None:
        admin = self.admin()
        topic = NewTopic(name, partitions, len(self.nodes), config=dict(configs))
        admin.create_topics([topic], request_timeout=LIMIT_S)[name].result()
        self.wait_in_sync(name)

    def partitions(self) -> dict[str, int]:
        """Topic -> number of partitions, internal topics included."""
        topics = self.admin().list_topics(timeout=LIMIT_S).topics
        return {name: len(topic.partitions) for name, topic in topics.items()}

    def wait_in_sync(self, *topics: str) -> None:
        """Waits until every node knows `topics`, and sees a leader and all nodes in sync for every partition."""
        for node in self.nodes:
            admin = AdminClient({"bootstrap.servers": node.bootstrap, "log_level": 0})

            def in_sync(admin: Any = admin) -> bool:
                known = admin.list_topics(timeout=LIMIT_S).topics
                partitions = [partition for topic in known.values() for partition in topic.partitions.values()]
                return set(topics) <= set(known) and all(
                    partition.leader > 0 and len(partition.isrs) == len(self.nodes) for partition in partitions
                )

            until(in_sync, "every partition has a leader and all replicas in sync", LIMIT_S, every_s=0.05)

    def configs(self, topic: str) -> dict[str, str]:
        """The configs that are set for the topic itself."""
        return self._configs(ConfigResource("topic", topic), ConfigSource.DYNAMIC_TOPIC_CONFIG)

    def default_configs(self, topic: str) -> dict[str, str]:
        """The built-in defaults that apply to the topic, and the broker's choices for it."""
        return self._configs(ConfigResource("topic", topic), ConfigSource.DEFAULT_CONFIG)

    def cluster_configs(self) -> dict[str, str]:
        """The broker configs that were set for the whole cluster at run time."""
        return self._configs(ConfigResource("broker", "1"), ConfigSource.DYNAMIC_DEFAULT_BROKER_CONFIG)

    def _configs(self, resource: Any, source: Any) -> dict[str, str]:
        admin = self.admin()
        entries = admin.describe_configs([resource], request_timeout=LIMIT_S)[resource].result()
        return {name: entry.value for name, entry in entries.items() if ConfigSource(entry.source) == source}

    def records(self, topics: Sequence[str]) -> dict[str, list[Record]]:
        """Topic -> all its records, by partition and offset."""
        read = self.client.consume(topics)
        return {topic: sorted(read.get(topic, []), key=lambda r: (r.partition, r.offset)) for topic in topics}

    def values(self, topic: str) -> list[str]:
        """The committed values of a topic with one partition."""
        return [value.decode() for *_, value in backups.records(self, topic)]

    def wait_values(self, topic: str, values: Sequence[str]) -> None:
        """Waits until the last of `values` is in the topic, which must then hold exactly these."""
        until(lambda: values[-1] in self.values(topic), f"{values[-1]!r} is in {topic}", LIMIT_S, 0.2)
        assert self.values(topic) == list(values), topic

    def watermarks(self, topic: str, partitions: int) -> list[list[int]]:
        """The log start offset and the high watermark of each partition."""
        consumer = self.consumer("unused")
        try:
            return [list(consumer.get_watermark_offsets(TopicPartition(topic, n), LIMIT_S)) for n in range(partitions)]
        finally:
            consumer.close()

    def produce_batch(self, topic: str, batch: wire.Batch) -> tuple[int, int]:
        """The error code and the base offset with which the leader of partition 0 answers the batch."""

        def answer() -> tuple[int, int] | None:
            answers = (wire.produce(node.bootstrap, topic, batch) for node in self.nodes)
            return next((one for one in answers if one[0] not in RETRIABLE), None)

        found: tuple[int, int] = until(answer, f"the leader of {topic}-0 answers a produce request", LIMIT_S)
        return found

    def new_producer(self) -> tuple[int, int]:
        """A new producer id and its epoch."""
        found: tuple[int, int] = until(lambda: wire.init_producer_id(self.nodes[0].bootstrap), "a producer id", LIMIT_S)
        return found
