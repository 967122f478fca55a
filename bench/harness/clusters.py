"""The clusters that are measured: three nodes of ours, and three Apache Kafka brokers."""

import json
import os
import secrets
import signal
import subprocess
import time
from base64 import urlsafe_b64encode
from pathlib import Path

from . import process, topics, wire
from .context import alive, say
from .targets import FETCH_LIMIT_S, KAFKA_SCRIPTS, Child, Mainstem, TargetError, free_ports, tail

NODES = 3
FORM_LIMIT_S = 60.0
FORMAT_LIMIT_S = 60.0

# Those of the distribution's start script.
HEAP = ["-Xmx1g", "-Xms1g"]
JVM = [
    "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent", "-Djava.awt.headless=true",
]  # fmt: skip

LOGGING = """appenders = out
appender.out.type = Console
appender.out.name = out
appender.out.layout.type = PatternLayout
appender.out.layout.pattern = [%d] %p %m (%c)%n
rootLogger.level = INFO
rootLogger.appenderRefs = out
rootLogger.appenderRef.out.ref = out
"""


class KafkaNode(Child):
    """One Apache Kafka broker that is a controller, too: its own defaults but for names, places and when it deletes."""

    def __init__(self, directory, jars, number, ports):
        super().__init__(directory)
        self.jars, self.number, self.ports = jars, number, ports
        self.kafka_port = ports[number][0]

    def java(self, *arguments):
        """A command line with the broker's classes."""
        logging = f"-Dlog4j2.configurationFile={self.directory / 'log4j2.properties'}"
        return ["java", *arguments[:-1], logging, "-cp", f"{self.jars}/*", *arguments[-1]]

    def format(self, cluster_id):
        """Writes the configuration, and what a broker wants to find in an empty directory."""
        self.directory.mkdir(parents=True, exist_ok=True)
        port, controller = self.ports[self.number]
        voters = ",".join(f"{number}@127.0.0.1:{other}" for number, (_, other) in self.ports.items())
        settings = {
            "process.roles": "broker,controller",
            "node.id": self.number,
            "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}",
            "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": voters,
            "log.dirs": self.directory / "data",
            # Not a minute later, in the middle of whatever is measured then.
            "log.segment.delete.delay.ms": 500,
        }
        text = "".join(f"{name}={value}\n" for name, value in settings.items())
        (self.directory / "server.properties").write_text(text)
        (self.directory / "log4j2.properties").write_text(LOGGING)
        tool = [
            "kafka.tools.StorageTool",
            "format",
            "-t",
            cluster_id,
            "-c",
            self.directory / "server.properties",
        ]
        done = subprocess.run(
            self.java("-Xmx256m", "-XX:TieredStopAtLevel=1", tool),
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=FORMAT_LIMIT_S, check=False,
        )  # fmt: skip
        if done.returncode:
            raise TargetError(
                f"a directory for Kafka was not formatted: {(done.stdout + done.stderr)[-500:]}"
            )

    def command(self):
        return self.java(*HEAP, *JVM, ["kafka.Kafka", self.directory / "server.properties"])

    def ready(self):
        return wire.kafka_ready(self.kafka_port, NODES)


class Cluster:
    """Nodes by their number. Clients are given the port of a node that runs, and find the others."""

    def __init__(self, nodes):
        self.nodes = nodes
        # Those that were made here and not deleted, and how many there ever were.
        self.topics, self.topic_count = [], 0

    def start(self):
        """Launches all before it waits for any: none is ready alone."""
        began = {number: node.launch() for number, node in self.nodes.items()}
        for number, node in self.nodes.items():
            node.wait_started(began[number])

    def running(self):
        """The nodes whose process lives."""
        return [node for node in self.nodes.values() if node.pid is not None and alive(node.pid)]

    @property
    def kafka_port(self):
        return self.running()[0].kafka_port

    @property
    def bootstrap(self):
        """Of all nodes that run."""
        return ",".join(f"127.0.0.1:{node.kafka_port}" for node in self.running())

    def create_topic(self, configs, placement):
        """As topics.create(); returns the name."""
        name = f"bench-{self.topic_count}"
        self.topic_count += 1
        self.topics.append(name)
        topics.create(self.kafka_port, name, configs, placement)
        return name

    def delete_topics(self):
        """All that were made here; how many."""
        count = len(self.topics)
        while self.topics:
            topics.delete(self.kafka_port, self.topics.pop())
        return count

    def cpu_seconds(self):
        """Of each process, by its id."""
        return {node.pid: process.cpu_seconds(node.pid) for node in self.running()}

    def cpu_seconds_since(self, before):
        """Of all processes together that ran then and still do."""
        now = self.cpu_seconds()
        return sum(now[pid] - before[pid] for pid in now.keys() & before.keys())

    def segments(self, number):
        """How many segments there are in each partition's folder at node `number`."""
        # Folders may go meanwhile. Kafka gives that of a deleted partition another name.
        walk = os.walk(self.nodes[number].directory / "data")
        counts = {folder: sum(name.endswith(".log") for name in names) for folder, _, names in walk}
        return {folder: count for folder, count in counts.items() if count and not folder.endswith("-delete")}

    def stop(self):
        """Kills and erases all. A graceful stop would wait for a quorum that is stopping too."""
        for node in self.nodes.values():
            node.stop(signal.SIGKILL)
            node.erase()


class KafkaCluster(Cluster):
    """Apache Kafka, formatted and not started."""

    def __init__(self, directory, jars):
        ports = free_ports(2 * NODES)
        ports = {number: ports[2 * number - 2 : 2 * number] for number in range(1, NODES + 1)}
        super().__init__(
            {number: KafkaNode(directory / f"node-{number}", jars, number, ports) for number in ports}
        )
        cluster_id = urlsafe_b64encode(b"A" + secrets.token_bytes(15)).decode().rstrip("=")
        for node in self.nodes.values():
            node.format(cluster_id)


class MainstemCluster(Cluster):
    """Ours, with default settings. A node more than the seeds can join."""

    def __init__(self, directory, binary, arguments=()):
        self.directory, self.binary, self.arguments = directory, binary, arguments
        self.ports = free_ports(NODES)
        super().__init__({number: self.node(number, port) for number, port in enumerate(self.ports, 1)})

    def node(self, number, port):
        """Not started."""
        seeds = ",".join(f"127.0.0.1:{seed}" for seed in self.ports)
        arguments = [
            "--node-id",
            str(number),
            "--cluster-listen",
            f"127.0.0.1:{port}",
            "--cluster-seeds",
            seeds,
            *self.arguments,
        ]
        return Mainstem(self.directory / f"node-{number}", self.binary, arguments)

    def start(self):
        super().start()
        self.wait_whole()

    def add(self):
        """One more node, which joins through the seeds."""
        number = max(self.nodes) + 1
        self.nodes[number] = self.node(number, free_ports(1)[0])
        self.nodes[number].start()
        self.wait_whole()

    def status(self, node):
        """What a node says of the cluster, or nothing."""
        return json.loads(node.ask("/api/v1/cluster/status") or "{}")

    def leader(self):
        """The number of the node that leads the metadata, where all that run agree, or None."""
        leaders = {self.status(node).get("leader") for node in self.running()}
        return leaders.pop() if len(leaders) == 1 else None

    def wait_whole(self):
        """Every node runs, is in the cluster, and all name one leader."""
        deadline = time.monotonic() + FORM_LIMIT_S
        while True:
            seen = [self.status(node) for node in self.running()]
            joined = [one.get("brokers") == sorted(self.nodes) and not one["fenced"] for one in seen]
            if len(seen) == len(self.nodes) and all(joined) and self.leader() is not None:
                return
            if time.monotonic() > deadline:
                raise TargetError(f"the cluster is not whole: {seen}")
            time.sleep(0.05)


class Fleet:
    """Both clusters; a missing one is None and `reasons` says why."""

    def __init__(self, work, peers):
        self.reasons, self.versions = {}, {}
        self.mainstem = self.begin("mainstem", lambda: self.ours(work / "mainstem"))
        self.kafka = self.begin("kafka", lambda: self.theirs(work / "kafka", peers))

    def begin(self, name, make):
        """A cluster that runs, or None."""
        cluster = None
        try:
            cluster = make()
            cluster.start()
            say(f"{name}: {NODES} nodes are ready")
        except (TargetError, OSError, subprocess.TimeoutExpired) as error:
            self.reasons[name] = str(error)
            if cluster:
                cluster.stop()
            return None
        except BaseException:
            # The whole run is being ended.
            if cluster:
                cluster.stop()
            raise
        return cluster

    def ours(self, directory):
        binary = os.environ.get("BROKER_BINARY", "")
        if not os.access(binary, os.X_OK):
            raise TargetError("BROKER_BINARY names no program")
        version = subprocess.run(
            [binary, "--version"], capture_output=True, text=True, timeout=10, check=False
        )
        self.versions["mainstem"] = version.stdout.strip()
        return MainstemCluster(directory, binary)

    def theirs(self, directory, peers):
        """The peer's script starts one node; of it is taken only where it has put Kafka's classes."""
        if not peers:
            raise TargetError("BENCH_PEERS is not set")
        directory.mkdir(parents=True)
        script, log = Path(peers) / KAFKA_SCRIPTS[0], directory / "fetch.log"
        with log.open("wb") as errors:
            done = subprocess.run(
                [script, "fetch"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors,
                text=True, timeout=FETCH_LIMIT_S, check=False,
            )  # fmt: skip
        if done.returncode or not done.stdout.strip():
            raise TargetError(f"{script} fetch failed: {tail(log)}")
        jars = Path(done.stdout.strip().splitlines()[-1])
        self.versions["kafka"] = jars.name
        return KafkaCluster(directory, jars)

    def running(self):
        """Those that are there."""
        return [cluster for cluster in (self.mainstem, self.kafka) if cluster]

    def stop_all(self):
        """Stops and erases whatever runs."""
        for cluster in self.running():
            cluster.stop()
