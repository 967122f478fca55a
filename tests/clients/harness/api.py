"""A client of `/api/v1` that checks every exchange against the OpenAPI file."""

import base64
import http.client
import json
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import Any
from urllib.parse import urlencode

from confluent_kafka import Consumer, TopicPartition

from . import openapi
from .broker import Broker
from .records import Record
from .secured import ADMIN, SecuredNode, basic
from .tier import Target
from .wait import until

LIMIT_S = 60.0
# A cursor that does not advance fails here, instead of at the test's timeout.
PAGES_MAX = 2000


class Rejected(AssertionError):
    def __init__(self, path: str, status: int, body: Any) -> None:
        super().__init__(f"{path}: {status} {body}")
        self.status = status


class Api:
    """Without `headers` it is the bootstrap user at a secured node. A parameter that is None is left out."""

    def __init__(self, node: Broker, headers: Mapping[str, str] | None = None) -> None:
        self.node = node
        self.tls = node.admin_tls_context() if isinstance(node, SecuredNode) else None
        if headers is None and (password := getattr(node, "admin_password", None)):
            headers = basic(ADMIN, password)
        self.headers = dict(headers or {})
        self.served: set[str] = set()

    def exchange(self, method: str, target: str, body: bytes | None = None) -> tuple[int, Any, bytes]:
        """(status, headers, body) of any target, unchecked."""
        address = self.node.host, self.node.ports["admin"]
        connection = (
            http.client.HTTPSConnection(*address, timeout=LIMIT_S, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(*address, timeout=LIMIT_S)
        )
        with closing(connection):
            connection.request(method, target, body, {"Content-Type": openapi.JSON, **self.headers})
            response = connection.getresponse()
            return response.status, response.headers, response.read()

    def send(self, method: str, path: str, parameters: Mapping[str, Any], body: Any = None) -> tuple[int, Any]:
        given = {name: value for name, value in parameters.items() if value is not None}
        target = "/api/v1" + path + (f"?{urlencode(as_strings(given))}" if given else "")
        status, headers, raw = self.exchange(method, target, None if body is None else json.dumps(body).encode())
        media_type = headers.get_content_type()
        answer = json.loads(raw) if media_type == openapi.JSON else raw.decode()
        openapi.check_response(method, path, status, media_type, answer)
        if status == 200:
            openapi.check_request(method, path, given, body)
            self.served.add(path)
        return status, answer

    def get(self, path: str, /, **parameters: Any) -> Any:
        return _accepted(path, *self.send("GET", path, parameters))

    def post(self, path: str, /, **body: Any) -> Any:
        return _accepted(path, *self.send("POST", path, {}, body))

    def get_status(self, path: str, /, **parameters: Any) -> int:
        return self.send("GET", path, parameters)[0]

    def post_status(self, path: str, /, **body: Any) -> int:
        return self.send("POST", path, {}, body)[0]

    def items(self, path: str, /, **parameters: Any) -> list[Any]:
        """All pages of a listing, which must be complete."""
        items, cursor = [], None
        for _ in range(PAGES_MAX):
            page = self.get(path, **parameters, cursor=cursor)
            assert len(page["items"]) <= parameters.get("limit", 100) and page["unreachable"] == [], page
            items += page["items"]
            if (cursor := page["next"]) is None:
                return items
        raise AssertionError(f"{path} does not end")

    def records(self, **parameters: Any) -> list[Any]:
        """All pages of `/records`. Cursors go by POST."""
        start = ("direction", "from", "offset", "time_ms", "cursor")
        repeated = as_strings({name: value for name, value in parameters.items() if name not in start})
        page, items = self.get("/records", **parameters), []
        for _ in range(PAGES_MAX):
            assert len(page["items"]) <= parameters.get("limit", 100) and page["unavailable"] == [], page
            items += page["items"]
            if not page["more"]:
                return items
            page = self.post("/records", **repeated, cursor=page["next"])
        raise AssertionError(f"the records of {parameters} do not end")


class Tail:
    """Follows a topic or a filter from its present end."""

    def __init__(self, api: Api, **selector: Any) -> None:
        self.api, self.selector = api, as_strings(selector)
        self.cursor = api.get("/records", **selector, **{"from": "latest"})["tail"]

    def read(self, wait_ms: int = 0) -> list[Any]:
        page = self.api.post("/records", **self.selector, cursor=self.cursor, wait_ms=str(wait_ms))
        self.cursor = page["next"]
        return list(page["items"])

    def expect(self, count: int) -> list[Any]:
        items: list[Any] = []

        def has_all() -> bool:
            items.extend(self.read(1000))
            return len(items) >= count

        until(has_all, lambda: f"{count} records of {self.selector}: {items}", LIMIT_S)
        assert len(items) == count, items
        return items


def _accepted(path: str, status: int, body: Any) -> Any:
    if status != 200:
        raise Rejected(path, status, body)
    return body


def as_strings(parameters: Mapping[str, Any]) -> dict[str, str]:
    return {name: value if isinstance(value, str) else json.dumps(value) for name, value in parameters.items()}


def to_binary(data: bytes | None) -> dict[str, str] | None:
    return None if data is None else {"base64": base64.b64encode(data).decode()}


def to_bytes(binary: Any) -> bytes | None:
    if binary is None:
        return None
    return binary["text"].encode() if "text" in binary else base64.b64decode(binary["base64"], validate=True)


def values(items: Iterable[Any]) -> list[bytes | None]:
    return [to_bytes(item["value"]) for item in items]


def as_kafka(items: Iterable[Any]) -> list[Record]:
    """As a Kafka consumer gives them: by partition, and within one in the order of `items`."""

    def record(item: Any) -> Record:
        view = item["kafka"]
        headers = tuple(((to_bytes(name) or b"").decode(), to_bytes(value)) for name, value in view["headers"])
        key, value = to_bytes(view["key"]), to_bytes(item["value"])
        return Record(key, value, headers, item["timestamp_ms"], item["partition"], item["offset"])

    return sorted(map(record, items), key=lambda one: one.partition)


def commit(target: Target, group: str, topic: str, offsets: Mapping[int, int]) -> None:
    """As a Kafka consumer that is no member of the group."""
    with closing(Consumer({**target.librdkafka(), "group.id": group})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, *pair) for pair in offsets.items()], asynchronous=False)


def committed(target: Target, group: str, topic: str, partitions: int) -> list[int | None]:
    """What a Kafka consumer of the group would resume at."""
    with closing(Consumer({**target.librdkafka(), "group.id": group})) as consumer:
        found = consumer.committed([TopicPartition(topic, index) for index in range(partitions)], LIMIT_S)
    return [one.offset if one.offset >= 0 else None for one in found]
