"""Where a subscription starts in partitions that its topic is not published to."""

from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

from harness.device import Device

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
