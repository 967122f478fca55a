"""Nodes and tests in the mount namespaces that systemd and container runtimes set up."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness import disk, tier
from harness.broker import Broker
from harness.operations import at, run
from harness.process import HERE
from harness.wait import until

# Each script replaces /var/tmp. The first is what systemd does for PrivateTmp=yes, and the second for `disconnected`.
PRIVATE = {
    "directory": "mkdir -p {0}/systemd-private-1-x/tmp; mount --bind {0}/systemd-private-1-x/tmp /var/tmp",
    "tmpfs": "mount -t tmpfs tmpfs /var/tmp",
}
CHECK_DISKS = [sys.executable, "-c", "from harness import disk; print(disk.unavailable())"]


@pytest.fixture(autouse=True)
def _need_mounts():
    if why := disk.unavailable():
        pytest.skip(why)


@pytest.fixture
def node(tmp_path):
    node = Broker(tmp_path / "node")
    yield node
    node.kill()


def after(script):
    """The beginning of a command that runs after `script`, in a mount namespace of its own."""
    return ["unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', "sh"]


@pytest.mark.parametrize("kind", PRIVATE)
def test_every_path_in_a_private_tmp_is_warned_of(kind, node, tmp_path):
    (tmp_path / "link").symlink_to("/var/tmp/backups")
    node.data_dir = Path("/var/tmp/data")
    node.settings |= {
        "remote.log.storage.system.enable": "true",
        "mainstem.tier.url": "file:///var/tmp/tier",
        "mainstem.backup.url": f"file://{tmp_path}/link",
        "mainstem.backup.interval.ms": "1000",
    }
    script = PRIVATE[kind].format(tmp_path) + "; mkdir /var/tmp/tier /var/tmp/backups"
    node.command = lambda: [*after(script), *Broker.command(node)]
    tier.create_topic(node.start(), "orders", config={})

    def warned_keys():
        lines = [line for line in node.log_path.read_text().splitlines() if "private or in-memory /tmp" in line]
        return [key for key in ("data.dir", "mainstem.tier.url", "mainstem.backup.url") if key in str(lines)]

    until(lambda: len(warned_keys()) == 3, node.log_tail)
    until(lambda: "a backup would be lost" in node.log_path.read_text(), "a scheduled backup fails")


def test_only_a_backup_into_a_private_tmp_is_rejected(node, tmp_path):
    for name in ("shared", "memory", "bound"):
        (tmp_path / name).mkdir()
    script = PRIVATE["directory"].format(tmp_path) + f"; mount -t tmpfs tmpfs {tmp_path}/memory"
    # The unit's BindPaths= gives the service a directory of the host below its private one.
    script += f"; mkdir /var/tmp/bound; mount --bind {tmp_path}/bound /var/tmp/bound"
    node.command = lambda: [*after(script), *Broker.command(node)]
    tier.create_topic(node.start(), "orders", config={})
    assert "a backup would be lost" in run("backup", "--to", "/var/tmp", *at(node), code=1).stderr
    assert not list((tmp_path / "systemd-private-1-x" / "tmp").glob("backups/**/*.json"))
    for directory in (tmp_path / "shared", tmp_path / "memory", "/var/tmp/bound"):
        assert run("backup", "--to", str(directory), *at(node)).stderr == ""
    assert "private or in-memory /tmp" not in node.log_path.read_text()


def test_disks_work_where_dev_has_no_loop_devices():
    script = "mount -t tmpfs tmpfs /dev; mknod /dev/null c 1 3; mknod /dev/loop-control c 10 237"
    done = subprocess.run([*after(script), *CHECK_DISKS], cwd=HERE, capture_output=True, text=True)
    assert (done.returncode, done.stdout.strip()) == (0, ""), done.stderr


def test_the_workflow_fails_without_disks():
    assert "BROKER_REQUIRE_ROOT: 1" in (HERE / "../../.github/workflows/ci.yml").read_text()
    environment = {**os.environ, "PATH": "/nonexistent", "BROKER_REQUIRE_ROOT": "1"}
    done = subprocess.run(CHECK_DISKS, cwd=HERE, env=environment, capture_output=True, text=True)
    assert done.returncode != 0 and "need e2fsprogs" in done.stderr
