"""No request body of the admin API, and no number of them, takes much of a node's memory."""

import re
import select
import socket
from pathlib import Path

import pytest

from harness.api import Api

MIB = 1 << 20
CATALOG = b'{"catalog":{"group_configs":{'


def peak_mib(node):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) >> 10


def records(count):
    return b",".join([b'{"headers":[' + b",".join([b'["",null]'] * 1000) + b"]}"] * count)


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("mqtt/publish", lambda: b'{"properties":{"user_properties":[' + b'["a","b"],' * 2_000_000, 413),
        ("mqtt/publish", lambda: b'{"properties":{"user_properties":[' + b'["a","b"],' * 600_000, 400),
        ("records/produce", lambda: b'{"topic":"t","records":[' + records(2000) + b"]}", 413),
        ("restore/catalog", lambda: CATALOG + b"".join(b'"%d":{"a":""},' % n for n in range(1_000_000)), 400),
        ("topics/create", lambda: b'{"configs":{' + b"".join(b'"%d":"",' % n for n in range(50_000)), 413),
    ],
)
def test_a_long_list_is_rejected_before_it_is_allocated(broker, path, body, status):
    before = peak_mib(broker)
    answer = Api(broker).exchange("POST", f"/api/v1/{path}", body())
    assert (answer[0], b"more than" in answer[2]) == (status, True), answer
    assert peak_mib(broker) - before < 150


@pytest.mark.parametrize(
    ("path", "body", "reason"),
    [
        ("mqtt/publish", b'{"topic":"t/a","qos":"%s"}', b"`qos` must be"),
        ("mqtt/publish", b'{"%s":1}', b"unknown field"),
        ("mqtt/publish", b'{"payload":"%s"}', b"unknown variant"),
        ("records/produce", b'{"topic":"t","records":["%s"]}', b"invalid type"),
        ("records/produce", b'{"topic":"%s","records":[{}]}', b"at most 249"),
    ],
)
def test_an_error_quotes_little_of_the_request(broker, path, body, reason):
    before = peak_mib(broker)
    status, _, answer = Api(broker).exchange("POST", f"/api/v1/{path}", body % (b"\x7f" * 16 * MIB))
    assert peak_mib(broker) - before < 100
    assert status == 400 and reason in answer and len(answer) < 1000, answer[:200]


def test_a_third_large_body_waits_for_its_turn_and_a_small_one_does_not(broker):
    def announce():
        connection = socket.create_connection((broker.host, broker.ports["admin"]), 60)
        head = "POST /api/v1/mqtt/publish HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        connection.sendall(f"{head}Expect: 100-continue\r\nContent-Length: {60 * MIB}\r\n\r\n".encode())
        return connection

    def is_invited(connection):
        return connection.recv(100).startswith(b"HTTP/1.1 100 ")

    with announce() as first, announce() as second:
        assert is_invited(first) and is_invited(second)
        with announce() as third:
            Api(broker).post("/mqtt/publish", topic="small/1", payload={"text": "passes"})
            assert select.select([third], [], [], 0.5)[0] == []
            first.close()
            assert is_invited(third)
