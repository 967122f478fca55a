"""Backups under a wrong clock and in a full store, and mistakes on the command line."""

import json
import os
import subprocess

import pytest

from harness import disk, tier
from harness.backups import inspect, records
from harness.broker import binary
from harness.cluster import crc32c
from harness.operations import ask, at, rejection, run

YEAR_MS = 365 * 86_400_000


def test_a_backup_from_the_future_is_not_the_newest(make_broker, make_store):
    node, store = make_broker("future-source"), make_store("future")
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", [b"first"])
    first = ask(node, "backup", "--to", f"file://{store.root}")
    (key,) = store.objects("backups/index/")
    descriptor = json.loads(store.get(key))[2]
    descriptor["info"]["time_ms"] += YEAR_MS
    text = json.dumps(descriptor).encode()
    store.put(key, b"[1,%d,%s]\n" % (crc32c(text), text))
    tier.produce(node, "orders", [b"second"])
    second = ask(node, "backup", "--to", f"file://{store.root}")
    node.stop()

    assert [one["id"] for one in inspect("list", f"file://{store.root}")] == [first["id"], second["id"]]
    target = make_broker("future-target")
    ask(target, "restore", "--from", f"file://{store.root}")
    assert [record[-1] for record in records(target, "orders")] == [b"first", b"second"]
    target.stop()


def test_failed_backups_leave_the_store_usable(make_broker, tmp_path):
    if why := disk.unavailable():
        pytest.skip(why)
    node, volume = make_broker("full-store"), disk.Disk(tmp_path, size=16 << 20)
    url = f"file://{volume.root}"
    try:
        for topic in ("one", "two"):
            tier.create_topic(node, topic, config={})
        tier.produce(node, "one", [os.urandom(100_000) for _ in range(200)])
        tier.produce(node, "two", tier.numbered(10))
        for _ in range(3):
            rejection(node, "backup", "--to", url)
        assert not list(volume.root.glob("backups/data/*/state/*"))
        assert "failed error=" in run("backup", "status", *at(node), code=1).stdout
        assert ask(node, "backup", "--to", url, "--topics", "two")["bytes"] > 10_000
    finally:
        node.stop()
        volume.close()


def test_the_commands_say_what_a_file_lacks_and_take_a_plain_path(make_broker, tmp_path):
    node, target = make_broker("plain-source"), make_broker("plain-target")
    tier.create_topic(node, "orders", config={})

    def in_directory(*arguments):
        command = [binary(), "backup", *arguments, *at(node)]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    for name, meant in (("ls", "list"), ("verfy", "verify")):
        done = in_directory(name)
        assert done.returncode == 2 and f"mainstem backup {meant}" in done.stderr and f"./{name}" in done.stderr
    assert not list(tmp_path.iterdir())
    for name in ("./ls", "latest"):
        done = in_directory(name)
        assert done.returncode == 0 and "holds no records" in done.stderr
    assert "holds no records" in run("restore", tmp_path / "ls", *at(target)).stderr

    (tmp_path / "store").mkdir()
    assert in_directory("--to", "store").returncode == 0
    (listed,) = inspect("list", str(tmp_path / "store"))
    assert in_directory("status").stdout.startswith(f"done id={listed['id']} ")
    assert ask(node, "backup", "status")["backup"]["id"] == listed["id"]
    for one in (node, target):
        one.stop()
