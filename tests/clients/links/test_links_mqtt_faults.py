"""Numbered messages pass a two-way MQTT link of three nodes, while the line, the link's node and the remote fail."""

from contextlib import ExitStack

import pytest

from harness.api import Api
from harness.bad_line import BadLine
from harness.mqtt_link import LIMIT_S, device, mosquitto, publish_all, stored, wait_drained, wait_link
from harness.wait import until

BATCH = 150


class MainstemEnd:
    def __init__(self, node):
        self.server = node

    def arrivals(self):
        return stored(self.server, "both")

    def crash(self):
        self.server.kill()
        self.server.start()


class MosquittoEnd:
    """A subscriber stands for its log. Nothing is published while it crashes."""

    def __init__(self, server, stack):
        self.server, self.stack, self.seen = server, stack, []
        self.watch()

    def watch(self):
        self.watcher = self.stack.enter_context(device(self.server))
        self.watcher.subscribe("both/#", qos=0)

    def arrivals(self):
        self.seen += [message.payload.decode() for message in self.watcher.settled()]
        return self.seen

    def crash(self):
        self.arrivals()
        self.server.save()
        self.server.close()
        self.server.start()
        self.watch()


class Drill:
    def __init__(self, cluster, remote, line):
        self.cluster, self.remote, self.line, self.count = cluster, remote, line, 0

    @property
    def node(self):
        return self.cluster.running()[0]

    def publish(self):
        numbers = range(self.count, self.count + BATCH)
        self.count += BATCH
        publish_all(self.node, "both/site", (f"site {number}" for number in numbers))
        publish_all(self.remote.server, "both/centre", (f"centre {number}" for number in numbers))

    def swallow(self, answers_only):
        before = self.line.dropped_bytes
        self.line.black_hole(answers_only)
        self.publish()
        until(lambda: self.line.dropped_bytes > before, "something is lost on the line")

    def check(self):
        """Returns the numbers of records at both ends."""
        wait_drained(self.node, "centre")
        ends = {"site": lambda: stored(self.node, "both"), "centre": self.remote.arrivals}
        for origin, other in (("site", "centre"), ("centre", "site")):
            expected = [f"{origin} {number}" for number in range(self.count)]
            until(lambda: expected[-1] in ends[other](), f"the last message of the {origin}", LIMIT_S, 0.1)  # noqa: B023
            assert [text for text in dict.fromkeys(ends[other]()) if text.startswith(origin)] == expected
        for origin, arrivals in ends.items():
            assert sum(text.startswith(origin) for text in arrivals()) == self.count, f"an echo at the {origin}"
        return [len(arrivals()) for arrivals in ends.values()]

    def run(self):
        self.publish()
        assert self.check() == [2 * BATCH] * 2, "three nodes send one copy"
        self.swallow(answers_only=False)
        self.line.heal()
        self.check()
        self.swallow(answers_only=True)
        self.line.cut(stay_down=True)
        self.publish()
        self.remote.crash()
        self.line.heal()
        self.check()
        self.swallow(answers_only=False)
        runner = self.cluster.nodes[wait_link(self.node, "centre", "a node", lambda link: link["node"])["node"]]
        runner.kill()
        self.line.heal()
        wait_link(self.node, "centre", "another node", lambda link: link["node"] not in (None, runner.number))
        self.publish()
        self.check()
        runner.start()
        self.publish()
        self.check()
        until(lambda: sum(node.metric("mainstem_link_up") for node in self.cluster.running()) == 1, "one node runs it")
        assert Api(self.node).get("/links/show", name="centre")["skipped"] == {}


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "protocol", "qos"),
    [("mosquitto", "5", 1), ("mosquitto", "3.1.1", 1), ("mosquitto", "5", 2), ("mainstem", "5", 1)],
)
def test_nothing_is_lost_reordered_or_echoed(make_cluster, end_cluster, make_broker, tmp_path, kind, protocol, qos):
    name = f"link-{kind}-{protocol}-{qos}"
    cluster = make_cluster(name, 3)
    with ExitStack() as stack:
        if kind == "mosquitto":
            remote = MosquittoEnd(stack.enter_context(mosquitto(tmp_path)), stack)
        else:
            remote = MainstemEnd(make_broker(f"{name}-remote", restartable=True))
        line = stack.enter_context(BadLine(remote.server.mqtt_port, delay_s=0.005))
        options = {"url": f"mqtt://{line.address}", "out": ["both/#"], "in": ["both/#"], "keep_alive": 2}
        Api(cluster.nodes[1]).post("/links/add", name="centre", options=options | {"protocol": protocol, "qos": qos})
        Drill(cluster, remote, line).run()
    end_cluster(cluster)
