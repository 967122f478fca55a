"""Real Kafka clients and Apache's tools against a node from `mainstem init`.

Logins last two seconds here, so whatever runs for longer re-authenticates.
"""

import asyncio
import json
import re
import time

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from kafka import KafkaProducer

from harness import process
from harness.kafka_clients import Tools
from harness.kafka_connection import KafkaConnection, create_topic, logged_in, scram_final, scram_first
from harness.tokens import Issuer
from harness.wait import until

ACLS, CONFIGS = "org.apache.kafka.tools.AclCommand", "kafka.admin.ConfigCommand"
PRODUCER, CONSUMER = "org.apache.kafka.tools.ProducerPerformance", "org.apache.kafka.tools.consumer.ConsoleConsumer"
PASSWORD = "correct-horse"
LIMIT_S, REAUTH_S = 30, 2


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("issuer"))


@pytest.fixture(scope="module")
def node(make_secured, issuer):
    settings = {
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
        "connections.max.reauth.ms": REAUTH_S * 1000,
        "quota.window.num": 1,
    }
    node = make_secured("kafka-clients", issuer.settings | settings)
    yield node
    node.stop()


@pytest.fixture(scope="module")
def tools(node):
    tools = Tools(node, node.directory)
    yield tools
    tools.close()


def account(node, name):
    """A user that may write and read the topic of its name, in the groups that begin with it."""
    node.add_user(name, PASSWORD)
    node.allow(f"User:{name}", "read,write", "--topic", name)
    node.allow(f"User:{name}", "read", "--group", name, "--prefixed")
    with logged_in(node) as admin:
        create_topic(admin, name)
    return name


def logins(node):
    return node.metric("mainstem_logins_total", protocol="kafka")


def deliver(producer, topic):
    """Produces one record. Returns its error, or None."""
    results = []
    producer.produce(topic, b"hello", on_delivery=lambda error, _: results.append(error))
    assert producer.flush(LIMIT_S) == 0
    return results[0]


@pytest.mark.parametrize("method", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER", "certificate"])
def test_librdkafka_produces_and_consumes_in_a_group(node, issuer, method):
    name = account(node, f"librdkafka-{method}")
    settings = node.librdkafka(name, PASSWORD, method)
    if method == "OAUTHBEARER":
        settings["oauth_cb"] = lambda _: (issuer.token(name), time.time() + 3000)
    if method == "certificate":
        pem = str(node.authority.issue(f"CN={name}"))
        settings = {"bootstrap.servers": node.listener("ssl"), "security.protocol": "SSL"}
        settings |= {"ssl.ca.location": str(node.ca), "ssl.certificate.location": pem, "ssl.key.location": pem}
    producer = Producer(settings | {"enable.idempotence": True})
    assert deliver(producer, name) is None
    assert deliver(Producer(settings), "somebody-elses").code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
    consumer = Consumer(settings | {"group.id": name, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 100})
    try:
        consumer.subscribe([name])
        message = consumer.poll(LIMIT_S)
        assert (message.error(), message.value()) == (None, b"hello")
        assert consumer.commit(message, asynchronous=False)[0].error is None
    finally:
        consumer.close()


def test_librdkafka_reports_a_wrong_password(node):
    reported = []
    producer = Producer(node.librdkafka(password="wrong") | {"error_cb": reported.append, "log_level": 0})
    with pytest.raises(KafkaException):
        producer.list_topics(timeout=0.5)
    until(lambda: producer.poll(0.1) >= 0 and KafkaError._AUTHENTICATION in (e.code() for e in reported), "the error")


def test_librdkafka_reauthenticates_without_a_disconnect(node):
    name, reported = account(node, "librdkafka-reauth"), []
    producer = Producer(node.librdkafka(name, PASSWORD) | {"error_cb": reported.append, "linger.ms": 0})
    assert deliver(producer, name) is None
    before, end = logins(node), time.monotonic() + REAUTH_S * 1.5
    until(lambda: deliver(producer, name) or time.monotonic() > end, "more than a session lifetime", every_s=0.05)
    assert deliver(producer, name) is None
    assert logins(node) > before and not reported


def test_aiokafka_produces_and_consumes_in_a_group(node):
    name = account(node, "aiokafka")
    settings = {
        "bootstrap_servers": node.bootstrap,
        "security_protocol": "SASL_SSL",
        "ssl_context": node.tls_context(),
        "sasl_mechanism": "SCRAM-SHA-512",
        "sasl_plain_username": name,
        "sasl_plain_password": PASSWORD,
    }

    async def round_trip():
        async with AIOKafkaProducer(**settings) as producer:
            await producer.send_and_wait(name, b"hello")
        options = {"group_id": name, "auto_offset_reset": "earliest", "fetch_max_wait_ms": 100}
        async with AIOKafkaConsumer(name, **settings, **options) as consumer:
            return (await consumer.getone()).value

    assert asyncio.run(asyncio.wait_for(round_trip(), LIMIT_S)) == b"hello"


def test_kafka_python_produces(node):
    name = account(node, "kafka-python")
    producer = KafkaProducer(
        bootstrap_servers=node.bootstrap,
        security_protocol="SASL_SSL",
        ssl_cafile=str(node.ca),
        sasl_mechanism="PLAIN",
        sasl_plain_username=name,
        sasl_plain_password=PASSWORD,
    )
    try:
        assert producer.send(name, b"hello").get(LIMIT_S).offset == 0
    finally:
        producer.close(LIMIT_S)


def test_kafkajs_produces_and_consumes_in_a_group(node):
    name = account(node, "kafkajs")
    sasl = {"mechanism": "scram-sha-256", "username": name, "password": PASSWORD}
    options = {"ssl": {"ca": node.ca.read_text()}, "sasl": sasl, "reauthenticationThreshold": 1000}
    command = process.node("kafka_driver.js", node.bootstrap, json.dumps(options))
    driver = process.Driver(command, node.directory / "kafkajs.log")
    try:
        record = {"k": None, "v": "aGVsbG8=", "h": [], "ts": None}
        driver.ask(op="produce", topic=name, compression="none", records=[record])
        assert [row["v"] for row in driver.ask(op="consume", topics=[name])["records"]] == [record["v"]]
    finally:
        driver.kill()


def java_config(node, name):
    """The arguments for `client.properties` of `mainstem init`, as another user."""
    login = f'org.apache.kafka.common.security.scram.ScramLoginModule required username="{name}" password="{PASSWORD}";'
    path = node.directory / f"{name}.properties"
    path.write_text(f"{(node.home / 'client.properties').read_text()}\nsasl.jaas.config={login}\n")
    return ["--command-config", str(path)]


@pytest.fixture(scope="module")
def operator(node):
    """The arguments for a user that administers the cluster and is no super user."""
    node.add_user("operator", PASSWORD)
    node.allow("User:operator", "alter,alter-configs", "--cluster")
    return java_config(node, "operator")


def test_java_produces_across_a_reauthentication_and_consumes_in_a_group(node, tools):
    name = account(node, "java")
    config = java_config(node, name)
    # One record a request: the quota spreads them over more than a session lifetime.
    node.cli("quota", "set", "--user", name, "producer_byte_rate=1000")
    load = ["--topic", name, "--num-records", "5", "--record-size", "900", "--throughput", "-1", "--print-metrics"]
    load += ["--command-property", "batch.size=1", "max.in.flight.requests.per.connection=1"]
    report = tools.run(PRODUCER, *load, *config).text
    assert float(re.search(r"producer-metrics:successful-reauthentication-total:\S+\s+: (\S+)", report)[1]) >= 1
    assert float(re.search(r"producer-metrics:failed-reauthentication-total:\S+\s+: (\S+)", report)[1]) == 0
    reading = ["--topic", name, "--group", name, "--from-beginning", "--max-messages", "5", "--timeout-ms", "20000"]
    assert len(tools.run(CONSUMER, *reading, *config).text.split()) == 5


def test_kafka_acls_manages_topic_and_filter_rules(node, tools, operator):
    def acls(*arguments, check=True):
        return tools.run(ACLS, *arguments, *operator, check=check)

    def may(operation, *resource):
        arguments = ("acl", "check", "--principal", "User:pump", "--op", operation, *resource)
        return {0: True, 3: False}[node.cli(*arguments, code=None).returncode]

    consumer = ("--allow-principal", "User:pump", "--consumer", "--topic", "orders", "--group", "billing")
    publisher = ("--allow-principal", "User:pump", "--operation", "Write", "--topic", "mqtt:sensors/%u/#")
    acls("--add", *consumer)
    acls("--add", *publisher)
    assert may("read", "--topic", "orders") and may("read", "--group", "billing")
    assert may("write", "--mqtt", "sensors/pump/rpm") and not may("write", "--mqtt", "sensors/fan/rpm")
    listed = acls("--list", "--principal", "User:pump").text
    assert "name=mqtt:sensors/%u/#" in listed and "name=billing" in listed
    node.audited(event="change", protocol="kafka", principal="User:operator")

    bad = acls("--add", "--allow-principal", "User:pump", "--operation", "Read", "--topic", "mqtt:#/a", check=False)
    assert bad.code != 0 and "InvalidRequestException" in bad.text + bad.err
    acls("--remove", "--force", *publisher)
    assert not may("write", "--mqtt", "sensors/pump/rpm") and may("read", "--topic", "orders")


def test_kafka_configs_manages_scram_users_and_quotas(node, tools, operator):
    def configs(*arguments):
        return tools.run(CONFIGS, "--entity-type", "users", "--entity-name", "made", *arguments, *operator).text

    def logs_in():
        with KafkaConnection(node.ports["sasl"]) as connection:
            challenge = connection.authenticate("SCRAM-SHA-256", scram_first("made"))["auth_bytes"]
            final = connection.call("SaslAuthenticate v2", auth_bytes=scram_final("made", "pencil", challenge))
            return final["error_code"] == 0

    credentials = "SCRAM-SHA-256=[iterations=8192,password=pencil],SCRAM-SHA-512=[password=pencil]"
    configs("--alter", "--add-config", credentials)
    configs("--alter", "--add-config", "producer_byte_rate=1024,request_percentage=50")
    described = configs("--describe")
    for expected in ("SCRAM-SHA-256=iterations=8192", "SCRAM-SHA-512=iterations=4096", "producer_byte_rate=1024"):
        assert expected in described
    assert logs_in() and "producer_byte_rate" in node.cli("quota", "list").stdout
    configs("--alter", "--delete-config", "producer_byte_rate,request_percentage")
    configs("--alter", "--delete-config", "SCRAM-SHA-256,SCRAM-SHA-512")
    assert not logs_in() and "made" not in node.cli("quota", "list").stdout + node.cli("user", "list").stdout
