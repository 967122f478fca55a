"""Plays the packet sequences of `test/broker/data`."""

import importlib
import json
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from .link import Link, MismatchError

Case = dict[str, Any]
DEFAULTS = {"ver": 4, "connect": True, "expect_disconnect": True}


class Corpus:
    def __init__(self, tests: Path, port: int) -> None:
        self.data, self.port = tests / "data", port
        sys.path.append(str(tests))
        # Mosquitto's own notation for bytes, and its builders of packets.
        self.parse = importlib.import_module("msg_sequence_test").parse_message
        self.build = importlib.import_module("mosq_test")

    def cases(self) -> Iterator[Case]:
        for file in sorted(self.data.glob("*.json")):
            for group in json.loads(file.read_text()):
                for test in group["tests"]:
                    yield DEFAULTS | group | test | {"name": " ".join(f"{group['group']} {test['name']}".split())}

    def outcome(self, case: Case) -> str | None:
        """The first difference from Mosquitto."""
        try:
            with closing(Link(self.port, {})) as link:
                self.play(case, link)
        except (MismatchError, OSError, ValueError) as error:
            return str(error)
        return None

    def play(self, case: Case, link: Link) -> None:
        if case["connect"]:
            link.send(self.build.gen_connect(case["name"], proto_ver=case["ver"]))
            link.expect(self.build.gen_connack(proto_ver=case["ver"]))
        for step in case["msgs"]:
            if step["type"] == "send":
                link.send(self.parse(step["payload"]))
            elif step["type"] == "recv":
                link.expect(self.parse(step["payload"]))
            else:
                self.publish(step["topic"], step["qos"], step["payload"])
        if case["expect_disconnect"]:
            link.expect_close()
        else:
            link.send(self.build.gen_pingreq())
            link.expect(self.build.gen_pingresp())

    def publish(self, topic: str, qos: int, payload: str) -> None:
        build = self.build
        with closing(Link(self.port, {})) as helper:
            helper.send(build.gen_connect("helper"))
            helper.expect(build.gen_connack())
            helper.send(build.gen_publish(topic, qos, payload, mid=1))
            if qos == 1:
                helper.expect(build.gen_puback(1))
            elif qos == 2:
                helper.expect(build.gen_pubrec(1))
                helper.send(build.gen_pubrel(1))
                helper.expect(build.gen_pubcomp(1))
