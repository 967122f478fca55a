"""Runs one of Mosquitto's test scripts, unmodified: python -m suites.mosquitto.script SCRIPT PORT

Its helper module starts Mainstem instead of Mosquitto, and compares through `Link`. Nodes keep their data in the
working directory. If the script fails, the last line of output is `outcome: ` and the reason.
"""

import runpy
import shutil
import sys
import traceback
from importlib import import_module
from pathlib import Path
from typing import Any

from harness.broker import Broker

from .link import Link, MismatchError

# Mosquitto's options that have a counterpart. Those in `IMPLIED` ask for what Mainstem does anyway.
KEYS = {
    "max_inflight_messages": ["mqtt.receive.maximum", "mqtt.max.inflight"],
    "max_keepalive": ["mqtt.max.keepalive"],
}
IMPLIED = ("listener ", "port ", "allow_anonymous true", "persistence true")
# Mosquitto's defaults, which its tests rely on.
DEFAULTS = {"mqtt.sys.interval": "10", "mqtt.receive.maximum": "20"}
# These expect messages of different topics in the order of publishing, which the specification does not promise.
RELY_ON_ORDER_OF_TOPICS = {"02-subpub-recover-subscriptions"}


class Node(Broker):
    """A node with the methods of the Popen that the scripts expect."""

    returncode = 0
    is_persistent = False

    def terminate(self) -> None:
        self.stop()  # type: ignore[no-untyped-call]
        if not self.is_persistent:
            self.discard()

    def discard(self) -> None:
        """Keeps only the log, because a whole run starts about a hundred nodes."""
        self.kill()  # type: ignore[no-untyped-call]
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def wait(self, timeout: float | None = None) -> int:
        return 0

    def communicate(self) -> tuple[bytes, bytes]:
        return b"", b""


class Helpers:
    """Replacements for the functions of `mosq_test` with these names."""

    def __init__(self, port: int, failure: type[Exception], topics_in_order: bool) -> None:
        self.port, self.failure, self.topics_in_order = port, failure, topics_in_order
        self.nodes: list[Node] = []
        self.sessions: dict[bytes, dict[int, int]] = {}
        self.mismatch: MismatchError | None = None

    def start_broker(self, filename: str, use_conf: bool = False, **_: Any) -> Node:
        settings, directory = dict(DEFAULTS), f"node-{len(self.nodes)}"
        lines = Path(filename.replace(".py", ".conf")).read_text().splitlines() if use_conf else []
        for line in filter(None, lines):
            option, value = line.split(maxsplit=1)
            if option == "persistence_file":
                # The file names the node's directory. A script deletes it to start without data.
                if not Path(value).exists():
                    Path(value).write_text(directory)
                directory = Path(value).read_text()
            elif not line.startswith(IMPLIED):
                settings |= dict.fromkeys(KEYS[option], value)
        node = Node(Path(directory).resolve(), settings)  # type: ignore[no-untyped-call]
        node.ports["mqtt"], node.is_persistent = self.port, "persistence true" in lines
        self.nodes.append(node)
        node.start()  # type: ignore[no-untyped-call]
        return node

    def client_connect_only(self, *_: Any, **__: Any) -> Link:
        return Link(self.port, self.sessions, self.topics_in_order)

    def expect_packet(self, link: Link, _name: str, expected: bytes, in_order: bool = True) -> bool:
        try:
            if expected:
                link.expect(expected, in_order)
                return True
            link.expect_close()
        except MismatchError as error:
            self.mismatch = error
            traceback.print_stack(limit=5)
            raise error if isinstance(error, BrokenPipeError) else self.failure() from None
        # As Mosquitto's helper reports a closed connection.
        raise BrokenPipeError

    def receive_unordered(self, link: Link, one: bytes, other: bytes, name: str) -> None:
        self.expect_packet(link, name, one + other, in_order=False)


def main(script: Path, port: int) -> int:
    sys.path[:0] = [str(script.parent), str(script.parents[1])]
    sys.argv = [str(script), str(port)]
    theirs = import_module("mosq_test")
    ours = Helpers(port, theirs.TestError, script.stem not in RELY_ON_ORDER_OF_TOPICS)
    for name in ("start_broker", "client_connect_only", "expect_packet", "receive_unordered"):
        setattr(theirs, name, getattr(ours, name))
    failure = None
    try:
        runpy.run_path(str(script), run_name="__main__")
    except SystemExit as end:
        failure = f"exit code {end.code}" if end.code else None
    except Exception as error:
        traceback.print_exc()
        failure = repr(error)
    finally:
        for node in ours.nodes:
            node.discard()
    # Some scripts lose their own exit code, so a mismatch counts by itself. A script may accept a close, though.
    if failure or (ours.mismatch and not isinstance(ours.mismatch, BrokenPipeError)):
        print(f"outcome: {ours.mismatch or failure}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))
