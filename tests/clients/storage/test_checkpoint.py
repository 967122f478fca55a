"""The log's checkpoint records each sync, without rewriting the points of the other partitions."""

import struct
from contextlib import closing
from pathlib import Path
from statistics import median

import pytest

from harness.broker import Broker
from harness.packet_client import PacketClient
from harness.wait import until


def publish(node: Broker, payload: bytes) -> Path:
    """Returns the segment file that has the message, once the checkpoint knows that the file is synced."""
    with closing(PacketClient(node.mqtt_addresses()[0], "sensor")) as sensor:
        sensor.publish("readings/1", payload)
    (segment,) = (path for path in node.data_dir.glob("log/partitions/*/*/*.log") if payload in path.read_bytes())
    position = struct.pack("<Q", segment.stat().st_size)
    until(lambda: position in (node.data_dir / "log/checkpoint").read_bytes(), "the checkpoint has the position")
    return segment


def test_checkpoint_takes_updates_and_shows_a_lost_record(tmp_path: Path) -> None:
    node = Broker(tmp_path, {"mainstem.journal.bytes": 0})
    checkpoint = node.data_dir / "log/checkpoint"
    try:
        node.start()
        kept_bytes = publish(node, b"first" * 100).stat().st_size
        before = checkpoint.read_bytes()
        segment = publish(node, b"second" * 100)
    finally:
        node.kill()
    after = checkpoint.read_bytes()
    assert after[:8] == b"MSCP" + struct.pack("<I", 2)
    assert after.startswith(before.rstrip(b"\0"))
    node.verify()
    segment.write_bytes(segment.read_bytes()[:kept_bytes])
    with pytest.raises(AssertionError, match=segment.name):
        node.verify()


@pytest.mark.default_journals
def test_a_small_message_dirties_only_a_few_pages(tmp_path: Path) -> None:
    """The journal's first blocks are small folios in any case, so the first messages fill them."""
    node = Broker(tmp_path, {"mainstem.flush": "always"})

    def written() -> int:
        lines = Path(f"/proc/{node.process.pid}/io").read_text().splitlines()
        return int(dict(line.split(": ") for line in lines)["write_bytes"])

    try:
        node.start()
        with closing(PacketClient(node.mqtt_addresses()[0], "sensor")) as sensor:
            sizes = []
            for _ in range(600):
                before = written()
                sensor.publish("readings/1", b"21.5")
                sizes.append(written() - before)
    finally:
        node.kill()
    assert median(sizes[300:]) <= 16 << 10
