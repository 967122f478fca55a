import os
from datetime import UTC, datetime
from typing import Any

from quixstreams import Application, message_context
from quixstreams.models import SerializationError
from quixstreams.sinks.community.postgresql import PostgreSQLSink


def is_reading(value: Any) -> bool:
    return isinstance(value, dict) and type(value.get("celsius")) in (int, float)


def to_row(value: Any, key: str | None, timestamp_ms: int, _headers: Any) -> dict[str, Any]:
    return {
        # A None in the first row would drop this column from the whole batch.
        "device": key or "",
        "time": datetime.fromtimestamp(timestamp_ms / 1000, UTC),
        "celsius": value["celsius"],
        "kafka_partition": message_context().partition,
        "kafka_offset": message_context().offset,
    }


app = Application(
    "localhost:9092",
    consumer_group="sink-quix",
    auto_offset_reset="earliest",
    on_consumer_error=lambda error, *_: isinstance(error, SerializationError),
)
table = PostgreSQLSink("localhost", 5432, "iot", "sink", os.environ["PGPASSWORD"], "readings", include_metadata=False)
readings = app.dataframe(app.topic("readings", key_deserializer="str"))
readings.filter(is_reading).apply(to_row, metadata=True).sink(table)
app.run()
