"""Authorization in the Kafka protocol: every advertised API and version, then what filters, waits or hides."""

import itertools
import subprocess

import pytest

from differential.batches import Record, batch
from differential.cases.operating import METADATA_LOG
from differential.cases.shapes import (
    ANY_ACL,
    BROKER,
    BROKER_LOGGER,
    TOPIC,
    UNKNOWN_ID,
    acl,
    committing,
    consuming,
    joining,
    named,
    position,
    quota,
    records,
    scram_credential,
)
from differential.codec import api_name
from harness.api import Api
from harness.kafka_connection import Closed, KafkaConnection, create_topic, errors, logged_in, values
from harness.wait import until

SETTINGS = {"connection.failed.authentication.delay.ms": "0"}
GROUP, CLUSTER, TRANSACTIONAL_ID = 3, 4, 5
ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE = range(2, 9)
CLUSTER_ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE = 9, 10, 11, 12
DENY = 2
GROUP_CONFIGS = 32
TOPIC_DENIED, GROUP_DENIED, CLUSTER_DENIED, TRANSACTION_DENIED = 29, 30, 31, 53
DENIED = {TOPIC: TOPIC_DENIED, GROUP: GROUP_DENIED, CLUSTER: CLUSTER_DENIED, TRANSACTIONAL_ID: TRANSACTION_DENIED}
LOGIN_APIS = {"ApiVersions", "SaslHandshake", "SaslAuthenticate"}
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def admin(secured):
    with logged_in(secured) as connection:
        yield connection


class User:
    """A new user without rights, and its connection."""

    def __init__(self, node, admin):
        self.name, self.admin = f"user-{next(NUMBERS)}", admin
        created = admin.call("AlterUserScramCredentials v0", upsertions=[scram_credential(self.name, "secret")])
        assert not errors(created), created
        self.connection = logged_in(node, self.name, "secret")
        self.call = self.connection.call

    def allow(self, operation, kind, name, **more):
        name = "kafka-cluster" if kind == CLUSTER else name
        rule = acl(f"User:{self.name}", name, resource_type=kind, operation=operation, **more)
        assert not errors(self.admin.call("CreateAcls v3", creations=[rule]))

    def revoke_all(self):
        deleted = self.admin.call("DeleteAcls v3", filters=[ANY_ACL | {"principal_filter": f"User:{self.name}"}])
        assert not errors(deleted)


@pytest.fixture
def user(secured, admin):
    made = User(secured, admin)
    with made.connection:
        yield made


def advertised(connection):
    """API name -> its versions. Produce is advertised from 0, and served from 3."""
    apis = connection.call("ApiVersions v0")["api_keys"]
    ranges = {api_name(api["api_key"]): range(api["min_version"], api["max_version"] + 1) for api in apis}
    return ranges | {"Produce": ranges["Produce"][3:]}


def write(connection, topic, value=b"v"):
    assert not errors(connection.call("Produce v12", **records(topic, batch(Record(value=value)))))


def walk_cases(name, topic_id, version):
    """API -> (the kind of resource, the operation that Kafka demands, the request), for a topic and group `name`."""
    partition = [{"name": name, "partitions": [{"partition_index": 0}]}]
    latest = [{"name": name, "partitions": [{"partition_index": 0, "timestamp": -1}]}]
    config = {"resources": [{"resource_type": TOPIC, "resource_name": name}]}
    member = {"group_id": name, "member_id": "m"}
    new = {"name": name, "num_partitions": 1, "replication_factor": 1}
    indexes = [{"name": name, "partition_indexes": [0]}]
    added = {"v3_and_below_transactional_id": name, "v3_and_below_topics": [{"name": name, "partitions": [0]}]}
    return {
        "Produce": (TOPIC, WRITE, records(topic_id if version >= 13 else name, batch())),
        "Fetch": (TOPIC, READ, position(topic_id if version >= 13 else name)),
        "ListOffsets": (TOPIC, DESCRIBE, {"replica_id": -1, "topics": latest}),
        "Metadata": (TOPIC, DESCRIBE, {"topics": named(name)}),
        "OffsetForLeaderEpoch": (TOPIC, DESCRIBE, {"topics": [{"topic": name, "partitions": [{"partition": 0}]}]}),
        "CreateTopics": (TOPIC, CREATE, {"topics": [new]}),
        "CreatePartitions": (TOPIC, ALTER, {"topics": [{"name": name, "count": 1, "assignments": None}]}),
        "DeleteRecords": (TOPIC, DELETE, {"topics": partition}),
        "DeleteTopics": (TOPIC, DELETE, {"topic_names": [name], "topics": named(name)}),
        "DescribeConfigs": (TOPIC, DESCRIBE_CONFIGS, config),
        "AlterConfigs": (TOPIC, ALTER_CONFIGS, config),
        "IncrementalAlterConfigs": (TOPIC, ALTER_CONFIGS, config),
        "FindCoordinator": (GROUP, DESCRIBE, {"key": name, "coordinator_keys": [name]}),
        "JoinGroup": (GROUP, READ, joining(name, "m")),
        "SyncGroup": (GROUP, READ, member | {"protocol_type": "consumer", "protocol_name": "range"}),
        "Heartbeat": (GROUP, READ, member),
        "LeaveGroup": (GROUP, READ, member | {"members": [{"member_id": "m"}]}),
        "OffsetCommit": (GROUP, READ, committing(name, name)),
        "OffsetFetch": (
            GROUP,
            DESCRIBE,
            {"group_id": name, "topics": [{"name": name, "partition_indexes": [0]}], "groups": [{"group_id": name}]},
        ),
        "OffsetDelete": (GROUP, DELETE, {"group_id": name, "topics": partition}),
        "ConsumerGroupHeartbeat": (GROUP, READ, member | {"member_epoch": -1}),
        "ConsumerGroupDescribe": (GROUP, DESCRIBE, {"group_ids": [name]}),
        "ShareGroupHeartbeat": (GROUP, READ, member | {"member_epoch": -1}),
        "ShareGroupDescribe": (GROUP, DESCRIBE, {"group_ids": [name]}),
        "ShareFetch": (GROUP, READ, member | {"share_session_epoch": -1}),
        "ShareAcknowledge": (GROUP, READ, member | {"share_session_epoch": -1}),
        "DescribeShareGroupOffsets": (GROUP, DESCRIBE, {"groups": [{"group_id": name, "topics": None}]}),
        "AlterShareGroupOffsets": (GROUP, READ, {"group_id": name}),
        "DeleteShareGroupOffsets": (GROUP, DELETE, {"group_id": name}),
        "DescribeGroups": (GROUP, DESCRIBE, {"groups": [name]}),
        "DeleteGroups": (GROUP, DELETE, {"groups_names": [name]}),
        "InitProducerId": (CLUSTER, IDEMPOTENT_WRITE, {"transactional_id": None}),
        "AddPartitionsToTxn": (CLUSTER, CLUSTER_ACTION, {}) if version >= 4 else (TRANSACTIONAL_ID, WRITE, added),
        "AddOffsetsToTxn": (TRANSACTIONAL_ID, WRITE, {"transactional_id": name, "group_id": name}),
        "EndTxn": (TRANSACTIONAL_ID, WRITE, {"transactional_id": name}),
        "TxnOffsetCommit": (TRANSACTIONAL_ID, WRITE, committing(name, name) | {"transactional_id": name}),
        "DescribeTransactions": (TRANSACTIONAL_ID, DESCRIBE, {"transactional_ids": [name]}),
        "DescribeProducers": (TOPIC, READ, {"topics": indexes}),
        "WriteTxnMarkers": (CLUSTER, ALTER, {"markers": [{"producer_id": 10**12, "topics": indexes}]}),
        "UnregisterBroker": (CLUSTER, ALTER, {"broker_id": 77}),
        "DescribeTopicPartitions": (TOPIC, DESCRIBE, {"topics": named(name)}),
        "DescribeLogDirs": (CLUSTER, DESCRIBE, {"topics": None}),
        "ElectLeaders": (CLUSTER, ALTER, {"topic_partitions": [{"topic": name, "partitions": [0]}]}),
        "AlterPartitionReassignments": (CLUSTER, ALTER, {"topics": []}),
        "ListPartitionReassignments": (CLUSTER, DESCRIBE, {"topics": None}),
        "DescribeQuorum": (CLUSTER, DESCRIBE, {"topics": [METADATA_LOG]}),
        "UpdateFeatures": (CLUSTER, ALTER, {"feature_updates": [{"feature": name}]}),
        "ListConfigResources": (CLUSTER, DESCRIBE_CONFIGS, {}),
        "DescribeAcls": (CLUSTER, DESCRIBE, ANY_ACL),
        "CreateAcls": (CLUSTER, ALTER, {"creations": [acl("User:other", name)]}),
        "DeleteAcls": (CLUSTER, ALTER, {"filters": [ANY_ACL | {"principal_filter": "User:other"}]}),
        "DescribeUserScramCredentials": (CLUSTER, DESCRIBE, {"users": None}),
        "AlterUserScramCredentials": (CLUSTER, ALTER, {"upsertions": [scram_credential("other", "secret")]}),
        "DescribeClientQuotas": (CLUSTER, DESCRIBE_CONFIGS, {}),
        "AlterClientQuotas": (CLUSTER, ALTER_CONFIGS, {"entries": [quota({"user": "other"}, producer_byte_rate=1e9)]}),
    }


# These answer everybody who is logged in, and leave out what the caller may not see.
FILTERING = {
    "ListGroups": ({}, lambda response: not response["groups"]),
    "ListTransactions": ({}, lambda response: not response["transaction_states"]),
    "DescribeCluster": (
        {"include_cluster_authorized_operations": True},
        lambda response: response["cluster_authorized_operations"] == 0,
    ),
}


def test_every_advertised_api_has_a_case(admin):
    assert set(advertised(admin)) == {*walk_cases("t", None, 0), *FILTERING, *LOGIN_APIS}


def test_no_api_serves_a_connection_without_login(secured, admin):
    for api, versions in advertised(admin).items():
        for version in versions if api not in LOGIN_APIS else ():
            with KafkaConnection(secured.ports["sasl"]) as connection:
                fields = FILTERING[api][0] if api in FILTERING else walk_cases("t", UNKNOWN_ID, version)[api][2]
                connection.send(f"{api} v{version}", **fields)
                assert connection.is_closed(), f"{api} v{version}"
    secured.audited(event="login_failed", protocol="kafka")


@pytest.mark.parametrize("who", ["user", "anonymous"])
def test_no_api_serves_a_principal_without_rights(secured, admin, user, who):
    name = f"walk-{who}"
    topic_id = create_topic(admin, name)
    write(admin, name, b"confidential")
    assert not errors(admin.call("OffsetCommit v8", **committing(name, name)))
    assert not errors(admin.call("FindCoordinator v1", key=name, key_type=1))
    transactional = {"transactional_id": name, "transaction_timeout_ms": 1000}
    until(lambda: not errors(admin.call("InitProducerId v4", **transactional)), "a transactional id")
    until(lambda: not errors(admin.call("ListTransactions v0")), "all transactional ids are loaded")
    with KafkaConnection(secured.ports["anonymous"]) as anonymous:
        connection = user.connection if who == "user" else anonymous
        for api, versions in advertised(admin).items():
            for version in versions if api not in LOGIN_APIS else ():
                what = f"{api} v{version}"
                if api in FILTERING:
                    fields, is_empty = FILTERING[api]
                    assert is_empty(connection.call(what, **fields)), what
                    assert not is_empty(admin.call(what, **fields)), what
                    continue
                kind, _, fields = walk_cases(name, topic_id, version)[api]
                response = connection.call(what, **fields)
                if api == "DescribeLogDirs" and version < 3:
                    # These versions have no error code.
                    assert response["results"] == [], what
                    continue
                assert errors(response) == {DENIED[kind]}, f"{what}: {response}"
                assert "confidential" not in str(response), what
                # The same for what does not exist, unless it is named by its id.
                absent = connection.call(what, **walk_cases("absent", topic_id, version)[api][2])
                assert errors(absent) == {DENIED[kind]}, f"{what}: {absent}"
    ends = admin.call("ListOffsets v7", **walk_cases(name, topic_id, 7)["ListOffsets"][2])
    assert list(values(ends, "offset")) == [1]
    assert list(values(admin.call("OffsetFetch v7", group_id=name, topics=None), "committed_offset")) == [1]
    assert "absent" not in values(admin.call("Metadata v12", topics=None), "name")
    principal = f"User:{user.name}" if who == "user" else "User:ANONYMOUS"
    secured.audited(event="denied", protocol="kafka", principal=principal, operation="write")


def test_each_api_needs_the_operation_that_kafka_demands_and_no_other(admin, user):
    topic_id = create_topic(admin, "exact")
    # Kafka's rule: these imply Describe, and AlterConfigs implies DescribeConfigs.
    implying = {DESCRIBE: {READ, WRITE, DELETE, ALTER}, DESCRIBE_CONFIGS: {ALTER_CONFIGS}}
    newest = {api: versions[-1] for api, versions in advertised(admin).items()}
    cases = {api: walk_cases("exact", topic_id, newest[api])[api] for api in walk_cases("", None, 0)}
    # Delete comes last, and DeleteTopics last of all.
    operations = (READ, WRITE, CREATE, ALTER, DESCRIBE, DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE, DELETE)
    for kind, granted in itertools.product((CLUSTER, TRANSACTIONAL_ID, GROUP, TOPIC), operations):
        user.revoke_all()
        user.allow(granted, kind, "exact")
        for api in sorted(cases, key=lambda api: api == "DeleteTopics"):
            of_kind, needed, fields = cases[api]
            if of_kind == kind:
                is_denied = DENIED[kind] in errors(user.call(f"{api} v{newest[api]}", **fields))
                assert is_denied == (granted not in {needed, *implying.get(needed, ())}), f"{api} with {granted}"


def test_metadata_hides_topics_and_reports_the_allowed_operations(admin, user):
    create_topic(admin, "meta-seen")
    hidden = create_topic(admin, "meta-hidden")
    user.allow(READ, TOPIC, "meta-seen")
    (topic,) = user.call("Metadata v12", topics=None, include_topic_authorized_operations=True)["topics"]
    assert (topic["name"], topic["topic_authorized_operations"]) == ("meta-seen", 1 << READ | 1 << DESCRIBE)
    page = user.call("DescribeTopicPartitions v0", response_partition_limit=1)
    assert (list(values(page, "name")), page["next_cursor"]) == (["meta-seen"], None)
    assert page["topics"][0]["topic_authorized_operations"] == 1 << READ | 1 << DESCRIBE
    (topic,) = user.call("Metadata v12", topics=[{"topic_id": hidden, "name": None}])["topics"]
    assert (topic["error_code"], topic["name"], topic["partitions"]) == (TOPIC_DENIED, None, [])
    (topic,) = user.call("Metadata v12", topics=named("meta-hidden"))["topics"]
    assert (topic["error_code"], topic["topic_id"].int) == (TOPIC_DENIED, 0)
    (topic,) = user.call("DeleteTopics v6", topics=[{"topic_id": hidden, "name": None}])["responses"]
    assert (topic["error_code"], topic["name"]) == (TOPIC_DENIED, None)
    both = user.call("DeleteTopics v6", topics=[{"topic_id": hidden, "name": None}, {"name": "meta-hidden"}])
    assert errors(both) == {TOPIC_DENIED}
    user.allow(DESCRIBE, CLUSTER, "")
    described = user.call("DescribeCluster v2", include_cluster_authorized_operations=True)
    assert described["cluster_authorized_operations"] == 1 << DESCRIBE


def test_a_consumer_group_shows_only_topics_that_the_caller_may_describe(admin, user):
    seen, hidden = (create_topic(admin, name) for name in ("match-seen", "match-hidden"))
    user.allow(READ, GROUP, "match")
    user.allow(DESCRIBE, TOPIC, "match-seen")
    beat, describe = "ConsumerGroupHeartbeat v1", {"group_ids": ["match"]}
    assert errors(user.call(beat, **consuming("match", "m", "match-seen", "match-hidden"))) == {TOPIC_DENIED}
    matching = consuming("match", "m", subscribed_topic_regex="match-.*")
    assert set(values(user.call(beat, **matching), "topic_id")) == {seen}
    user.allow(DESCRIBE, TOPIC, "match-hidden")
    until(lambda: set(values(user.call(beat, **matching), "topic_id")) == {seen, hidden}, "the new ACL takes effect")
    assert not errors(user.call("ConsumerGroupDescribe v1", **describe))
    user.allow(DESCRIBE, TOPIC, "match-hidden", permission_type=DENY)
    denied = user.call("ConsumerGroupDescribe v1", **describe)
    assert (errors(denied), denied["groups"][0]["members"]) == ({TOPIC_DENIED}, [])
    until(lambda: set(values(user.call(beat, **matching), "topic_id")) == {seen}, "the denial takes effect")
    everything = admin.call(beat, **consuming("match-all", "m", subscribed_topic_regex="__m.*"))
    assert everything["assignment"]["topic_partitions"] == []


def test_the_configs_of_a_group_need_rights_on_the_group(user):
    config = {"resources": [{"resource_type": GROUP_CONFIGS, "resource_name": "tuned"}]}
    user.allow(READ, GROUP, "tuned")
    for api, operation in (("DescribeConfigs v4", DESCRIBE_CONFIGS), ("IncrementalAlterConfigs v1", ALTER_CONFIGS)):
        assert errors(user.call(api, **config)) == {GROUP_DENIED}
        user.allow(operation, GROUP, "tuned")
        assert not errors(user.call(api, **config))


def test_creating_a_topic_needs_create_and_its_configs_need_describe_configs(user):
    user.allow(WRITE, TOPIC, "auto-", resource_pattern_type=4)
    assert errors(user.call("Metadata v12", topics=named("auto-a"), allow_auto_topic_creation=False)) == {3}
    assert errors(user.call("DeleteTopics v6", topics=named("auto-a"))) == {3}
    assert errors(user.call("Metadata v12", topics=named("auto-a"))) == {TOPIC_DENIED}
    user.allow(CREATE, TOPIC, "auto-a")
    assert not errors(user.call("Metadata v12", topics=named("auto-a")))

    def create(name):
        topic = {"name": name, "num_partitions": 1, "replication_factor": 1}
        return user.call("CreateTopics v7", topics=[topic])["topics"][0]

    user.allow(CREATE, CLUSTER, "")
    created = create("auto-b")
    assert (created["error_code"], created["topic_config_error_code"], created["configs"]) == (0, TOPIC_DENIED, [])
    user.allow(DESCRIBE_CONFIGS, TOPIC, "auto-c")
    assert create("auto-c")["configs"]
    assert create("__mqtt_mine")["error_code"] == TOPIC_DENIED


def test_groups_and_offsets_are_filtered_by_group_and_by_topic(admin, user):
    for name in ("offsets-seen", "offsets-hidden"):
        create_topic(admin, name)
        for group in ("group-seen", "group-hidden"):
            assert not errors(admin.call("OffsetCommit v8", **committing(group, name, 7)))
    user.allow(READ, GROUP, "group-seen")
    user.allow(DELETE, GROUP, "group-seen")
    user.allow(READ, TOPIC, "offsets-seen")
    assert list(values(user.call("ListGroups v5"), "group_id")) == ["group-seen"]
    (group,) = user.call("DescribeGroups v5", groups=["group-seen"], include_authorized_operations=True)["groups"]
    assert group["authorized_operations"] == 1 << READ | 1 << DELETE | 1 << DESCRIBE

    assert list(values(user.call("OffsetFetch v7", group_id="group-seen", topics=None), "name")) == ["offsets-seen"]
    everything = user.call("OffsetFetch v9", groups=[{"group_id": "group-seen", "topics": None}])
    assert list(values(everything, "name")) == ["offsets-seen"]
    hidden = [{"name": "offsets-hidden", "partition_indexes": [0]}]
    fetched = user.call("OffsetFetch v7", group_id="group-seen", topics=hidden)
    assert (errors(fetched), list(values(fetched, "committed_offset"))) == ({TOPIC_DENIED}, [-1])

    def by_topic(response):
        return {topic["name"]: errors(topic) for topic in response["topics"]}

    expected = {"offsets-seen": set(), "offsets-hidden": {TOPIC_DENIED}}
    both = [committing("group-seen", name, 8)["topics"][0] for name in expected]
    assert by_topic(user.call("OffsetCommit v8", group_id="group-seen", topics=both)) == expected
    both = [{"name": name, "partitions": [{"partition_index": 0}]} for name in expected]
    assert by_topic(user.call("OffsetDelete v0", group_id="group-seen", topics=both)) == expected
    left = admin.call("OffsetFetch v7", group_id="group-seen", topics=None)
    assert (list(values(left, "name")), list(values(left, "committed_offset"))) == (["offsets-hidden"], [7])

    user.allow(DESCRIBE, CLUSTER, "")
    assert "group-hidden" in values(user.call("ListGroups v5"), "group_id")


def test_members_and_offsets_of_a_share_group_need_rights_to_its_topics(admin, user):
    def starts(offset):
        partitions = [{"partition_index": 0, "start_offset": offset}]
        return {"group_id": "pool", "topics": [{"topic_name": name, "partitions": partitions} for name in expected]}

    def offsets(who, topics=None):
        response = who.call("DescribeShareGroupOffsets v1", groups=[{"group_id": "pool", "topics": topics}])
        found = zip(values(response, "topic_name"), values(response, "start_offset"), strict=True)
        return errors(response), dict(found)

    def by_topic(response):
        return {topic["topic_name"]: errors(topic) for topic in response["responses"]}

    expected = {"pool-seen": set(), "pool-hidden": {TOPIC_DENIED}}
    for name in expected:
        create_topic(admin, name)
    assert not errors(admin.call("AlterShareGroupOffsets v0", **starts(7)))
    user.allow(ALL, GROUP, "pool")
    user.allow(READ, TOPIC, "pool-seen")
    assert by_topic(user.call("AlterShareGroupOffsets v0", **starts(8))) == expected
    assert offsets(user) == (set(), {"pool-seen": 8})
    assert offsets(user, [{"topic_name": "pool-hidden", "partitions": [0]}]) == ({TOPIC_DENIED}, {"pool-hidden": -1})
    both = [{"topic_name": name} for name in expected]
    assert by_topic(user.call("DeleteShareGroupOffsets v0", group_id="pool", topics=both)) == expected
    assert offsets(admin) == (set(), {"pool-hidden": 7})
    member = {"group_id": "pool", "member_id": "m", "subscribed_topic_names": list(expected)}
    assert errors(user.call("ShareGroupHeartbeat v1", **member)) == {TOPIC_DENIED}
    assert not errors(admin.call("ShareGroupHeartbeat v1", **member))
    assert errors(user.call("ShareGroupDescribe v1", group_ids=["pool"])) == {TOPIC_DENIED}


def test_write_on_any_topic_allows_idempotence_but_no_transaction(user):
    user.allow(WRITE, TOPIC, "idempotent")
    assert not errors(user.call("InitProducerId v4", transactional_id=None))
    assert errors(user.call("InitProducerId v4", transactional_id="t")) == {TRANSACTION_DENIED}


def test_a_denied_write_without_acks_closes_the_connection(admin, user):
    create_topic(admin, "no-acks")
    user.connection.send("Produce v9", **records("no-acks", batch(), acks=0))
    assert user.connection.is_closed()


def test_broker_configs_need_the_cluster_and_show_no_secret(secured, user):
    resources = [{"resource_type": kind, "resource_name": "1"} for kind in (BROKER, BROKER_LOGGER)]
    user.allow(ALL, TOPIC, "*")
    for what in ("DescribeConfigs v4", "AlterConfigs v2", "IncrementalAlterConfigs v1"):
        assert list(values(user.call(what, resources=resources), "error_code")) == [CLUSTER_DENIED] * 2
    user.allow(DESCRIBE_CONFIGS, CLUSTER, "")
    described = user.call("DescribeConfigs v4", resources=resources[:1], include_synonyms=True)
    configs = {config["name"]: config for config in described["results"][0]["configs"]}
    assert configs["cluster.secret"]["is_sensitive"]
    assert set(values(configs["cluster.secret"], "value")) == {None}
    assert secured.admin_password not in str(described) and "PRIVATE KEY" not in str(described)


def test_a_client_cannot_pass_for_a_replica(admin, user):
    topic_id = create_topic(admin, "replica")
    write(admin, "replica")
    user.allow(READ, TOPIC, "replica")
    cases = walk_cases("replica", topic_id, 12)
    for connection in (user, admin):
        assert any(values(connection.call("Fetch v12", **position("replica")), "records"))
        # As in Kafka. The field's default is 0, so clients send it by mistake.
        assert not errors(connection.call("ListOffsets v7", **cases["ListOffsets"][2] | {"replica_id": 0}))
        for response in (
            connection.call("Fetch v12", replica_id=1, **position("replica")),
            connection.call("Fetch v17", replica_state={"replica_id": 0}, **position(topic_id)),
        ):
            assert errors(response) == {TOPIC_DENIED} and not any(values(response, "records"))


def test_a_producer_cannot_set_the_mqtt_batch_mark(admin):
    create_topic(admin, "marked")
    marked = batch(Record(headers=[(b"mqtt.user", b"somebody")]), attributes=1 << 14)
    assert errors(admin.call("Produce v12", **records("marked", marked))) == {87}


def test_a_filter_deny_closes_the_topic_to_fetch(admin, user):
    topic_id = create_topic(admin, "plant")
    write(admin, "plant")
    user.allow(READ, TOPIC, "mqtt:plant/#")
    assert errors(user.call("Fetch v12", **position("plant"))) == {TOPIC_DENIED}
    user.allow(READ, TOPIC, "plant")
    assert any(values(user.call("Fetch v12", **position("plant")), "records"))
    user.allow(READ, TOPIC, "mqtt:plant/secret/#", permission_type=DENY)
    assert errors(user.call("Fetch v12", **position("plant"))) == {TOPIC_DENIED}
    assert errors(user.call("Fetch v17", **position(topic_id))) == {TOPIC_DENIED}


def test_internal_topics_are_closed_whatever_the_acls(admin, user):
    user.allow(ALL, TOPIC, "*")
    user.allow(ALL, CLUSTER, "")
    assert errors(user.call("Fetch v12", **position("__mqtt_sessions"))) == {TOPIC_DENIED}
    assert not errors(admin.call("Fetch v12", **position("__mqtt_sessions")))
    assert errors(admin.call("Fetch v12", **position("__mainstem_users"))) == {TOPIC_DENIED}
    changes = ("Produce v12", "DeleteRecords v2", "DeleteTopics v6", "CreatePartitions v3", "AlterConfigs v2")
    for name, what in itertools.product(("__mqtt_sessions", "__mqtt_retained", "__mainstem_users"), changes):
        fields = walk_cases(name, None, 0)[what.split()[0]][2]
        assert errors(admin.call(what, **fields)) == errors(user.call(what, **fields)) == {TOPIC_DENIED}, what


def test_credentials_stay_closed_when_security_is_switched_off(make_secured):
    node = make_secured("kafka-switched-off")
    with logged_in(node) as connection:
        assert not errors(connection.call("AlterUserScramCredentials v0", upsertions=[scram_credential("a", "b")]))
    node.stop()
    node.settings |= {"mainstem.security.enable": "false", "listener.security.protocol.map": "kafka:SSL"}
    with KafkaConnection(node.start().ports["anonymous"]) as connection:
        (topic,) = connection.call("Metadata v12", topics=named("__mainstem_users"))["topics"]
        for what in ("Fetch v12", "Fetch v17", "DeleteRecords v2", "IncrementalAlterConfigs v1"):
            api, version = what.split(" v")
            fields = walk_cases("__mainstem_users", topic["topic_id"], int(version))[api][2]
            assert errors(connection.call(what, **fields)) == {TOPIC_DENIED}, what
    assert Api(node, {}).get_status("/records", topic="__mainstem_users") == 403
    node.stop()


def test_the_name_of_the_users_topic_is_free_until_security_is_on(broker):
    kcat = ["kcat", "-b", broker.bootstrap, "-t", "__mainstem_users"]
    subprocess.run([*kcat, "-P"], input=b"mine", check=True, timeout=60)
    assert subprocess.check_output([*kcat, "-C", "-e", "-q"], timeout=60) == b"mine\n"


def test_a_fetch_session_belongs_to_its_principal_and_is_checked_again(admin, user):
    create_topic(admin, "session")
    user.allow(READ, TOPIC, "session")
    session = user.call("Fetch v12", session_epoch=0, **position("session"))["session_id"]
    assert session
    assert errors(admin.call("Fetch v12", session_id=session, session_epoch=1)) == {70}
    admin.call("Fetch v12", session_id=session, session_epoch=-1)
    assert not errors(user.call("Fetch v12", session_id=session, session_epoch=1))
    user.revoke_all()
    write(admin, "session")
    response = user.call("Fetch v12", session_id=session, session_epoch=2)
    assert errors(response) == {TOPIC_DENIED} and not any(values(response, "records"))


def park(node, connection, what, **fields):
    """Sends a request that waits, and returns once the node has it."""

    def count():
        return node.metric("mainstem_kafka_requests_total", api=what.split()[0])

    before = count()
    connection.send(what, **fields)
    until(lambda: count() > before, f"the node has read {what}")


def test_a_parked_fetch_gets_nothing_after_its_right_is_revoked(secured, admin, user):
    create_topic(admin, "parked")
    user.allow(READ, TOPIC, "parked")
    park(secured, user.connection, "Fetch v12", min_bytes=1, max_wait_ms=60_000, **position("parked"))
    user.revoke_all()
    write(admin, "parked")
    response = user.connection.receive()
    assert errors(response) == {TOPIC_DENIED} and not any(values(response, "records"))


def test_a_parked_fetch_gets_no_denied_record_that_a_new_route_brings(secured, admin, user):
    def publish(topic):
        login = ["-u", "admin", "-P", secured.admin_password]
        command = ["mosquitto_pub", "-p", str(secured.mqtt_port), *login, "-q", "1", "-t", topic, "-m", "m"]
        subprocess.run(command, check=True, timeout=60)

    publish("/overflows")
    create_topic(admin, "rerouted")
    publish("rerouted/first")
    user.allow(READ, TOPIC, "*")
    user.allow(READ, TOPIC, "mqtt:rerouted/#", permission_type=DENY)
    assert not errors(user.call("Fetch v12", **position("mqtt.messages")))
    park(secured, user.connection, "Fetch v12", min_bytes=150, max_wait_ms=60_000, **position("mqtt.messages"))
    configs = [{"name": "mqtt.access", "value": "none"}]
    closed = {"resource_type": TOPIC, "resource_name": "rerouted", "configs": configs}
    assert not errors(admin.call("AlterConfigs v2", resources=[closed]))
    publish("rerouted/secret")
    response = user.connection.receive()
    assert errors(response) == {TOPIC_DENIED} and not any(values(response, "records"))


def test_removing_a_user_closes_its_parked_fetch(secured, admin, user):
    create_topic(admin, "removed")
    user.allow(READ, TOPIC, "removed")
    park(secured, user.connection, "Fetch v12", min_bytes=1, max_wait_ms=60_000, **position("removed"))
    assert not errors(admin.call("AlterUserScramCredentials v0", deletions=[{"name": user.name, "mechanism": 1}]))
    assert user.connection.is_closed()


def test_a_ban_closes_a_parked_join(secured, admin, user):
    user.allow(READ, GROUP, "banned")
    # The rebalance waits for this member, which does not join again.
    assert not errors(admin.call("JoinGroup v3", **joining("banned")))
    park(secured, user.connection, "JoinGroup v3", **joining("banned"))
    secured.cli("ban", "add", "user", user.name)
    assert user.connection.is_closed()
    with KafkaConnection(secured.ports["sasl"]) as again:
        assert again.plain(user.name, "secret")["error_code"] == 58


def test_a_banned_client_id_is_not_served_after_a_login_under_another(secured, user):
    secured.cli("ban", "add", "client", "outlaw")
    user.connection.client_id = "outlaw"
    with KafkaConnection(secured.ports["anonymous"], client_id="outlaw") as anonymous:
        for connection in (user.connection, anonymous):
            with pytest.raises(Closed):
                connection.call("Metadata v12", topics=[])


def test_invalid_acls_are_rejected_one_by_one(admin):
    rules = [
        acl("User:mixed", "mixed"),
        acl("User:mixed", "mqtt:a/#/b"),
        acl("User:mixed", "mqtt:a/#", operation=DELETE),
        acl("User:mixed", "mixed", operation=1),
        acl("User:mixed", "mixed", resource_pattern_type=2),
        acl("User:mixed", "mix", resource_pattern_type=4),
    ]
    assert list(values(admin.call("CreateAcls v3", creations=rules), "error_code")) == [0, 42, 42, 42, 42, 0]
    own = ANY_ACL | {"principal_filter": "User:mixed"}
    matching = admin.call("DescribeAcls v3", **own | {"resource_name_filter": "mixer", "pattern_type_filter": 2})
    assert list(values(matching, "resource_name")) == ["mix"]
    filters = [own | {"operation": 0}, own | {"pattern_type_filter": 3}]
    results = admin.call("DeleteAcls v3", filters=filters)["filter_results"]
    assert [(result["error_code"], list(values(result, "resource_name"))) for result in results] == [
        (42, []),
        (0, ["mixed"]),
    ]
    assert list(values(admin.call("DescribeAcls v1", **own), "resource_name")) == ["mix"]


def test_alter_on_the_cluster_cannot_take_over_a_super_user(user):
    user.allow(ALTER, CLUSTER, "")
    upsertions = [
        scram_credential("admin", "mine"),
        scram_credential("fresh", "fine"),
        scram_credential("weak", "fine", iterations=1),
        scram_credential("odd", "fine") | {"mechanism": 9},
    ]
    results = user.call("AlterUserScramCredentials v0", upsertions=upsertions)["results"]
    codes = {result["user"]: result["error_code"] for result in results}
    assert codes == {"admin": CLUSTER_DENIED, "fresh": 0, "weak": 93, "odd": 33}
    results = user.call("DescribeUserScramCredentials v0", users=named("fresh", "weak"))["results"]
    assert [(result["error_code"], result["credential_infos"]) for result in results] == [
        (0, [{"mechanism": 1, "iterations": 4096}]),
        (91, []),
    ]
