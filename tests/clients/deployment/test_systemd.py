"""What a node tells systemd. test_failed_fsync.py has a node that replaces its process."""

import tempfile
import uuid
from contextlib import ExitStack

from harness.broker import START_LIMIT_S, Broker, free_ports
from harness.systemd import notifications
from harness.wait import until


def test_a_node_reports_its_steps_and_then_that_it_is_ready(make_broker):
    # Not tmp_path: a socket's path has at most 107 bytes.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, notifications(f"{directory}/notify") as systemd:
        node = make_broker("notify")
        until(lambda: "READY=1" in systemd.lines(), systemd.lines)
        node.stop()
        assert "STATUS=starting: recovering the log" in systemd.lines()
        assert systemd.lines()[-3:] == ["READY=1", "STATUS=running", "STATUS=draining"]


def test_a_node_that_waits_for_its_seeds_says_so_and_is_not_ready(tmp_path):
    seeds = [f"127.0.0.1:{port}" for port in free_ports(3)]
    node = Broker(tmp_path, {"cluster.listen": seeds[0], "cluster.seeds": ",".join(seeds)})
    with notifications(f"@{uuid.uuid4()}") as systemd, ExitStack() as stack:
        node.launch()
        stack.callback(node.kill)
        until(lambda: node.assert_alive() or systemd.lines(), node.log_tail, START_LIMIT_S)
        node.stop()
        (line,) = systemd.lines()
        assert line.startswith("STATUS=starting: waiting for metadata") and "recover" not in line


def test_a_missing_socket_only_warns(make_broker, monkeypatch, tmp_path):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "missing"))
    node = make_broker("notify-nobody")
    node.stop()
    assert "failed to notify systemd" in node.log_path.read_text()
