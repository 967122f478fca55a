"""The .deb, the tarball and `cargo install`, each in a private root without the checkout. `make package-test` runs it.

BROKER_PACKAGES        the directory that scripts/package has written
BROKER_INSTALL_TARGET  a target directory whose dependencies `cargo install` reuses; optional
"""

import os
import re
import shlex
import shutil
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from documentation import test_docs
from harness.broker import Broker, free_ports
from harness.private_root import PrivateRoot
from harness.wait import until
from released import ROOT

pytestmark = [pytest.mark.chaos, pytest.mark.skipif(os.geteuid() != 0, reason="a private root needs root")]
UNIT = "/usr/lib/systemd/system/mainstem.service"
ENABLED = "/etc/systemd/system/multi-user.target.wants/mainstem.service"
INSTALL = "dpkg --no-triggers --install /mnt/*.deb"
CONFIG = "/etc/mainstem/mainstem.toml"


def output(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def manual(page, heading):
    """The first block of commands under a heading of a page in docs/, as root runs it."""
    block = re.search(rf"# {heading}\n.*?```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.S)[1]
    return block.replace("sudo ", "")


def private_root(directory, shared):
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "mainstem"
    builds = [os.environ.get(name) for name in ("CARGO_TARGET_DIR", "BROKER_INSTALL_TARGET")]
    hidden = [ROOT, cache, os.environ.get("CARGO_HOME", Path.home() / ".cargo"), *filter(None, builds)]
    return closing(PrivateRoot(directory / "root", shared, hidden))


@pytest.fixture
def packages():
    assert "BROKER_PACKAGES" in os.environ, "BROKER_PACKAGES is not set: run `make package-test`"
    return Path(os.environ["BROKER_PACKAGES"]).absolute()


@pytest.fixture
def root(packages, tmp_path):
    """With only the files of the last build at /mnt."""
    (tmp_path / "mnt").mkdir()
    for name in ("SHA256SUMS", *(packages / "SHA256SUMS").read_text().split()[1::2]):
        shutil.copy(packages / name, tmp_path / "mnt")
    with private_root(tmp_path, tmp_path / "mnt") as root:
        yield root


def setting(root, name):
    return re.findall(rf"^{name}=(.*)", root.run(f"cat {UNIT}"), re.M)


class Installed(Broker):
    """A node that a command in a private root starts, moved to free ports by its environment."""

    def __init__(self, directory, root, words):
        super().__init__(directory, test_docs.SETTINGS, restartable=True)
        self.root, self.words = root, words

    def environment(self):
        keys = self.settings | {f"{name}.listen": f"{self.host}:{port}" for name, port in self.ports.items()}
        names = {key: key.removeprefix("mainstem.").upper().replace(".", "_") for key in keys}
        return [f"MAINSTEM_{names[key]}={value}" for key, value in keys.items()]

    def command(self):
        return self.root.command(*self.environment(), *self.words)


def service(directory, root, *wrapper):
    """The unit's command with its user, umask, privileges and writable directories. No systemd runs."""
    (user,), (group,), (umask,) = (setting(root, name) for name in ("User", "Group", "UMask"))
    (state,), (working,), (start,) = (setting(root, it) for it in ("StateDirectory", "WorkingDirectory", "ExecStart"))
    script = f"""mount --bind /var/lib/{state} /var/lib/{state}; mount -o remount,bind,ro /; cd {working}; umask {umask}
        exec setpriv --reuid={user} --regid={group} --init-groups --no-new-privs --bounding-set=-all "$@" {start}"""
    return Installed(directory / "node", root, ["unshare", "--mount", "sh", "-ec", script, "sh", *wrapper])


@contextmanager
def running(node):
    try:
        yield node.start()
        node.stop()
    finally:
        node.kill()


@pytest.fixture
def tour(tmp_path, monkeypatch):
    """Runs the README's tour against a node, with the `mainstem` of the node's root, and loads the console."""

    def run(node, program):
        wrapper = tmp_path / "bin" / "mainstem"
        wrapper.parent.mkdir()
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join(node.root.command(program))} "$@"\n')
        wrapper.chmod(0o755)
        monkeypatch.setenv("BROKER_BINARY", str(wrapper))
        monkeypatch.setenv("PATH", str(wrapper.parent), prepend=":")
        monkeypatch.chdir(tmp_path)
        test_docs.test_the_readme_tour_runs_as_written(node)
        status, _, page = node.get("/", {"Accept": "text/html"})
        files = re.findall(r'(?:src|href)="[./]*([^"#]+)"', page.decode())
        assert status == 200 and files
        assert [name for name in files if node.get(f"/{name}")[0] != 200] == []

    return run


def tour_as_nobody(tour, directory, root, program):
    nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
    with running(Installed(directory / "node", root, [*nobody, program, "serve", "--data-dir=/var/tmp/tour"])) as node:
        tour(node, program)


def test_the_service_passes_the_tour_and_its_data_survives_removal_and_purge(root, tour, tmp_path):
    root.run(f"{INSTALL}; test -L {ENABLED}; dpkg --verify mainstem")
    assert 0 < int(root.run("id -u mainstem")) < 1000
    node = service(tmp_path, root)
    with running(node):
        assert Path(f"/proc/{node.process.pid}").stat().st_uid == int(root.run("id -u mainstem"))
        tour(node, "/usr/bin/mainstem")
    assert root.run("stat -c '%U %a' /var/lib/mainstem") == "mainstem 750\n"
    for step in (
        f"echo '# mine' >>{CONFIG}; dpkg --no-triggers --remove mainstem; test ! -e /usr/bin/mainstem",
        f"grep '# mine' {CONFIG}; dpkg --no-triggers --purge mainstem; test ! -e {CONFIG}; test ! -L {ENABLED}",
    ):
        root.run(f"{step}; {INSTALL}; test -L {ENABLED}")
        with running(node):
            records = output("kcat", "-b", node.bootstrap, "-C", "-t", "sensors", "-e", "-q", timeout=60)
            assert records.split()[:3] == ["21.5", "19", "14"]


def test_a_fresh_configuration_gets_the_group_of_the_service_and_an_existing_one_stays(root):
    def rights_after(script):
        return root.run(f"({script}) >&2; stat -c '%U:%G %a' {CONFIG}").strip()

    assert rights_after(INSTALL) == "root:mainstem 640"
    assert rights_after(f"chgrp root {CONFIG}; chmod 644 {CONFIG}; {INSTALL}") == "root:root 644"
    assert rights_after(f"echo '# mine' >>{CONFIG}; chmod 640 {CONFIG}; {INSTALL}") == "root:root 640"
    assert rights_after(f"dpkg --no-triggers --purge mainstem; {INSTALL}") == "root:mainstem 640"


@pytest.mark.skipif(not shutil.which("systemctl"), reason="needs systemd")
def test_the_package_starts_and_stops_the_service_unless_it_is_disabled(root):
    # A root that seems to have booted with systemd, where systemctl only records what it would do to the service.
    systemctl = """#!/bin/sh
        for word; do case $word in *start | stop) echo $word >>/run/calls; exit ;; is-active) exit 3; esac; done
        SYSTEMD_OFFLINE=1 exec /bin/systemctl "$@"
    """
    root.run("mkdir -p /run/systemd/system; rm -f /usr/sbin/policy-rc.d")
    root.run(f"echo {shlex.quote(systemctl)} | install /dev/stdin /usr/local/bin/systemctl")

    def calls(script):
        return root.run(f": >/run/calls; ({script}) >&2; cat /run/calls").split()

    assert calls(INSTALL) == calls(INSTALL) == ["restart"]
    assert calls(f"rm {ENABLED}; {INSTALL}; test ! -L {ENABLED}") == []
    assert calls("dpkg --no-triggers --remove mainstem") == ["stop"]


def system_calls(name):
    """Those of one of systemd's groups."""
    members = re.findall(r"^ +([@\w-]+)$", output("systemd-analyze", "syscall-filter", name), re.M)
    return {call for member in members for call in (system_calls(member) if member[0] == "@" else [member])}


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_the_unit_is_valid_and_hardened_and_allows_the_system_calls_of_the_tour(root, tour, tmp_path):
    root.run(f"{INSTALL}; install -d -o mainstem /run/trace")
    assert root.run(f"systemd-analyze verify --man=no --recursive-errors=no {UNIT} 2>&1") == ""
    root.run(f"systemd-analyze security --offline=yes --threshold=20 {UNIT}")
    with running(service(tmp_path, root, "strace", "-D", "-f", "-c", "-U", "name", "-o", "/run/trace/calls")) as node:
        tour(node, "/usr/bin/mainstem")
    summary = until(lambda: re.search(r"-\n(.*)\n-+\ntotal", root.run("cat /run/trace/calls"), re.S), "strace ends")
    allowed, denied = setting(root, "SystemCallFilter")
    used = set(summary[1].split())
    assert "fdatasync" in used and used - (system_calls(allowed) - system_calls(denied.removeprefix("~"))) == set()


def test_the_manual_switches_security_on_and_a_reload_keeps_the_service_running(root, tmp_path):
    steps = manual("tasks/security.md", "On a node from the Debian package")
    setup, commands = steps.split("systemctl restart mainstem\n")
    root.run(f"{INSTALL}\n{setup}")
    node = service(tmp_path, root)
    node.ports = dict(zip(("kafka", "mqtt_tls", "mqtt_wss", "admin"), free_ports(4), strict=True))
    node.launch()
    try:
        until(lambda: node.assert_alive() or "is ready" in node.banner(), node.log_tail, 60)
        (reload,) = setting(root, "ExecReload")
        root.run(f"MAINPID={node.process.pid} {reload.replace('$$', '$')}")
        until(lambda: "reloading TLS files" in node.log_tail(), node.log_tail)
        assert root.run(f"export {shlex.join(node.environment())}\n{commands}").strip()
        node.stop()
    finally:
        node.kill()
    assert root.run("ls /var/lib/mainstem/lock; stat -c %U /etc/mainstem/ca.key") == "/var/lib/mainstem/lock\nroot\n"


@pytest.mark.skipif(not shutil.which("lintian"), reason="needs lintian")
@pytest.mark.timeout(900)
def test_lintian_finds_no_error_or_warning(packages):
    (deb,) = re.findall(r"\S+\.deb", (packages / "SHA256SUMS").read_text())
    # That tag is about uploads to Debian's archive.
    command = ["lintian", "--fail-on=error,warning", "--suppress-tags=initial-upload-closes-no-bugs", packages / deb]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_tarball_passes_the_tour(root, tour, tmp_path):
    root.run(f"cd /mnt\n{manual('start/install.md', 'Tarball')}")
    tour_as_nobody(tour, tmp_path, root, "/usr/local/bin/mainstem")


@pytest.mark.timeout(5400)
def test_cargo_install_of_the_last_commit_passes_the_tour(tour, tmp_path):
    rocksdb = output(ROOT / "scripts" / "rocksdb", "--static").strip()
    # Outside the checkout rustup would take the default toolchain, and compile every dependency again.
    toolchain = re.search(r'channel = "(.*)"', (ROOT / "rust-toolchain.toml").read_text())[1]
    environment = {**os.environ, "ROCKSDB_LIB_DIR": rocksdb, "ROCKSDB_STATIC": "1", "RUSTUP_TOOLCHAIN": toolchain}
    target = tmp_path / "target"
    if built := os.environ.get("BROKER_INSTALL_TARGET"):
        # Only the dependencies: cargo would take the checkout's own crates for those of the commit.
        shutil.copytree(Path(built) / "release", target / "release", ignore=shutil.ignore_patterns("*mainstem*"))
    command = ["cargo", "install", "--locked", "--git", ROOT.as_uri(), "mainstem"]
    output(*command, "--root", tmp_path / "installed", "--target-dir", target, cwd=tmp_path, env=environment)
    with private_root(tmp_path, tmp_path / "installed") as root:
        assert root.run("ls /mnt/bin") == "mainstem\n"
        tour_as_nobody(tour, tmp_path, root, "/mnt/bin/mainstem")
