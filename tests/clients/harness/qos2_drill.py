"""QoS 2 publishers and subscribers with persistent sessions on a cluster, whose connections are cut all the time."""

import random
import socket
import threading
from collections import Counter, deque
from typing import Any

import paho.mqtt.client as paho

from .checker import TopicLog
from .cluster_drill import EVENTS, KEEPALIVE_S, LIMIT_S, MIN_INSYNC, PARTITIONS
from .load import Listener, MqttLoad
from .read_back import read
from .wait import until

VERSIONS = {"v5": paho.MQTTv5, "v311": paho.MQTTv311}
PUBLISHERS = {f"publisher-{name}-{copy}": version for name, version in VERSIONS.items() for copy in "ab"}
# The publishers pause while a subscriber is this many messages behind, so every client has exchanges in flight.
LAG_MAX = 2000
CUT_EVERY_S = (0.05, 0.8)
# A half-open connection is closed when this many newer ones exist.
HALF_OPEN_MAX = 8


class Publisher(MqttLoad):
    def __init__(self, drill: "Qos2Drill", name: str) -> None:
        options = {"version": PUBLISHERS[name], "keepalive": KEEPALIVE_S}
        super().__init__(drill.cluster, EVENTS, 2, name, **options)  # type: ignore[no-untyped-call]
        self.drill = drill

    def step(self) -> bool:
        return self.drill.lag() < LAG_MAX and super().step()  # type: ignore[no-untyped-call]


class Cutter(threading.Thread):
    """Breaks the connection of a random client at its next read. The client then connects to the next node."""

    def __init__(self, clients: list[Any], seed: int) -> None:
        super().__init__(daemon=True)
        self.clients, self.random = clients, random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.half_open: deque[socket.socket] = deque()
        self.stopping = threading.Event()

    def run(self) -> None:
        while not self.stopping.wait(self.random.uniform(*CUT_EVERY_S)):
            self._cut(self.random.choice(self.clients), self.random.random() < 0.5)
            while len(self.half_open) > HALF_OPEN_MAX:
                self.half_open.popleft().close()

    def _cut(self, client: Any, is_half_open: bool) -> None:
        def fail(_size: int) -> bytes:
            vars(client).pop("_sock_recv", None)
            if is_half_open:
                # The broker sees nothing until the takeover.
                self.half_open.append(client.socket().dup())
            self.counts["half-open" if is_half_open else "reset"] += 1
            raise ConnectionResetError

        client._sock_recv = fail

    def stop(self) -> None:
        self.stopping.set()
        if self.is_alive():
            self.join()
        while self.half_open:
            self.half_open.popleft().close()


class Qos2Drill:
    def __init__(self, cluster: Any, seed: int) -> None:
        self.cluster = cluster
        cluster.create_topic(EVENTS, PARTITIONS, config={"min.insync.replicas": str(MIN_INSYNC)})
        self.subscribers = [self._subscriber(f"subscriber-{name}", f"{EVENTS}/#", it) for name, it in VERSIONS.items()]
        self.publishers = [Publisher(self, name) for name in PUBLISHERS]
        self.cutter = Cutter([it.client for it in self._everyone()], seed)
        for publisher in self.publishers:
            publisher.start()
        self.wait_flowing()
        self.cutter.start()

    def _subscriber(self, name: str, topic_filter: str, version: int) -> Listener:
        once = dict.fromkeys(PUBLISHERS, True)
        return Listener(self.cluster, name, topic_filter, 2, once, version=version, keepalive=KEEPALIVE_S)

    def _everyone(self) -> list[Listener | Publisher]:
        return [*self.subscribers, *self.publishers]

    def add_replay(self) -> None:
        """A subscriber that starts with the history, and must end with the same messages as the others."""
        subscriber = self._subscriber("subscriber-replay", f"$replay/earliest/{EVENTS}/#", paho.MQTTv5)
        self.subscribers.append(subscriber)
        self.cutter.clients.append(subscriber.client)

    def acknowledged(self) -> int:
        return sum(publisher.acked_count() for publisher in self.publishers)

    def lag(self) -> int:
        return self.acknowledged() - min(map(received, self.subscribers))

    def wait_flowing(self) -> None:
        """Until every client has made progress."""

        def counts() -> list[int]:
            for subscriber in self.subscribers:
                assert not subscriber.violations, str(subscriber.violations)
            for publisher in self.publishers:
                assert not publisher.errors, publisher.describe()
            return [*(it.acked_count() for it in self.publishers), *map(received, self.subscribers)]

        before = counts()

        def progress() -> str:
            return f"progress from {before} to {counts()}"

        until(lambda: all(new > old for new, old in zip(counts(), before, strict=True)), progress, LIMIT_S, every_s=0.1)

    def finish(self) -> str:
        """Stops the load and judges both views. Returns a line with the counts."""
        self.cutter.stop()
        log = TopicLog(EVENTS, dict.fromkeys(PUBLISHERS, True))
        for publisher in self.publishers:
            publisher.stopping.set()
        for publisher in self.publishers:
            publisher.pause()
        self.cluster.wait_whole(EVENTS, LIMIT_S)
        read(self.cluster, log)
        for publisher in self.publishers:
            log.acknowledged(publisher.name, publisher.acked)
            log.sent(publisher.name, publisher.sent_count)
        assert not log.violations, f"Kafka: {log.violations}"
        for subscriber in self.subscribers:
            self._check(subscriber)
        for client in self._everyone():
            assert not client.lost_sessions, f"{client.client._client_id} lost its session"
        return (
            f"{self.acknowledged()} messages, cuts {dict(self.cutter.counts)}: 0 lost, 0 duplicated and 0 reordered,"
            f" in the log and for {len(self.subscribers)} subscribers"
        )

    def _check(self, subscriber: Listener) -> None:
        wanted = {publisher.name: publisher.acked for publisher in self.publishers}

        def missing() -> str:
            return f"{subscriber.client_id} gets {subscriber.missing(wanted)[:5]}"

        until(lambda: received(subscriber) >= self.acknowledged(), missing, LIMIT_S, every_s=0.1)
        assert subscriber.arrivals.seen == wanted, missing()
        assert not subscriber.violations, str(subscriber.violations)

    def close(self) -> None:
        self.cutter.stop()
        for publisher in self.publishers:
            publisher.stopping.set()
            publisher.close()
        for subscriber in self.subscribers:
            subscriber.leave()


def received(subscriber: Listener) -> int:
    return sum(len(subscriber.arrivals.seen.get(name, ())) for name in PUBLISHERS)
