"""Members of one group, of either protocol, each a process.

A member's arguments are the bootstrap servers, the group, a topic or a regular expression that begins with `^`, the
protocol, an instance id, a sink and a name. The protocol is a server-side assignor, or `eager` or `cooperative` for a
classic member. With a sink, the member copies each record to partition 0 of that topic in a transaction.

It prints {"event": "record", "value"} and {"event": "assigned" | "revoked" | "lost", "at", "partitions"}, where `at`
is the machine's monotonic clock in nanoseconds.
"""

import sys
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from . import process
from .wait import until

LIMIT_S = 60.0
ROOT = Path(__file__).resolve().parents[1]
PROGRAMS = {
    "librdkafka": [sys.executable, str(ROOT / "members" / "consumer_member.py")],
    "java": [*process.JAVA, "ConsumerMember"],
}

Partition = tuple[str, int]


class Member:
    def __init__(self, command: list[str], log: Path) -> None:
        self.driver = process.Driver(command, log)
        self.changes: list[dict[str, Any]] = []
        self.values: list[str] = []
        self.owned: set[Partition] = set()

    def read(self) -> "Member":
        """Takes in what the process has printed."""
        while not self.driver.lines.empty():
            line = self.driver.lines.get()
            if line and line["event"] == "record":
                self.values.append(line["value"])
            elif line and line["partitions"]:
                self._change(line)
        return self

    def _change(self, line: dict[str, Any]) -> None:
        partitions = set(map(tuple, line["partitions"]))
        self.changes.append(line | {"partitions": partitions})
        self.owned = self.owned | partitions if line["event"] == "assigned" else self.owned - partitions

    def stop(self, is_clean: bool) -> None:
        if is_clean:
            self.driver.terminate()
        self.driver.kill()
        self.driver.reader.join(LIMIT_S)
        self._change({"event": "revoked", "at": time.monotonic_ns(), "partitions": self.read().owned})


class ConsumerGroup:
    def __init__(self, bootstrap: str, directory: Path, name: str) -> None:
        self.bootstrap, self.directory, self.name = bootstrap, directory, name
        self.members: dict[str, Member] = {}
        self.everybody: list[Member] = []

    def join(
        self, name: str, client: str, subscription: str, protocol: str = "uniform", instance: str = "", sink: str = ""
    ) -> Member:
        arguments = [self.bootstrap, self.name, subscription, protocol, instance, sink, name]
        member = self.members[name] = Member(PROGRAMS[client] + arguments, self.directory / f"{self.name}-{name}.log")
        self.everybody.append(member)
        return member

    def leave(self, name: str) -> None:
        self.members.pop(name).stop(is_clean=True)

    def kill(self, name: str) -> None:
        self.members.pop(name).stop(is_clean=False)

    def close(self) -> None:
        for name in list(self.members):
            self.kill(name)

    def wait_balanced(self, topics: Mapping[str, int]) -> None:
        """Until each partition of these topics has one owner, and no member has two more than another."""
        wanted = sorted((topic, index) for topic, count in topics.items() for index in range(count))

        def is_balanced() -> bool:
            shares = [member.read().owned for member in self.members.values()]
            sizes = list(map(len, shares))
            return sorted(one for share in shares for one in share) == wanted and max(sizes) - min(sizes) <= 1

        until(is_balanced, self._describe, LIMIT_S)

    def values(self) -> list[str]:
        """What present and former members have read."""
        return sorted(value for member in self.everybody for value in member.read().values)

    def wait_read(self, values: list[str], may_repeat: Collection[str] = ()) -> None:
        """Until these are read, each exactly once. The member that has read one of `may_repeat` may read it again."""
        until(lambda: set(self.values()) >= set(values), self._describe, LIMIT_S)
        read = [
            value
            for member in self.everybody
            for at, value in enumerate(member.values)
            if value not in may_repeat or value not in member.values[:at]
        ]
        assert sorted(read) == sorted(values), ([it.values for it in self.everybody], self._describe())

    def assert_orderly(self) -> None:
        """No partition had two owners at any time, and no member was fenced."""
        changes = [(change, member) for member in self.everybody for change in member.read().changes]
        owners: dict[Partition, Member] = {}
        for change, member in sorted(changes, key=lambda pair: pair[0]["at"]):
            assert change["event"] != "lost", self._describe()
            for partition in change["partitions"]:
                assert owners.setdefault(partition, member) is member, f"two owners of {partition}"
                if change["event"] == "revoked":
                    del owners[partition]

    def _describe(self) -> str:
        return "".join(f"\n{name}: {it.changes} {it.driver.log_tail(8)}" for name, it in self.members.items())
