"""`mainstem cluster health` covers links and backups, whose faults do not hold up a rolling restart."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from harness import tier
from harness.api import Api
from harness.broker import free_ports
from harness.operations import ask, at, run
from harness.scripted_remote import ScriptedRemote
from harness.wait import until

LIMIT_S = 120.0
HEALTHY = {"verdict": "healthy", "reasons": []}


def wait_finding(node):
    """The only finding of a degraded node, which must stay ready and free to stop."""
    health = until(lambda: "attention" in (found := Api(node).get("/cluster/health")) and found, "a finding", LIMIT_S)
    (finding,) = health["attention"]
    assert (health["verdict"], health["reasons"]) == ("degraded", [finding["text"]])
    assert run("cluster", "health", *at(node), code=3).stdout.startswith("degraded\n")
    assert run("cluster", "health", "--nodes", *at(node)).stdout == "healthy\n"
    assert ask(node, "cluster", "health", "--nodes") == HEALTHY
    assert node.ready()
    run("cluster", "wait", "--timeout", 0, *at(node))
    return finding


def wait_healthy(node):
    until(lambda: Api(node).get("/cluster/health") == HEALTHY, "the node is healthy", LIMIT_S)


def test_a_blocked_link_is_named_with_its_cause_until_it_is_paused(broker):
    with ScriptedRemote(denied_filters=["down/#"]) as remote:
        ask(broker, "link", "add", "denied", "--url", remote.url, "--in", "down/#", "--no-check")
        finding = wait_finding(broker)
        assert (finding["kind"], finding["subject"], finding["node"]) == ("link", "denied", 1)
        assert finding["text"].startswith("Node 1: link denied is blocked: ")
        ask(broker, "link", "pause", "denied")
        wait_healthy(broker)


@pytest.mark.parametrize(
    ("verdict", "kept", "code"),
    [
        ("degraded", [], 0),
        ("degraded", ["Node 3 is down"], 3),
        ("degraded", ["Node 1: partition link-0: link count"], 3),
        ("impaired", ["1 partition without a leader"], 4),
    ],
)
def test_nodes_ignores_only_links_and_backups(verdict, kept, code):
    kinds = dict.fromkeys(kept, "node")
    kinds |= {"Node 2: link central is blocked: denied": "link", "Node 12: backup: the store has failed": "backup"}
    attention = [{"kind": kind, "severity": verdict, "text": text} for text, kind in kinds.items()]

    class ScriptedNode(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"verdict": verdict, "reasons": list(kinds), "attention": attention}).encode())

    with HTTPServer(("127.0.0.1", 0), ScriptedNode) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        done = run("cluster", "health", "--nodes", "--json", "--admin", f"127.0.0.1:{server.server_port}", code=code)
    health = json.loads(done.stdout)
    assert (health["verdict"], health["reasons"]) == (verdict if kept else "healthy", kept)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_link_that_stays_disconnected_is_named_although_no_record_waits(broker):
    url = f"mqtt://127.0.0.1:{free_ports(1)[0]}"
    ask(broker, "link", "add", "cut", "--url", url, "--in", "cut/#", "--no-check")
    finding = wait_finding(broker)
    assert finding["subject"] == "cut" and "has been disconnected for" in finding["text"]
    assert "failed to connect" in finding["text"]
    ask(broker, "link", "remove", "cut")
    wait_healthy(broker)


def test_a_missing_store_of_backups_is_named_and_a_good_backup_outlasts_a_restart(make_broker, tmp_path):
    store = tmp_path / "store"
    schedule = {"mainstem.backup.url": f"file://{store}", "mainstem.backup.interval.ms": 20_000}
    node = make_broker("health-backups", schedule)
    tier.create_topic(node, "orders", config={})
    finding = wait_finding(node)
    assert (finding["kind"], finding["subject"]) == ("backup", None)
    assert "the directory does not exist" in finding["text"]
    assert run("backup", "status", *at(node), code=1).stdout.startswith("failed: ")

    store.mkdir()
    wait_healthy(node)
    until(lambda: Api(node).get("/backups")["state"] == "good", "a backup", LIMIT_S)
    node.stop()
    node.settings["mainstem.backup.interval.ms"] = 86_400_000
    status = run("backup", "status", *at(node.start())).stdout
    assert status.startswith("good: The newest backup, of ") and "last_job" not in status
    node.stop()
