"""A gateway answers every API in its oldest and newest version as Apache Kafka does, but for the known differences."""

import pytest

import differential
from differential import answers
from differential.cases import SCENARIOS
from differential.cases.shapes import position
from differential.session import Session
from harness.gateways import Gateways
from harness.wait import until

KAFKA = answers.recorded()
# What a gateway reports differently from a broker.
OF_GATEWAYS = [
    answers.Explanation(["*"], ["brokers/1=absent", "brokers/101", "*_id=101", "*_nodes=[[]101]"]),
    answers.Explanation(["DescribeQuorum *"], ["observers/0"]),
    answers.Explanation(["ListConfigResources *"], ["config_resources/1=absent", "config_resources/1 again=absent"]),
    answers.Explanation(["DescribeLogDirs *"], ["topics/dirs=absent"]),
    # Like any node, it has the configs of its own id only.
    answers.Explanation(["DescribeConfigs *"], ["results/1/error_code=INVALID_REQUEST"]),
    # It has no session with the leader, as after a change of leader.
    answers.Explanation(["ShareAcknowledge v2: partition that was never*"], ["error_code=NOT_LEADER_FOR_PARTITION"]),
]
pytestmark = pytest.mark.long


class GatewaySession(Session):
    """Waits after each Produce, because a gateway learns of new records a moment after their acknowledgement."""

    def _finish(self, pending):
        response = super()._finish(pending)
        if pending.codec.api == "Produce" and isinstance(response, dict):
            for topic in response["responses"]:
                for stored in topic["partition_responses"]:
                    if stored["error_code"] == 0:
                        self.wait_for(topic.get("name") or topic["topic_id"], stored["index"], stored["base_offset"])
        return response

    def wait_for(self, topic, partition, offset):
        fetch = "Fetch v12" if isinstance(topic, str) else "Fetch v13"

        def has_arrived():
            (found,) = self.call(fetch, **position(topic, offset, partition=partition))["responses"]
            return found["partitions"][0]["high_watermark"] > offset

        until(has_arrived, f"offset {offset} of {topic} at the gateway")


@pytest.fixture(scope="module")
def nodes(make_cluster):
    settings = {key: value for key, value in differential.SETTINGS.items() if key != "node.id"}
    cluster = make_cluster("gateway-differential", 1, settings)
    with Gateways(cluster) as gateways:
        yield cluster.nodes[1], gateways.add()
    cluster.kill()


@pytest.mark.parametrize("scenario", [name for name in SCENARIOS if name != "alter_broker_configs"])
def test_every_difference_is_explained(nodes, scenario):
    def settle():
        wanted = max(node.status()["metadata"]["applied"] for node in nodes)
        until(lambda: all(node.status()["metadata"]["applied"] >= wanted for node in nodes), "one image")

    session = GatewaySession(nodes[1].ports["kafka"], settle)
    SCENARIOS[scenario](session)
    listed, kafka = [*answers.explanations(), *OF_GATEWAYS], KAFKA[scenario]
    found = (one for case in kafka for one in answers.differences(case, kafka[case], session.answers[case]))
    unexplained = [str(one) for one in found if not any(row.matches(one) for row in listed)]
    if unexplained:
        pytest.fail("\n".join(unexplained), pytrace=False)
