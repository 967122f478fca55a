"""Records Apache Kafka's answers: starts one broker from the jars of the client tests, and runs every scenario."""

import json
import sys
import tempfile
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from bench.harness import targets, wire
from bench.harness.clusters import KafkaNode
from harness.wait import until

from . import RECORDING, SETTINGS
from .cases import SCENARIOS
from .codec import JARS
from .session import LIMIT_S, Session

CLUSTER_ID = "ZGlmZmVyZW50aWFsLXRlcw"
CLIENT_METRICS = 16
# What a single broker needs.
SINGLE = {
    "offsets.topic.replication.factor": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    # So that a heartbeat is answered with the target of its own epoch, whenever it comes.
    "group.consumer.assignment.interval.ms": "0",
    "group.consumer.assignor.offload.enable": "false",
    "group.share.assignment.interval.ms": "0",
    "group.share.assignor.offload.enable": "false",
    "share.coordinator.state.topic.num.partitions": "1",
}


class SingleNode(KafkaNode):
    def ready(self) -> bool:
        return bool(wire.kafka_ready(self.kafka_port))


class Kafka:
    def __init__(self, directory: Path) -> None:
        ports = targets.free_ports(2)
        self.node: KafkaNode = SingleNode(directory, JARS, 1, {1: ports})  # type: ignore[no-untyped-call]
        self.node.format(CLUSTER_ID)  # type: ignore[no-untyped-call]
        properties = directory / "server.properties"
        # Without the one default that the benchmarks change.
        lines = [line for line in properties.read_text().splitlines() if not line.startswith("log.segment.delete")]
        properties.write_text("\n".join([*lines, *(f"{key}={value}" for key, value in (SINGLE | SETTINGS).items())]))
        self.session = Session(ports[0])
        self.marks = count(1000)

    def warm_up(self) -> None:
        """Kafka starts its coordinators and fetches producer ids on first use, and answers with errors meanwhile."""
        call = self.session.call
        groups = [{"group_id": f"group-{number}", "topics": None} for number in range(500)]
        until(lambda: not call("FindCoordinator v1", key="x")["error_code"], "a group coordinator", LIMIT_S)
        until(lambda: not any(g["error_code"] for g in call("OffsetFetch v8", groups=groups)["groups"]), "all", LIMIT_S)
        until(lambda: not call("FindCoordinator v1", key="x", key_type=1)["error_code"], "transactions", LIMIT_S)
        for name in (None, *(f"warm-up-{number}" for number in range(100))):
            fields = {"transactional_id": name, "transaction_timeout_ms": 1000}
            until(partial(self._issues_id, fields), "a producer id", LIMIT_S)

    def _issues_id(self, fields: dict[str, Any]) -> bool:
        return not self.session.call("InitProducerId v0", **fields)["error_code"]

    def settle(self) -> None:
        """Waits until the broker has applied all metadata: once it shows a second change, the first is done."""
        self._mark()
        self._mark()

    def _mark(self) -> None:
        resource: dict[str, Any] = {"resource_type": CLIENT_METRICS, "resource_name": "mark"}
        mark = str(next(self.marks))
        change = resource | {"configs": [{"name": "interval.ms", "value": mark}]}
        self.session.call("IncrementalAlterConfigs v1", resources=[change])
        asked = [resource | {"configuration_keys": ["interval.ms"]}]

        def is_shown() -> bool:
            (result,) = self.session.call("DescribeConfigs v4", resources=asked)["results"]
            return any(config["value"] == mark for config in result["configs"])

        until(is_shown, "the broker shows a change of the metadata", LIMIT_S)


def main() -> None:
    lines = []
    with tempfile.TemporaryDirectory(prefix="mainstem-kafka-") as directory:
        kafka = Kafka(Path(directory))
        try:
            kafka.node.start()
            kafka.warm_up()
            for name, scenario in SCENARIOS.items():
                session = Session(kafka.session.port, kafka.settle)
                scenario(session)
                print(f"{name}: {len(session.answers)} cases", file=sys.stderr)
                lines += [json.dumps([name, case, answer]) + "\n" for case, answer in session.answers.items()]
        finally:
            kafka.node.stop()
    RECORDING.write_text("".join(lines))
    print(f"recorded {len(lines)} cases in {RECORDING}")


if __name__ == "__main__":
    main()
