"""Where a subscription starts in partitions that its topic is not published to."""

from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

from harness.device import Device
from harness.operations import ask
from harness.wait import until

LIMIT_S = 60


def test_an_exact_filter_does_not_depend_on_other_partitions(make_cluster, end_cluster):
    cluster = make_cluster("subscription-starts", 3)
    near, _, far = cluster.brokers()
    admin = cluster.admin()
    # Kafka's partitioner puts the key "a" into partition 0 of 2.
    topic = NewTopic("split", 2, replica_assignment=[[1], [3]])
    admin.create_topics([topic])["split"].result(LIMIT_S)
    far.stop()
    publisher, plain, member = (Device(near) for _ in range(3))
    try:
        assert publisher.start().publish("split/a", b"earlier") == 0
        assert plain.start().subscribe("split/a", qos=1) == [1]
        assert member.start().subscribe("$share/g/split/a", qos=1) == [1]
        assert publisher.publish("split/a", b"published") == 0
        for device in (plain, member):
            device.expect_payloads(b"published")

        far.start()
        cluster.wait_formed()
        producer = Producer({**cluster.librdkafka(), "log_level": 0})
        producer.produce("split", b"produced", "a", partition=1)
        assert producer.flush(LIMIT_S) == 0
        for device in (plain, member):
            device.expect_payloads(b"produced", limit_s=LIMIT_S)
    finally:
        for device in (publisher, plain, member):
            device.drop()
    end_cluster(cluster)


def test_a_subscription_does_not_start_below_a_change_of_its_route(make_cluster, end_cluster):
    cluster = make_cluster("former-partition", 3)
    near, _, far = cluster.brokers()
    admin = cluster.admin()
    topics = [NewTopic("former", 1, replica_assignment=[[3]]), NewTopic("present", 1, replica_assignment=[[1]])]
    for created in admin.create_topics(topics).values():
        created.result(LIMIT_S)
    early, publisher, first, second = Device(far), Device(near), Device(near), Device(near)
    try:
        assert early.start().publish("former/a", b"earlier", qos=2) == 0
        early.stop()
        ask(near, "mqtt", "route", "add", "--filter", "former/#", "--topic", "present", "--from-now")
        far.stop()
        _, mid = first.start().client.subscribe("former/a", qos=2)
        until(lambda: mid in first.granted or first.closed is not None, "an answer to SUBSCRIBE", LIMIT_S)
        is_granted = any(not reason.is_failure for reason in first.granted.get(mid, ()))

        far.start()
        cluster.wait_formed()
        # A node that knows the end of the former partition may grant it.
        device = first if is_granted else second.start()
        assert is_granted or device.subscribe("former/a") == [2]
        assert publisher.start().publish("former/a", b"later", qos=2) == 0
        device.expect_payloads(b"later", limit_s=LIMIT_S)
    finally:
        for device in (early, publisher, first, second):
            device.drop()
    end_cluster(cluster)
