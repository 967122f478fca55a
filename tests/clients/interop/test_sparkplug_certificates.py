"""Sparkplug certificates: each birth is also retained under `$sparkplug/certificates/`."""

from contextlib import closing

from harness.api import Api
from harness.device import Device
from harness.mqtt_link import retained
from harness.mqtt_operator import Operator
from harness.operations import call, reassign, reassignments, wait_replicas
from harness.records import Message
from harness.ruled import Site
from harness.secured import ADMIN, basic
from harness.sparkplug import CERTIFICATES, LIMIT_S, birth, data, names_in_tools, stored
from harness.tier_objects import alter
from harness.wait import until

SETTINGS = {"mqtt.max.queued.messages": 10, "mqtt.emqx.topics": "true"}


def test_present_and_late_hosts_get_every_birth_of_a_burst(broker, devices):
    births = {f"spBv1.0/burst/DBIRTH/edge/{number}": f"birth {number}" for number in range(200)}
    expected = {CERTIFICATES + topic: payload for topic, payload in births.items()}
    host, edge = devices().start(), devices().start()
    host.subscribe(f"{CERTIFICATES}+/burst/#", "spBv1.0/burst/DBIRTH/#")
    for topic, payload in births.items():
        edge.client.publish("spBv1.0/burst/NDATA/edge", "data")
        edge.client.publish(topic, payload)
    live = host.expect(400, 60)
    assert {message.topic: message.payload.decode() for message in live} == births | expected
    assert [message.topic for message in live if message.topic in expected] == list(expected)
    assert not any(message.retain for message in live)
    late = devices().start()
    late.subscribe("spBv1.0/burst/#", f"{CERTIFICATES}+/burst/#")
    assert {message.topic: message.payload.decode() for message in late.expect(200) if message.retain} == expected


def test_births_stay_ordinary_messages_however_they_are_published(broker, devices):
    topics = [f"spBv1.0/ways/NBIRTH/{way}" for way in ("delayed", "operator", "retained", "will")]
    worker, edge = devices().start(), devices().start()
    worker.subscribe("$share/hosts/spBv1.0/ways/#")
    edge.publish(f"$delayed/1/{topics[0]}", b"born")
    Operator(broker).run("publish", topics[1], "-m", "born")
    edge.publish(topics[2], b"born", 2, True)
    devices().start(will=Message(topics[3], b"born", 1)).drop()
    assert sorted(message.topic for message in worker.expect(4)) == topics
    worker.subscribe("$replay/earliest/spBv1.0/ways/#")
    assert sorted(message.topic for message in worker.expect(4)) == topics
    assert retained(broker, "spBv1.0/ways/#") == {topics[2]: "born"}
    assert retained(broker, f"{CERTIFICATES}+/ways/#") == {CERTIFICATES + topic: "born" for topic in topics}


def test_only_an_operator_clears_a_certificate_and_a_clients_message_stays(make_broker):
    node = make_broker("sparkplug-clients")
    own, kept, cleared = (f"spBv1.0/g/NBIRTH/{name}" for name in ("own", "kept", "cleared"))
    client = Device(node).start()
    client.publish(CERTIFICATES + own, b"a client's", retain=True)
    for topic in (own, kept, cleared):
        client.publish(topic, b"born")
    client.publish(CERTIFICATES + kept, b"", retain=True)
    Operator(node).run("retained", "delete", CERTIFICATES + cleared)
    expected = {CERTIFICATES + own: "a client's", CERTIFICATES + kept: "born"}
    assert retained(node, "$sparkplug/#") == expected
    client.stop()
    node.kill()
    assert retained(node.start(), "$sparkplug/#") == expected
    node.wait_metric(1, "mainstem_mqtt_retained_messages")
    node.stop()


def test_certificates_have_their_own_bound_and_none_outlives_its_birth(make_broker):
    node = make_broker("sparkplug-bound", {"mqtt.sparkplug.max.certificates": 2, "mqtt.retained.max.messages": 1})
    prefix = "spBv1.0/g/NBIRTH/"
    client = Device(node).start()
    for number, name in enumerate("abca"):
        assert client.publish(prefix + name, b"%d" % number) == 0
    assert client.publish("lamps/hall", b"on", retain=True) == 0
    assert retained(node, "$sparkplug/#") == {f"{CERTIFICATES}{prefix}a": "3", f"{CERTIFICATES}{prefix}b": "1"}
    assert node.metric("mainstem_mqtt_dropped_total", reason="retained_limit") == 1
    client.stop()
    node.settings["mqtt.sparkplug.certificates"] = "false"
    node.restart()
    for name in "ad":
        Operator(node).run("publish", prefix + name, "-m", "unseen")
    assert set(retained(node, "$sparkplug/#")) <= {f"{CERTIFICATES}{prefix}b"}
    node.stop()


def test_a_certificate_needs_read_on_its_birth_and_no_deny_on_either_topic(secured):
    topics = [f"spBv1.0/{name}" for name in ("a/NBIRTH/other", "b/NBIRTH/hidden", "b/NBIRTH/secret", "b/NBIRTH/z")]
    *withheld, shown = (CERTIFICATES + topic for topic in topics)
    with closing(Site(secured, "plant")) as site:
        host = site.user("host", "read", "spBv1.0/b/#")
        site.deny(host, "read", topics[1])
        site.deny(host, "read", CERTIFICATES + topics[2])
        outsider = site.user("outsider", "read", "$sparkplug/#")
        present, listener = (site.subscriber(user, "$sparkplug/#") for user in (host, outsider))
        edge = site.connect(ADMIN)
        for number, topic in enumerate(topics):
            edge.store(topic, birth("Flow").decode())
            edge.store(topic.replace("BIRTH", "DATA"), data(number).decode())
        assert present.topics_until(shown) == []
        assert site.retained(host, f"{CERTIFICATES}#", shown) == []
        edge.store("$sparkplug/z", retain=True)
        assert listener.topics_until("$sparkplug/z") == []
        assert site.retained(outsider, "$sparkplug/#", "$sparkplug/z") == []

        for user in (host, outsider):
            site.allow(user, "read", "$replay/#")
            secured.allow(f"User:{user}", "describe,alter", "--cluster")
        api = Api(secured, basic(host, site.passwords[host]))
        until(lambda: api.get_status("/mqtt/retained") == 200, "the rule applies")
        assert [item["topic"] for item in api.items("/mqtt/retained", filter="$sparkplug/#")] == [shown]
        assert names_in_tools(api, "spBv1.0/+/NDATA/#") == {1: "alias 1", 2: "Flow", 3: "Flow"}
        operator = Operator(secured, (host, site.passwords[host]))
        operator.run("retained", "show", shown)
        for topic in withheld:
            assert "not allowed" in operator.error("retained", "show", topic)
        assert "not allowed" in Operator(secured, (outsider, site.passwords[outsider])).error("retained", "show", shown)
        assert "not allowed" in operator.error("retained", "delete", shown)
        secured.cli("mqtt", "retained", "delete", shown)


def test_births_are_stored_while_retained_messages_are_unavailable(make_cluster, end_cluster):
    cluster = make_cluster("sparkplug-unretained", 3)
    leader, other, keeper = cluster.nodes.values()
    cluster.create_topic("spBv1.0", 1, replicas=1)
    reassign(leader, "spBv1.0", [leader.number])
    wait_replicas(leader, "spBv1.0", [leader.number])
    store = "__mqtt_retained"
    alter(leader, store, {"min.insync.replicas": "1"})
    moves = [{"partition_index": index, "replicas": [keeper.number]} for index in cluster.topic(store)]
    call(leader, "AlterPartitionReassignments v1", topics=[{"name": store, "partitions": moves}])
    wait_replicas(leader, store, [keeper.number])
    until(lambda: not reassignments(leader), "all partitions have moved", LIMIT_S)
    edges = {f"spBv1.0/g/NBIRTH/{node.number}": Device(node).start() for node in (leader, other)}
    # The partition has a mark only in the second round.
    for payload in ("first", "second"):
        keeper.kill()
        for topic, edge in edges.items():
            assert edge.publish(topic, payload.encode()) == 0
        keeper.start()
        expected = {CERTIFICATES + topic: payload for topic in edges}
        until(lambda wanted=expected: retained(leader, "$sparkplug/#") == wanted, "certificates follow", LIMIT_S)
    assert len(stored(leader, "spBv1.0")) == 4
    for edge in edges.values():
        edge.stop()
    end_cluster(cluster)
