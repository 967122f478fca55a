"""What is compared of an answer, and which differences docs/internals/kafka-answers.md explains."""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, NamedTuple
from uuid import UUID

from kafka import errors  # type: ignore[import-untyped]

from . import RECORDING, ROOT, batches

# The first of these that an element of an array has identifies it. Clients do not rely on the order of elements,
# unless they have none of these.
KEYS = (
    "name", "resource_name", "topic", "key", "group_id", "member_id", "partition_index", "partition", "index",
    "batch_index", "node_id", "broker_id", "api_key", "base_offset", "topic_id", "user", "entity", "entity_type",
)  # fmt: skip
# Text for people: recorded, since it explains Kafka's answer, but not compared.
PROSE = ("error_message", "batch_index_error_message", "acknowledge_error_message")
# Values that differ from run to run. Only whether there is one is compared.
CHOSEN = ("port", "cluster_id", "session_id", "producer_id", "log_append_time_ms", "documentation")
RANDOM = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
TEXT_MAX = 200


class View(NamedTuple):
    """How a response becomes an answer."""

    # Stable names for topic ids, member ids and producer ids.
    aliases: Mapping[Any, str]
    # Field -> the keys of the elements that are kept of it. A field that is no array is left out.
    only: Mapping[str, Collection[Any]]

    def of(self, value: Any, field: str = "") -> Any:
        if isinstance(value, dict):
            kept = {
                name: self.of(item, name)
                for name, item in value.items()
                if (name not in self.only or isinstance(item, list)) and (item or name not in PROSE)
            }
            return {name: item for name, item in kept.items() if (name, item) != ("throttle_time_ms", 0)}
        if field == "records" and value is not None:
            value = batches.read(value)
        if isinstance(value, list):
            return self._array([self.of(item) for item in value], field)
        if field.endswith("error_code"):
            return getattr(errors.for_code(value), "message", None) or value
        if field == "producer_id" and value in self.aliases:
            return self.aliases[value]
        if field in CHOSEN and value not in (None, "", -1) and (field, value) != ("session_id", 0):
            return f"<{field}>"
        if isinstance(value, UUID):
            return self.aliases.get(value, "<id>" if value.int else None)
        if isinstance(value, bytes):
            value = value.decode("latin-1")
        if isinstance(value, str):
            text = RANDOM.sub("<random>", self.aliases.get(value, value))
            return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX // 2]}... ({len(text)} characters)"
        return value

    def _array(self, items: list[Any], field: str) -> Any:
        # Synonyms are in the order of their precedence.
        if field == "synonyms":
            return [f"{item['name']}={item['value']} from {item['source']}" for item in items]
        if items and not isinstance(items[0], dict):
            return items
        keyed: dict[str, Any] = {}
        for position, item in enumerate(items):
            key = str(item.pop(next((key for key in KEYS if key in item), None), position))
            if field in self.only and key not in map(str, self.only[field]):
                continue
            while key in keyed:
                key += " again"
            keyed[key] = item
        return dict(sorted(keyed.items()))


class Difference(NamedTuple):
    case: str
    path: str
    kafka: Any
    ours: Any

    def __str__(self) -> str:
        kafka, ours = (json.dumps(value)[:300] for value in (self.kafka, self.ours))
        return f"{self.case} | {self.path} | Kafka {kafka} | Mainstem {ours}"


def differences(case: str, kafka: Any, ours: Any, path: str = "") -> Iterator[Difference]:
    if isinstance(kafka, dict) and isinstance(ours, dict):
        # What else differs follows from the error code.
        same_code = kafka.get("error_code") == ours.get("error_code")
        for key in {**kafka, **ours} if same_code else ["error_code"]:
            if key not in PROSE:
                yield from differences(case, kafka.get(key, "absent"), ours.get(key, "absent"), f"{path}/{key}")
    elif kafka != ours:
        yield Difference(case, path or "/response", kafka, ours)


class Explanation(NamedTuple):
    """A row of the table in docs/internals/kafka-answers.md. In its patterns, `*` stands for any text."""

    cases: list[str]
    # The end of a field's path. It may be followed by `=` and Mainstem's value.
    fields: list[str]

    def matches(self, difference: Difference) -> set[str]:
        """The patterns that match, if both a case and a field do."""
        found = f"{difference.path}={difference.ours}"
        cases = {case for case in self.cases if fnmatchcase(difference.case, case)}
        fields = {field for field in self.fields if fnmatchcase(found, f"*/{field}" + "=*" * ("=" not in field))}
        return cases | fields if cases and fields else set()


def explanations() -> list[Explanation]:
    page = (ROOT / "docs" / "internals" / "kafka-answers.md").read_text()
    section = page.partition("\n## Different answers\n")[2].partition("\n## ")[0]
    rows = (line.split("|") for line in section.splitlines() if line.endswith("` |"))
    return [Explanation(*(re.findall(r"`([^`]+)`", cell) for cell in row[-3:-1])) for row in rows]


def recorded() -> dict[str, dict[str, Any]]:
    """Scenario -> case -> Kafka's answer."""
    answers: dict[str, dict[str, Any]] = {}
    for line in RECORDING.read_text().splitlines():
        scenario, case, answer = json.loads(line)
        answers.setdefault(scenario, {})[case] = answer
    return answers
