"""Runs clickhouse.sql in chDB, and keeps rows.csv equal to the table. No registry has a current ClickHouse server.

chDB has the server's Kafka engine but not its background threads, so this program repeats the view's query itself.
"""

import time
from pathlib import Path

from chdb.session import Session

POLL_EVERY_S = 0.5
ROWS = "SELECT device, toUnixTimestamp64Milli(time), celsius, kafka_partition, kafka_offset FROM readings FINAL"


def create_queue(session: Session, statement: str) -> None:
    """chDB creates the table, and then fails to start the thread that would feed its views."""
    try:
        session.query(f"{statement} SETTINGS kafka_commit_on_select = 1")
    except Exception as error:
        if "Shutdown was called" not in str(error):
            raise


def main() -> None:
    table, queue, view, _ = Path("clickhouse.sql").read_text().split(";")
    session = Session()
    session.query(table)
    create_queue(session, queue)
    session.query(view)

    # A queue that has a view cannot be read directly.
    query = session.query("SELECT as_select FROM system.tables WHERE name = 'readings_view'", "RawBLOB").data()
    session.query("DROP VIEW readings_view")
    session.query("SET stream_like_engine_allow_direct_select = 1")

    while True:
        session.query(f"INSERT INTO readings {query}")
        Path("rows.new").write_text(session.query(ROWS, "CSV").data())
        Path("rows.new").replace("rows.csv")
        time.sleep(POLL_EVERY_S)


if __name__ == "__main__":
    main()
