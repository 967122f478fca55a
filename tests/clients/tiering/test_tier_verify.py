"""`mainstem tier verify` on a sound, a damaged, an orphaned and a changing store."""

import json
import shutil
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import tier
from harness.broker import binary

DAMAGED = 3


def verify(store, *arguments, code=0):
    """Returns the lines of the output."""
    settings = [f"--set={key}={value}" for key, value in store.settings().items() if key.startswith("mainstem.tier.")]
    command = [binary(), "tier", "verify", *settings, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=tier.LIMIT_S)
    assert done.returncode == code, done.stdout + done.stderr
    return (done.stdout or done.stderr).splitlines()


def of_kind(store, extension):
    return [key for key in store.objects() if key.endswith(extension)]


def renamed(key, seq):
    """Another object of the same partition and kind."""
    return f"{key.rsplit('/', 1)[0]}/{seq:020}-{uuid.uuid4()}.{key.rsplit('.', 1)[1]}"


@pytest.fixture(scope="module")
def written(make_store, make_broker):
    """The store of a stopped node, with one partition and no orphan."""
    store = make_store("verify")
    node = make_broker("verify", store.settings({"mainstem.tier.pack.bytes": 40_000}))
    tier.create_topic(node, "checked")
    tier.produce(node, "checked", tier.numbered(300))
    tier.wait_tiered(node, "checked", 250)
    node.stop()
    for line in verify(store)[:-1]:
        store.delete(line.removeprefix("orphan "))
    return store


@pytest.fixture
def store(written, tmp_path):
    copy = tier.DirectoryStore(tmp_path / "store")
    shutil.copytree(written.root, copy.root, dirs_exist_ok=True)
    return copy


def test_a_sound_store_is_read_whole_and_not_changed(store, tmp_path):
    before = store.objects()
    (line,) = verify(store)
    assert line.startswith("good: 1 partitions") and line.endswith("0 damaged, 0 orphans")
    (summary,) = map(json.loads, verify(store, "--json"))
    assert summary["severity"] == "summary" and summary["bytes"] > 250_000
    assert store.objects() == before
    config = tmp_path / "node.toml"
    config.write_text(f'mainstem.tier.url = "file://{store.root}"\n')
    assert subprocess.check_output([binary(), "tier", "verify", "--config", config], text=True) == line + "\n"


def test_each_damaged_pack_is_named(store):
    flipped, cut, missing = of_kind(store, ".pack")[:3]
    data = bytearray(store.get(flipped))
    data[5000] ^= 1
    store.put(flipped, bytes(data))
    store.put(cut, store.get(cut)[:-1])
    store.delete(missing)
    first, second, third, summary = verify(store, code=DAMAGED)
    assert first == f"damage {flipped}: corrupt batches of the segment at offset 0"
    assert second.startswith(f"damage {cut}: corrupt index of the segment at offset ")
    assert third == f"damage {missing}: missing"
    assert summary.startswith("DAMAGED") and "3 damaged" in summary


def test_a_damaged_or_missing_manifest_makes_no_pack_an_orphan(store):
    (manifest,) = of_kind(store, ".manifest")
    store.put(manifest, store.get(manifest)[:-9])
    store.delete("store.json")
    assert verify(store, code=DAMAGED)[:-1] == ["damage store.json: missing", f"damage {manifest}: checksum mismatch"]
    store.delete(manifest)
    assert verify(store, code=DAMAGED)[1:-1] == [f"damage {manifest.rsplit('/', 1)[0]}/: the partition has no manifest"]


def test_a_manifest_alone_may_be_left_of_a_deleted_topic(store):
    for key in of_kind(store, ".pack"):
        store.delete(key)
    command = [binary(), "tier", "verify", f"--set=mainstem.tier.url=file://{store.root}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=tier.LIMIT_S)
    assert done.returncode == DAMAGED
    assert "either lost, or its topic was deleted" in done.stderr


def test_orphans_are_listed_and_are_no_damage(store):
    pack = of_kind(store, ".pack")[0]
    orphans = [renamed(pack, 1), f"{renamed(pack, 1)}.{7:016x}.tmp"]
    in_flight, foreign = renamed(pack, 10**6), f"{pack}.backup"
    for key in (*orphans, in_flight, foreign):
        store.put(key, b"anything")
    assert verify(store)[:-1] == sorted(f"orphan {key}" for key in orphans)


def test_a_store_that_cannot_be_read_is_not_called_good(store, tmp_path):
    assert "no store.json" in verify(tier.DirectoryStore(tmp_path / "empty"), code=1)[0]
    assert "--admin" in verify(store, "--admin", "127.0.0.1:1", code=2)[0]
    assert "no.such.key" in verify(store, "--set", "no.such.key=1", code=2)[0]
    store.put("store.json", b'{"format": 2}')
    assert "format 2" in verify(store, code=1)[0]
    store.stop()
    assert "failed to list" in verify(store, code=1)[0]


@pytest.mark.long
def test_what_a_running_node_writes_and_deletes_is_no_damage(make_store, make_broker):
    store = make_store("verify-live")
    node = make_broker("verify-live", store.settings({"log.segment.delete.delay.ms": 0}))
    tier.create_topic(node, "churn", config={**tier.TOPIC, "retention.bytes": "100000"})
    tier.produce(node, "churn", tier.numbered(50))
    tier.wait_tiered(node, "churn")

    def churn():
        for round_ in range(1, 5):
            tier.produce(node, "churn", tier.numbered(200))
            tier.wait_status(node, "churn", lambda row, n=round_: row.log_start > 200 * n - 100, "is trimmed")

    with ThreadPoolExecutor() as pool:
        churning = pool.submit(churn)
        while not churning.done():
            assert verify(store)[-1].startswith("good")
        churning.result()
    node.stop()
