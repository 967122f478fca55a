"""scripts/package, with a small program that stands in for the static binary. test_packages.py installs real ones."""

import json
import os
import re
import shutil
import subprocess
import tarfile

import pytest

from harness.broker import binary
from released import ROOT
from tooling.test_release import REPOSITORY, checkout

pytestmark = pytest.mark.skipif(not shutil.which("dpkg-shlibdeps"), reason="needs dpkg-dev")


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def package(directory, *link, root=ROOT):
    """Packages a program that runs the binary under test, linked with these flags."""
    source = f"#include <unistd.h>\nint main(int n, char **words) {{ return execv({json.dumps(binary())}, words); }}"
    run("cc", "-xc", "-", "-o", directory / "program", *link, input=source)
    environment = {**os.environ, **dict.fromkeys(("BROKER_BINARY", "TARBALL_BINARY"), str(directory / "program"))}
    command = [root / "scripts" / "package", directory / "out"]
    return subprocess.run(command, env=environment, capture_output=True, text=True)


def unpack(directory, deb, tarball):
    """Returns the directory /usr of the .deb, and the prefix in the tarball."""
    run("dpkg-deb", "--raw-extract", deb, directory / "deb")
    with tarfile.open(tarball) as archive:
        archive.extractall(directory / "tar", filter="data")
    (prefix,) = (directory / "tar").iterdir()
    return directory / "deb" / "usr", prefix


def test_both_packages_hold_the_same_program_with_its_manual_completions_and_notices(tmp_path):
    done = package(tmp_path)
    assert done.returncode == 0, done.stderr
    deb, tarball, sums = done.stdout.splitlines()
    assert run("sha256sum", "--check", sums, cwd=tmp_path / "out").count(": OK") == 2
    usr, prefix = unpack(tmp_path, deb, tarball)
    for name in (
        "bin/mainstem",
        "share/man/man1/mainstem.1.gz",
        "share/man/man1/mainstem-serve.1.gz",
        "share/bash-completion/completions/mainstem",
        "share/fish/vendor_completions.d/mainstem.fish",
        "share/doc/mainstem/docs/start/install.md",
        "share/doc/mainstem/docs/console.png",
        "share/doc/mainstem/docs/../deploy/prometheus/prometheus.yaml",
        "share/doc/mainstem/examples/mainstem.toml",
        "share/doc/mainstem/docs/../config/mainstem.toml",
        "share/mainstem/grafana/mainstem.json",
        "share/mainstem/prometheus/prometheus.yaml",
    ):
        assert (usr / name).read_bytes() == (prefix / name).read_bytes() != b""
    assert (usr / "share/zsh/vendor-completions/_mainstem").read_text().startswith("#compdef mainstem")
    notices = (prefix / "share/doc/mainstem/THIRD-PARTY-NOTICES").read_text()
    assert all(name in notices for name in ("\ntokio ", "The LevelDB Authors", "preact")) and "proptest" not in notices
    assert "libc6 (>= " in run("dpkg-deb", "--field", deb, "Depends")
    # A development version must sort before its release.
    version = run(binary(), "--version").split()[1]
    assert run("dpkg-deb", "--field", deb, "Version") == version.replace("-dev", "~dev") + "-1\n"
    # GitHub would rename a file with a tilde, and its checksum would no longer be found.
    assert "~" not in os.path.basename(deb)

    (conffile,) = (tmp_path / "deb" / "DEBIAN" / "conffiles").read_text().split()
    assert os.stat(f"{tmp_path}/deb{conffile}").st_mode & 0o777 == 0o640
    shown = run(binary(), "config", "show", "--config", f"{tmp_path}/deb{conffile}")
    assert 'data.dir = "/var/lib/mainstem"' in shown and "insecure = false" in shown


@pytest.mark.parametrize("repository", ["", REPOSITORY])
def test_alerts_and_units_link_to_the_repository_or_else_to_the_installed_manual(tmp_path, repository):
    done = package(tmp_path, root=checkout(tmp_path, "1.2.3", repository))
    assert done.returncode == 0, done.stderr
    deb, tarball, _ = done.stdout.splitlines()
    usr, prefix = unpack(tmp_path, deb, tarball)
    control = (tmp_path / "deb" / "DEBIAN" / "control").read_text()
    assert re.findall(r"^Homepage: ?(.*)", control, re.M) == ([repository] if repository else [])
    for tree, installed, unit in (
        (usr, "/usr", "lib/systemd/system/mainstem.service"),
        (prefix, "/usr/local", "share/doc/mainstem/examples/mainstem.service"),
    ):
        expected = f"{repository}/blob/v1.2.3" if repository else f"file://{installed}/share/doc/mainstem"
        for name in (unit, "share/mainstem/prometheus/alerts.yaml", "share/mainstem/prometheus/alerts.test.yaml"):
            links = re.findall(r"(\w+://\S+)/docs/([^#\s]+)", (tree / name).read_text())
            assert {base for base, _ in links} == {expected}
            assert all((tree / "share/doc/mainstem/docs" / page).is_file() for _, page in links)


def test_a_binary_that_needs_the_build_machine_is_rejected(tmp_path):
    run("cc", "-shared", "-xc", "/dev/null", "-o", tmp_path / "librocksdb.so")
    for link, message in (
        (("-Wl,--no-as-needed", "-lssl"), "links OpenSSL"),
        ((f"-L{tmp_path}", "-Wl,--no-as-needed", "-lrocksdb"), "links RocksDB dynamically"),
        ((f"-Wl,-rpath,{tmp_path}",), "has an rpath"),
    ):
        done = package(tmp_path, *link)
        assert done.returncode == 1 and message in done.stderr, done.stderr
    assert not (tmp_path / "out").exists()
