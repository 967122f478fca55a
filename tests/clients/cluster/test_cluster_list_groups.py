"""ListGroups over a cluster is complete or fails, also while coordinators fail over."""

import pytest

from differential.cases.shapes import committing
from differential.session import Session
from harness.wait import until

pytestmark = pytest.mark.default_timers

GROUPS = {f"group-{number}" for number in range(24)}


def test_no_group_is_omitted_between_two_coordinators(make_cluster):
    cluster = make_cluster("list-groups", 3)
    cluster.create_topic("read", 1)
    sessions = {number: Session(node.ports["kafka"]) for number, node in cluster.nodes.items()}

    def listed():
        """All groups, as an admin client collects them; None if a broker fails or is still thought alive."""
        first = sessions[min(sessions)]
        brokers = {broker["node_id"] for broker in first.call("Metadata v12", topics=[])["brokers"]}
        answers = [session.call("ListGroups v4") for session in sessions.values()]
        if brokers != sessions.keys() or any(answer["error_code"] for answer in answers):
            return None
        return [{group["group_id"] for answer in answers for group in answer["groups"]}]

    def all_are_committed():
        for group in GROUPS:
            for session in sessions.values():
                session.call("OffsetCommit v9", **committing(group, "read", 0))
        return listed() == [GROUPS]

    until(all_are_committed, "every group has committed", 60)
    # Stopped, not killed: the seal then waits for its answer, which widens the gap.
    stopped = cluster.coordinator("group-0")
    del sessions[stopped]
    cluster.nodes[stopped].pause()
    assert until(listed, "the groups are listed again", 60, every_s=0) == [GROUPS]
    cluster.kill()
