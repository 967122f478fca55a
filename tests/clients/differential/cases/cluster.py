"""ApiVersions, Metadata, DescribeCluster, FindCoordinator, UnregisterBroker and malformed requests."""

from harness.wait import until

from ..session import LIMIT_S, Only, Session
from .shapes import UNKNOWN_ID, named

OWN_RANGE: Only = {"api_keys": [18], "supported_features": [], "finalized_features": [], "finalized_features_epoch": []}


def api_versions(k: Session) -> None:
    java = {"client_software_name": "apache-kafka-java", "client_software_version": "4.3.1"}
    k.ask("ApiVersions v4: all", only={"finalized_features_epoch": []}, **java)
    k.ask("ApiVersions v0: oldest", only=OWN_RANGE)
    k.ask("ApiVersions v2: null client id", only=OWN_RANGE, client_id=None)
    k.ask("ApiVersions v0: client id of 32767 bytes", only=OWN_RANGE, client_id="c" * 32767)
    k.ask("ApiVersions v0: client id that is not UTF-8", only=OWN_RANGE, client_id=b"caf\xe9")
    k.ask("ApiVersions v99: from the future", **java)
    k.ask("ApiVersions v3: no software name")
    k.ask("ApiVersions v3: space in the software name", client_software_name="a b", client_software_version="1")
    k.ask("ApiVersions v3: line feed in the version", client_software_name="a", client_software_version="1\n")


def malformed(k: Session) -> None:
    k.ask("Metadata v99: from the future")
    k.ask("Fetch v3: removed version")
    k.ask("CreateTopics v1: removed version")
    k.ask("Metadata v12: cut in the header", cut=9)
    k.ask("Metadata v12: cut in the body", cut=-4, topics=named("t"))
    k.ask("Heartbeat v4: null group id", group_id=None)
    k.ask("DescribeGroups v5: null groups", groups=None)
    k.ask("Heartbeat v4: group id that is not UTF-8", group_id=b"caf\xe9")
    k.ask("Metadata v0: null topics", topics=None)


def metadata(k: Session) -> None:
    topic_id = k.topic("meta", 2)
    mine: Only = {"topics": ["meta"]}
    for version in (0, 1, 5, 7, 9, 10, 13):
        k.ask(f"Metadata v{version}: one topic", topics=named("meta"))
    k.ask("Metadata v0: empty means all", only=mine, topics=[])
    k.ask("Metadata v1: empty means none", topics=[])
    k.ask("Metadata v13: Admin.listTopics", only=mine, topics=None)
    k.ask("Metadata v13: internal topic", only={"partitions": [0]}, topics=named("__consumer_offsets"))
    k.ask("Metadata v12: topic twice", topics=named("meta", "meta"))
    k.ask("Metadata v12: topic operations", topics=named("meta"), include_topic_authorized_operations=True)
    k.ask("Metadata v8: cluster operations", topics=[], include_cluster_authorized_operations=True)

    def ask(case: str, topics: object, **more: bool) -> None:
        k.ask(case, topics=topics, allow_auto_topic_creation=False, **more)

    ask("Metadata v13: by id with a null name", [{"topic_id": topic_id, "name": None}])
    ask("Metadata v13: Admin.describeTopics by id", [{"topic_id": topic_id, "name": ""}])
    ask("Metadata v13: id and another name", [{"topic_id": topic_id, "name": "other"}])
    ask("Metadata v13: one by id, one by name", [{"topic_id": topic_id}, {"name": "meta-absent"}])
    ask("Metadata v13: unknown id", [{"topic_id": UNKNOWN_ID, "name": None}])
    ask("Metadata v13: Admin.describeTopics by unknown id", [{"topic_id": UNKNOWN_ID, "name": ""}])
    ask("Metadata v13: neither name nor id", named(None))
    ask("Metadata v10: by id too early", [{"topic_id": topic_id, "name": None}])
    ask("Metadata v11: id and name too early", [{"topic_id": topic_id, "name": "meta"}])
    ask("Metadata v12: unknown topic", named("meta-absent", "meta"))
    ask("Metadata v12: operations of an unknown topic", named("meta-absent"), include_topic_authorized_operations=True)
    ask("Metadata v12: illegal names", named("", ".", "a b", "x" * 250))
    k.ask("Metadata v12: illegal names are not created", topics=named("", "..", "a/b", "x" * 250))
    k.ask("Metadata v12: creates a topic", topics=named("meta-auto"))
    created = {"topics": named("meta-auto"), "allow_auto_topic_creation": False}
    until(lambda: k.call("Metadata v12", **created)["topics"][0]["partitions"], "the topic exists", LIMIT_S)
    ask("Metadata v12: created topic", named("meta-auto"))
    k.topic("meta.dot")
    k.ask("Metadata v12: colliding name is not created", topics=named("meta_dot"))


def describe_cluster(k: Session) -> None:
    k.ask("DescribeCluster v0: oldest")
    k.ask("DescribeCluster v2: Admin.describeCluster")
    k.ask("DescribeCluster v2: operations", include_cluster_authorized_operations=True, include_fenced_brokers=True)
    k.ask("DescribeCluster v1: controllers", endpoint_type=2)
    k.ask("DescribeCluster v2: unknown endpoint type", endpoint_type=9)
    k.ask("UnregisterBroker v0: unknown broker", broker_id=77)
    k.ask("UnregisterBroker v0: negative id", broker_id=-1)


def find_coordinator(k: Session) -> None:
    for version in (0, 1, 3):
        k.ask(f"FindCoordinator v{version}: group", key="g")
    k.ask("FindCoordinator v2: empty group id", key="")
    k.ask("FindCoordinator v6: several groups", coordinator_keys=["a", "b", "", "a"])
    k.ask("FindCoordinator v4: no keys", coordinator_keys=[])
    k.ask("FindCoordinator v4: group id of 32767 bytes", coordinator_keys=["g" * 32767])
    k.ask("FindCoordinator v4: transactional id", key_type=1, coordinator_keys=["x"])
    k.ask("FindCoordinator v5: share key too early", key_type=2, coordinator_keys=["x"])
    k.ask("FindCoordinator v6: malformed share key", key_type=2, coordinator_keys=["x"])
    k.ask("FindCoordinator v4: unknown key type", key_type=9, coordinator_keys=["x"])
    k.ask("FindCoordinator v2: unknown key type", key_type=9, key="x")


def large_requests(k: Session) -> None:
    """Many short elements, which take far more memory decoded than on the wire."""
    names = [f"n{number}" for number in range(20_000)]
    first: Only = {field: names[:1] for field in ("topics", "groups", "coordinators")}
    k.ask("Metadata v9: 20000 topics", only=first, topics=named(*names), allow_auto_topic_creation=False)
    k.ask("FindCoordinator v4: 20000 groups", only=first, coordinator_keys=names)
    k.ask("OffsetFetch v8: 20000 groups", only=first, groups=[{"group_id": name, "topics": None} for name in names])
