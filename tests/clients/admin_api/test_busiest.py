"""Devices and MQTT topics are ranked by rate, and devices are found by address. test_recipients.py has a cluster."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from confluent_kafka import Producer

from harness.api import Api
from harness.command_line import CommandLine
from harness.packet_client import PacketClient
from harness.ruled import Site
from harness.secured import basic
from harness.wait import until

LIMIT_S = 60.0


def connect(node, client_id):
    return closing(PacketClient((node.host, node.ports["mqtt"]), client_id))


def topic_rates(api, **query):
    return [(one["topic"], one["messages_per_second"]) for one in api.get("/mqtt/top/topics", **query)["items"]]


def test_the_present_rate_outranks_a_higher_total(broker):
    cli = CommandLine(broker)
    with connect(broker, "earlier") as earlier, connect(broker, "now") as now, ThreadPoolExecutor() as pool:
        for _ in range(100):
            earlier.publish("load/earlier", b"x")
        ranking = pool.submit(cli.json, "mqtt", "top", "--window", "2s")
        while not ranking.done():
            now.publish("load/now", b"x" * 100)
            time.sleep(0.1)
        first, second = ranking.result()["items"]
        assert first["client_id"] == "now" and 0 < first["messages_in_per_second"] <= 11
        assert first["bytes_in_per_second"] > 50 * first["messages_in_per_second"]
        assert (second["messages_in_per_second"], second["messages_in"]) == (None, 100)
    assert "from 100 to 5000 ms" in cli.error("mqtt", "top", "--window", "1h")


def test_topics_are_ranked_by_the_readable_records_of_the_window(secured):
    api = Api(secured)
    api.post("/topics/create", name="plant", partitions=1)
    reader = Api(secured, basic("reader", secured.add_user("reader")))
    secured.allow("User:reader", "describe", "--cluster")
    for topic_filter in ("plant/#", "$replay/#"):
        secured.allow("User:reader", "read", "--mqtt", topic_filter)
    secured.deny("User:reader", "read", "--mqtt", "plant/secret")
    producer = Producer(secured.librdkafka())
    now_s = int(time.time())
    # Every window of the next minutes has the same records, and each excludes the earlier and the later ones.
    for second in range(now_s + 180, now_s - 30, -1):
        for key in ("calm", "secret", "secret", "secret"):
            producer.produce("plant", b"x", key, timestamp=second * 1000)
    assert producer.flush(LIMIT_S) == 0
    until(lambda: topic_rates(api) == [("plant/secret", 3), ("plant/calm", 1)], "both rates", LIMIT_S)
    assert topic_rates(api, limit=1) == [("plant/secret", 3)]
    assert topic_rates(reader) == topic_rates(api, filter="+/calm") == [("plant/calm", 1)]
    assert reader.get_status("/mqtt/top/topics", filter="plant/secret") == 403


def test_online_and_offline_devices_are_found_by_address(secured):
    api = Api(secured)

    def found(address, **query):
        return [one["client_id"] for one in api.items("/mqtt/devices", address=address, **query)]

    with closing(Site(secured, "where")) as site:
        site.connect(client_id="away", clean=False).leave()
        host, port = site.connect(client_id="here").socket.getsockname()
        until(lambda: found(host, online=False) == ["away"], "one is offline", LIMIT_S)
        assert found(host, limit=1) == found("127.") == found(f"::ffff:{host}") == ["away", "here"]
        assert found(f"{host}:{port}") == found(host, prefix="h") == ["here"]
        assert found("127.9.9.9") == found("128.") == []
        (line,) = secured.cli("mqtt", "sessions", "--address", f"{host}:{port}").stdout.splitlines()
        assert line.startswith("client_id=here ")
    assert "omits offline devices" in secured.cli("mqtt", "sessions", "--address", "128.").stderr
    for bad in ("", "pump", "127.0.0.0/8", "1" * 100):
        assert api.get_status("/mqtt/devices", address=bad) == 400
