"""A Kafka link as its operator sees it, and the drill that every remote must pass."""

import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from .broker import Broker, binary
from .cluster import Cluster
from .command_line import CommandLine
from .kafka_remote import LIMIT_S, Numbers, Remote, Side, check_order
from .wait import until

EXAMPLES = Path(__file__).parents[3] / "examples" / "links"


class KafkaLink:
    def __init__(self, node: Broker, name: str) -> None:
        self.cli, self.name = CommandLine(node), name

    def run(self, verb: str, *options: str, code: int = 0) -> str:
        done = self.cli.run("link", verb, self.name, *options, code=code)
        return (done.stderr if code else done.stdout).decode()

    def show(self) -> Any:
        return self.cli.json("link", "show", self.name)

    def wait(self, what: str, condition: Callable[[Any], object]) -> Any:
        def met() -> Any:
            shown = self.show()
            return condition(shown) and shown

        return until(met, lambda: f"{what}: {self.show()}", LIMIT_S, every_s=0.1)

    def wait_state(self, state: str) -> Any:
        return self.wait(f"the link is {state}", lambda shown: shown["state"] == state)


@contextmanager
def linked(node: Broker, name: str, *options: str) -> Iterator[KafkaLink]:
    link = KafkaLink(node, name)
    link.run("add", *options)
    yield link
    link.run("remove")


def run_example(page: str, ports: Mapping[int, int]) -> list[str]:
    """Runs a page's commands behind those that start nodes, with other ports. Returns what its readers print."""
    _, *blocks = re.findall(r"```sh\n(.*?)```", (EXAMPLES / page).read_text(), re.S)
    script = re.sub(r"(?<=[: ])\d{4,5}\b", lambda port: str(ports[int(port[0])]), "".join(blocks))
    printed = []
    for line in script.replace("\\\n", "").splitlines():
        command = re.sub("^mainstem", binary(), line)
        done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=LIMIT_S, check=False)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        if done.stdout and not line.startswith("mainstem"):
            printed.append(done.stdout)
    return printed


class Drill:
    """Three nodes and a remote write numbers to `up` or `down`, and both to `both`."""

    def __init__(self, stack: ExitStack, cluster: Cluster, remote: Remote) -> None:
        self.cluster, self.remote, self.local = cluster, remote, Side(cluster.librdkafka())
        for topic in ("up", "down", "both"):
            self.local.create(topic, 3)
            remote.create(topic, 2)
        self.link = KafkaLink(cluster.nodes[1], "drill")
        self.link.run("add", *remote.options, "--out", "up", "--out", "both", "--in", "down", "--in", "both")
        self.link.wait_state("connected")
        self.here = stack.enter_context(closing(Numbers(self.local, "here", ["up", "both"])))
        self.there = stack.enter_context(closing(Numbers(remote, "there", ["down", "both"])))

    def wait_flowing(self) -> None:
        """What is written from now on arrives, both ways."""
        self.here.wait_more(20)
        self.there.wait_more(20)
        self.remote.wait_for("up", self.here.acknowledged["up"].copy())
        self.local.wait_for("down", self.there.acknowledged["down"].copy())

    def black_hole(self, answers_only: bool) -> None:
        line = self.remote.line
        before = line.dropped_bytes
        line.black_hole(answers_only)
        until(lambda: line.dropped_bytes > before, "the line has lost something", LIMIT_S)
        self.here.wait_more(50)
        line.heal()

    def kill_its_node(self) -> None:
        """The line loses what is in flight meanwhile, so the link's position must not have passed it."""
        victim = self.cluster.nodes[self.link.wait_state("connected")["node"]]
        self.remote.line.black_hole()
        self.here.wait_more(400)
        victim.kill()
        self.remote.line.heal()
        self.link = KafkaLink(self.cluster.running()[0], "drill")
        self.wait_flowing()

    def kill_the_remote(self) -> None:
        self.remote.kill()
        self.here.wait_more()
        self.remote.start()
        self.wait_flowing()

    def check_one_copy(self) -> None:
        for side, topic in ((self.remote, "up"), (self.local, "down"), (self.remote, "both"), (self.local, "both")):
            values = side.values(topic)
            assert len(values) == len(set(values)) > 0, topic

    def check_end(self) -> None:
        self.here.close()
        self.there.close()
        for source, name, target in ((self.here, b"there", self.remote), (self.there, b"here", self.local)):
            for topic, values in source.acknowledged.items():
                records = target.wait_for(str(topic), values)
                check_order(records)
                # An echo would repeat a record on the side that wrote it.
                own = [value for record in records if (value := record.value() or b"").startswith(name)]
                assert len(own) == len(set(own))
