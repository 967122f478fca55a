"""Kafka links to remotes with older versions of the protocol, fewer codecs, or logins by token."""

import socket
import struct
from contextlib import closing

import pytest

from harness.api import Api
from harness.kafka_link import KafkaLink, linked
from harness.kafka_remote import Side
from harness.older_kafka import FETCH, GZIP, LIST_OFFSETS, METADATA, NONE, PRODUCE, ZSTD, OlderKafka
from harness.tokens import Issuer
from links.test_links_kafka import numbered

UNSUPPORTED_FOR_MESSAGE_FORMAT, UNSUPPORTED_COMPRESSION_TYPE = 43, 76
VERSIONS = {
    "kafka-1.0": {PRODUCE: 5, FETCH: 6, LIST_OFFSETS: 2, METADATA: 5},
    "event-hubs": {PRODUCE: 7, FETCH: 6, METADATA: 5},
    "redpanda": {PRODUCE: 7, FETCH: 11, LIST_OFFSETS: 4, METADATA: 8},
    "kafka-2.8": {PRODUCE: 9, FETCH: 12, LIST_OFFSETS: 6, METADATA: 11},
}
COMPRESSIBLE = [number.ljust(500) for number in numbered(300)]


@pytest.fixture(scope="module")
def remote(request):
    with closing(OlderKafka(request.session.directory / "older-kafka")) as remote:
        yield remote


@pytest.fixture(scope="module")
def local(broker):
    return Side(broker.librdkafka())


@pytest.mark.parametrize("name", VERSIONS)
def test_records_pass_both_ways_in_the_versions_that_the_remote_offers(broker, local, remote, name):
    remote.imitate(VERSIONS[name])
    up, down = f"{name}.up", f"{name}.down"
    for side in (local, remote):
        side.create(up)
        side.create(down)
    remote.write(down, [b"before the link"])
    with linked(broker, name, "--url", remote.url, "--out", up, "--in", down):
        for source, target, topic in ((local, remote, up), (remote, local, down)):
            source.write(topic, COMPRESSIBLE)
            target.wait_for(topic, COMPRESSIBLE)
            assert target.values(topic) == COMPRESSIBLE
    assert remote.too_new == set()
    assert (ZSTD in remote.codecs) == (VERSIONS[name][PRODUCE] >= 7)


# Without topic ids, only a log that ends before the link's position shows that the topic is a new one.
@pytest.mark.parametrize(("name", "count"), [("event-hubs", 3), ("redpanda", 3), ("kafka-2.8", 30)])
def test_a_recreated_topic_that_is_fetched_by_name_is_read_from_its_start(broker, local, remote, name, count):
    remote.imitate(VERSIONS[name])
    topic = f"{name}.reborn"
    remote.create(topic)
    with linked(broker, topic, "--url", remote.url, "--in", topic) as link:
        remote.write(topic, numbered(10))
        link.wait("all are received", lambda shown: shown["received"] == 10)
        link.run("pause")
        link.wait_state("paused")
        Api(remote.node).post("/topics/delete", name=topic)
        remote.create(topic)
        remote.write(topic, numbered(count, 100))
        link.run("resume")
        local.wait_for(topic, numbered(count, 100))
    assert local.values(topic) == [*numbered(10), *numbered(count, 100)]


@pytest.mark.parametrize(
    ("rejected", "code", "codec"),
    [
        ([ZSTD], UNSUPPORTED_COMPRESSION_TYPE, GZIP),
        ([ZSTD], UNSUPPORTED_FOR_MESSAGE_FORMAT, GZIP),
        ([ZSTD, GZIP], UNSUPPORTED_FOR_MESSAGE_FORMAT, NONE),
    ],
)
def test_a_link_steps_down_to_a_codec_that_the_remote_takes(broker, local, remote, rejected, code, codec):
    remote.imitate(VERSIONS["event-hubs"], dict.fromkeys(rejected, code))
    topic = f"codec{codec}.{code}"
    for side in (local, remote):
        side.create(topic)
    local.write(topic, COMPRESSIBLE)
    with linked(broker, topic, "--url", remote.url, "--out", topic, "--from", "earliest") as link:
        assert link.wait("all are sent", lambda shown: shown["sent"] == len(COMPRESSIBLE))["skipped"] == {}
    assert (remote.values(topic), remote.codecs) == (COMPRESSIBLE, {codec})


def test_a_link_logs_in_with_the_token_that_its_password_file_holds_then(make_broker, make_secured, tmp_path):
    issuer, token = Issuer(tmp_path), tmp_path / "token"
    centre = make_secured("links-oauth", {**issuer.settings, "sasl.enabled.mechanisms": "SCRAM-SHA-256,OAUTHBEARER"})
    node = make_broker("links-token", {"mainstem.link.secrets.dir": tmp_path})
    local, remote, link = Side(node.librdkafka()), Side(centre.librdkafka()), KafkaLink(node, "token")
    for side in (local, remote):
        side.create("t")
    centre.allow("User:site", "write", "--topic", "t")
    options = ("--url", f"kafka://{centre.listener('sasl')}", "--out", "t")
    options += ("--sasl-mechanism", "OAUTHBEARER", "--password-file", "token")
    expired = issuer.token("site", expires_in=-3600)
    token.write_text(expired)
    error = link.run("add", *options, code=1)
    assert "rejects the token" in error and expired not in error
    link.run("add", *options, "--no-check")
    link.wait_state("blocked")
    token.write_text(issuer.token("site") + "\n")
    local.write("t", [b"by token"])
    remote.wait_for("t", [b"by token"])
    assert token.read_text().strip() not in node.log_path.read_text() + link.run("show")


def test_a_link_sends_its_sasl_extensions_behind_the_token(make_broker, tmp_path):
    """The remote is a script that offers only SASL, and notes the link's first message."""
    (tmp_path / "token").write_text("t0ken")
    node = make_broker("links-extensions", {"mainstem.link.secrets.dir": tmp_path})
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = ("--url", f"kafka://127.0.0.1:{listener.getsockname()[1]}", "--out", "t", "--no-check")
        options += ("--sasl-mechanism", "OAUTHBEARER", "--password-file", "token", "--sasl-extension")
        link = KafkaLink(node, "cloud")
        assert "NAME=VALUE" in link.run("add", *options, "auth=other", code=2)
        link.run("add", *options, "logicalCluster=lkc-1", "--sasl-extension", "identityPoolId=pool-2")
        peer = listener.accept()[0]
    versions = struct.pack(">hi6h", 0, 2, 17, 1, 1, 36, 0, 0)
    with peer, peer.makefile("rb") as stream:
        while (request := stream.read(int.from_bytes(stream.read(4))))[1] != 36:
            response = request[4:8] + (versions if request[1] == 18 else bytes(6))
            peer.sendall(len(response).to_bytes(4) + response)
    assert request.endswith(b"n,,\1auth=Bearer t0ken\1logicalCluster=lkc-1\1identityPoolId=pool-2\1\1")
    node.stop()
