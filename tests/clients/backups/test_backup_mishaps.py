"""Backups under a wrong clock, in a full store, beside a clone and after bit rot, and mistakes on the command line."""

import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

import pytest

from harness import disk, tier
from harness.api import Api
from harness.backups import inspect, records
from harness.broker import binary
from harness.cluster import crc32c
from harness.device import Device
from harness.operations import ask, at, rejection, run
from harness.wait import until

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
        assert "last_job=failed error=" in run("backup", "status", *at(node), code=1).stdout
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

    near = {"ls": "list", "verfy": "verify", "stauts": "status", "check": "verify", "describe": "status"}
    for name, meant in near.items():
        done = in_directory(name)
        assert done.returncode == 2 and f"mainstem backup {meant}" in done.stderr and f"./{name}" in done.stderr
    assert not list(tmp_path.iterdir())
    assert "--to DIRECTORY (a backup with records)" in in_directory().stderr
    for name in ("./ls", "latest", "august"):
        done = in_directory(name)
        assert done.returncode == 3 and "holds no records" in done.stderr and "--to DIRECTORY" in done.stderr
    confirmed = in_directory("confirmed", "--without-records")
    assert (confirmed.returncode, confirmed.stderr) == (0, "") and (tmp_path / "confirmed").exists()
    assert in_directory("--to", "store", "--without-records").returncode == 2
    assert "holds no records" in run("restore", tmp_path / "ls", *at(target)).stderr

    (tmp_path / "store").mkdir()
    assert in_directory("--to", "store").returncode == 0
    (listed,) = inspect("list", str(tmp_path / "store"))
    status = in_directory("status")
    assert status.returncode == 1 and status.stdout.startswith("not_configured: ")
    assert f"last_job=done id={listed['id']} " in status.stdout
    for one in (node, target):
        one.stop()


def rot(path, marker):
    data = bytearray(path.read_bytes())
    data[data.index(marker) + 3] ^= 1
    path.write_bytes(data)


def values(node, topic):
    return [record[-1] for record in records(node, topic)]


@pytest.mark.parametrize("clone_is_first", [False, True])
def test_a_clone_does_not_write_the_backups_of_its_original(make_broker, make_store, clone_is_first):
    original, store = make_broker(f"original-{clone_is_first}"), make_store(f"cloned-{clone_is_first}")
    url = f"file://{store.root}"
    tier.create_topic(original, "orders", config={})
    tier.produce(original, "orders", [b"first"])
    ask(original, "backup", "--to", url)
    clone = make_broker(f"clone-{clone_is_first}")
    clone.stop()
    shutil.rmtree(clone.data_dir)
    original.process.send_signal(signal.SIGSTOP)
    shutil.copytree(original.data_dir, clone.data_dir)
    original.process.send_signal(signal.SIGCONT)
    tier.produce(clone.start(), "orders", [b"rehearsal"])
    tier.produce(original, "orders", [b"second"])
    if clone_is_first:
        ask(clone, "backup", "--to", url)
    ask(original, "backup", "--to", url)
    assert "--take-over" in rejection(clone, "backup", "--to", url)
    original.stop()
    ask(original.start(), "backup", "--to", url)
    target = make_broker(f"uncloned-{clone_is_first}")
    ask(target, "restore", "--from", url)
    assert values(target, "orders") == [b"first", b"second"]

    ask(clone, "backup", "--to", url, "--take-over")
    assert "another machine" in rejection(original, "backup", "--to", url)
    for node in (original, clone, target):
        node.stop()


def test_a_corrupt_segment_costs_a_backup_only_its_records(make_broker, make_store):
    node, store = make_broker("rotten-source"), make_store("rotten")
    url, noise = f"file://{store.root}", tier.numbered(100)
    tier.create_topic(node, "debug", config={"internal.segment.bytes": "16384"})
    tier.create_topic(node, "orders", config={})
    complete = ask(node, "backup", "--to", url)
    tier.produce(node, "debug", noise)
    tier.produce(node, "orders", [b"order"])
    node.stop()
    (segment,) = (path for path in node.data_dir.rglob("*.log") if noise[50] in path.read_bytes())
    rot(segment, noise[50])
    node.settings |= {"mainstem.backup.url": url, "mainstem.backup.interval.ms": 0}
    node.start()
    for is_repeat in (False, True):
        done = run("backup", "--to", url, *at(node), "--json", code=3)
        partial = json.loads(done.stdout)
        assert (partial["transferred_bytes"] == 0) == is_repeat
        (lost,) = partial["missing"]
        assert lost["topic"] == "debug" and 25 < lost["first_offset"] <= 50 <= lost["last_offset"] < 75
        assert "of partition debug-0 are missing" in done.stderr and "topic trim" in done.stderr
    assert Api(node).get("/backups")["state"] == "incomplete"
    node.stop()

    assert run("backup", "verify", "--from", url, code=3).stdout.splitlines()[-1].startswith("partial ")
    target = make_broker("rotten-target")
    assert complete["id"] in rejection(target, "restore", "--from", url)
    run("restore", "--from", url, "--backup", partial["id"], *at(target), code=3)
    assert values(target, "orders") == [b"order"]
    assert values(target, "debug") == noise[: lost["first_offset"]] + noise[lost["last_offset"] + 1 :]
    target.stop()


def test_partial_backups_do_not_displace_the_newest_complete_one(make_broker, make_store):
    store, noise = make_store("displaced"), tier.numbered(100)
    url = f"file://{store.root}"
    schedule = {"mainstem.backup.url": url, "mainstem.backup.interval.ms": 300, "mainstem.backup.keep": 1}
    node = make_broker("displaced", schedule)
    tier.create_topic(node, "debug", config={"internal.segment.bytes": "16384"})
    until(lambda: inspect("list", url), "a complete backup")
    node.stop()
    node.settings["mainstem.backup.interval.ms"] = 0
    tier.produce(node.start(), "debug", noise)
    node.stop()
    (segment,) = (path for path in node.data_dir.rglob("*.log") if noise[50] in path.read_bytes())
    rot(segment, noise[50])
    node.settings |= schedule
    node.start()
    until(lambda: node.log_tail(500).count("backup finished without some records") >= 3, "three partial backups", 60)
    node.stop()
    assert ["missing" in backup for backup in inspect("list", url)][:2] == [False, True]


@pytest.mark.parametrize("option", [("--skip-damaged",), ("--skip-topics", "debug")])
def test_a_restore_leaves_out_a_damaged_pack_or_a_topic_when_told_to(make_broker, make_store, option):
    node, store = make_broker(f"source{option[0]}"), make_store(f"store{option[0]}")
    url, noise = f"file://{store.root}", tier.numbered(100)
    for topic in ("debug", "orders"):
        tier.create_topic(node, topic, config={})
    tier.produce(node, "debug", noise)
    ask(node, "backup", "--to", url)
    tier.produce(node, "debug", [b"later"])
    tier.produce(node, "orders", [b"order"])
    ask(node, "backup", "--to", url)
    node.stop()
    (pack,) = (path for path in store.root.rglob("*.pack") if noise[5] in path.read_bytes())
    rot(pack, noise[5])

    target = make_broker(f"target{option[0]}")
    error = rejection(target, "restore", "--from", url)
    assert "offsets 0 to 99 of partition debug-0" in error and option[0] in error
    assert "no topic debgu" in rejection(target, "restore", "--from", url, "--skip-damaged", "--skip-topics", "debgu")
    assert "debug-0 are missing" in run("restore", "--from", url, *option, *at(target), code=3).stderr
    assert values(target, "orders") == [b"order"]
    tier.produce(target, "debug", [b"new"])
    assert values(target, "debug") == ([b"later", b"new"] if option == ("--skip-damaged",) else [b"new"])
    target.stop()


def schedule_of(url):
    return {"mainstem.backup.url": url, "mainstem.backup.interval.ms": 500, "mainstem.backup.keep": 2}


def wait_status(node, text, has_failed=False):
    """Waits until `backup status` prints `text`. With the short interval, a sound backup may be overdue."""

    def status():
        return subprocess.run([binary(), "backup", "status", *at(node)], capture_output=True, text=True, check=False)

    def is_shown():
        shown = status().stdout
        return shown.startswith("failed: ") == has_failed and text in shown

    until(is_shown, lambda: f"{text}: {status()}", 15)


@pytest.mark.long
def test_every_node_shows_the_newest_backup_and_a_schedule_that_cannot_start(make_cluster, end_cluster, tmp_path):
    store, other = tmp_path / "store", tmp_path / "other"
    for directory in (store, other):
        directory.mkdir()
    cluster = make_cluster("backup-status", 3, schedule_of(f"file://{store}"))
    cluster.create_topic("orders", 1)
    scheduler, follower = cluster.nodes[1], cluster.nodes[2]
    wait_status(scheduler, "scheduled=true")
    ask(follower, "backup", "--to", other)
    until(lambda: subprocess.call([binary(), "backup", "--to", other, *at(scheduler)]) == 0, "a backup by hand")
    for node in (scheduler, follower):
        wait_status(node, "scheduled=true")
    store.rename(tmp_path / "unmounted")
    for node in (scheduler, follower):
        wait_status(node, "failed to start the scheduled backup", has_failed=True)
    (finding,) = (item for item in Api(follower).get("/cluster/health")["attention"] if item["kind"] == "backup")
    assert (finding["node"], finding["severity"]) == (1, "degraded") and "does not exist" in finding["text"]
    scheduler.wait_metric(1, "mainstem_backup_failing")
    (tmp_path / "unmounted").rename(store)
    wait_status(follower, "scheduled=true")
    scheduler.wait_metric(0, "mainstem_backup_failing")
    end_cluster(cluster)


def test_an_original_whose_clone_has_written_first_says_so_and_keeps_the_backups(make_broker, make_store):
    store = make_store("usurped")
    url = f"file://{store.root}"
    schedule = schedule_of(url)

    def backups():
        return {path.name for path in store.root.glob("backups/index/*/*.json")}

    original, clone = make_broker("usurped-original", schedule), make_broker("usurped-clone", schedule)
    tier.create_topic(original, "orders", config={})
    wait_status(original, "scheduled=true")
    for node in (original, clone):
        node.stop()
    shutil.rmtree(clone.data_dir)
    shutil.copytree(original.data_dir, clone.data_dir)
    wait_status(clone.start(), "scheduled=true")
    wait_status(original.start(), "--take-over", has_failed=True)
    original.wait_metric(1, "mainstem_backup_failing")
    (dispute,) = store.root.glob("backups/disputes/*")
    until(lambda: len(backups()) > 3, "the clone keeps more than two backups")
    clone.stop()
    target = make_broker("usurped-target")
    restored = run("restore", "--from", url, *at(target))
    assert "may hold a clone's data" in restored.stderr
    target.stop()
    ask(original, "backup", "--to", url, "--take-over")
    original.wait_metric(0, "mainstem_backup_failing")
    original.stop()
    assert not dispute.exists()


def test_a_corrupt_retained_message_costs_a_backup_only_its_partition(make_broker, make_store, tmp_path):
    node, url = make_broker("retained-source"), f"file://{make_store('retained').root}"
    tier.create_topic(node, "orders", config={})
    tier.produce(node, "orders", [b"order"])
    device, marker = Device(node).start(), os.urandom(3000)
    assert device.publish("debug/corrupt", marker, retain=True) == 0
    for number in range(40):
        assert device.publish(f"level{number % 10}/{number}", b"sound", retain=True) == 0
    device.stop()

    def retained(broker):
        return run("mqtt", "retained", *at(broker)).stdout

    until(lambda: retained(node).count("level") == 40 and "debug/corrupt" in retained(node), "the retained messages")
    node.stop()
    for segment in node.data_dir.rglob("*.log"):
        if marker in segment.read_bytes():
            rot(segment, marker)
    node.start()
    done = run("backup", "--to", url, *at(node), "--json", code=3)
    (lost,) = (lost for lost in json.loads(done.stdout)["missing"] if lost["topic"] == "__mqtt_retained")
    assert f"__mqtt_retained-{lost['partition']} is corrupt" in done.stderr
    assert "is corrupt" in rejection(node, "backup", tmp_path / "corrupt.backup")
    node.stop()

    target = make_broker("retained-target")
    assert "__mqtt_retained" in run("restore", "--from", url, *at(target), code=3).stderr
    assert values(target, "orders") == [b"order"]
    until(lambda: "level" in retained(target), "the other retained messages")
    assert "debug/corrupt" not in retained(target)
    target.stop()


@pytest.mark.parametrize("damaged", [0, 1])
def test_the_records_that_a_restore_leaves_out_are_not_counted(make_broker, make_store, damaged):
    node, store = make_broker(f"counted-source-{damaged}"), make_store(f"counted-{damaged}")
    url, packs = f"file://{store.root}", [tier.numbered(600), tier.numbered(100, 600), tier.numbered(10, 700)]
    tier.create_topic(node, "jobs", config={})
    for pack in packs:
        tier.produce(node, "jobs", pack)
        ask(node, "backup", "--to", url)
    node.stop()
    marker = packs.pop(damaged)[5]
    (path,) = (path for path in store.root.rglob("*.pack") if marker in path.read_bytes())
    path.unlink()

    target, kept = make_broker(f"counted-target-{damaged}"), packs[0] + packs[1]
    run("restore", "--from", url, "--skip-damaged", *at(target), code=3)
    target.restart()
    assert values(target, "jobs") == kept
    assert f"records={len(kept)} " in run("topic", "list", *at(target)).stdout
    target.stop()
    target.verify()


def test_records_from_a_clock_that_was_behind_outlast_their_restore(make_broker, make_store, tmp_path):
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        pytest.skip("libfaketime is not installed")
    clock, url = tmp_path / "clock", f"file://{make_store('behind').root}"
    clock.write_text("-30d\n")
    variables = {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "NO_FAKE_STAT": "1",
    }
    with patch.dict("os.environ", variables):
        node = make_broker("behind-source")
    device = Device(node).start()
    assert device.publish("readings/1", b"early") == 0
    device.stop()
    (tmp_path / "right").write_text("+0\n")
    (tmp_path / "right").rename(clock)
    node.wait_metric(1, "mainstem_clock_steps_total")
    ask(node, "backup", "--to", url)
    node.stop()

    target = make_broker("behind-target", {"log.retention.check.interval.ms": 100})
    ask(target, "restore", "--from", url)
    for _ in range(2):
        # Retention gets twenty turns.
        time.sleep(2)
        assert values(target, "readings") == [b"early"]
        assert target.metric("mainstem_clock_skew_seconds") == 0
        target.restart()
    target.stop()
