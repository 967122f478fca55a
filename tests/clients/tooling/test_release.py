"""scripts/release, with programs that only record their arguments in the place of docker and gh."""

import os
import re
import subprocess

import pytest
import yaml

from harness.containers import ROOT, deploy_tool

REPOSITORY = "https://github.com/Example/Mainstem"
IMAGES = ["image-1.2.3-rc1-amd64.tar", "image-1.2.3-rc1-arm64.tar"]
DOWNLOADS = [
    "mainstem_1.2.3.rc1-1_amd64.deb",
    "mainstem_1.2.3.rc1-1_arm64.deb",
    "mainstem-1.2.3-rc1-linux-x86_64.tar.gz",
    "mainstem-1.2.3-rc1-linux-aarch64.tar.gz",
    "mainstem-1.2.3-rc1.tgz",
]
RECORDER = """#!/bin/sh
echo "${0##*/} $*" >>"${0%/*}/calls"
[ "$1" != version ] || echo arm64
"""


def checkout(directory, version, repository=""):
    """Returns a view of this checkout whose Cargo.toml has this version and repository."""
    root = directory / "checkout"
    root.mkdir()
    for entry in ROOT.iterdir():
        if entry.name != "Cargo.toml":
            (root / entry.name).symlink_to(entry)
    manifest = re.sub(r"^repository = .*\n", "", (ROOT / "Cargo.toml").read_text(), flags=re.M)
    settings = f'version = "{version}"' + (f'\nrepository = "{repository}"' if repository else "")
    (root / "Cargo.toml").write_text(re.sub(r'^version = ".*"', settings, manifest, count=1, flags=re.M))
    return root


@pytest.fixture
def calls(tmp_path, monkeypatch):
    """The file in which docker and gh record their command lines."""
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("docker", "gh"):
        (programs / name).write_text(RECORDER)
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(programs), prepend=os.pathsep)
    monkeypatch.setenv("GITHUB_REPOSITORY", "Example/Mainstem")
    monkeypatch.delenv("IMAGE", raising=False)
    return programs / "calls"


def release(root, *arguments):
    return subprocess.run([root / "scripts" / "release", *arguments], capture_output=True, text=True)


def test_only_the_tag_of_the_version_is_accepted(tmp_path):
    root = checkout(tmp_path, "1.2.3-dev")
    assert release(root, "check", "v1.2.3-dev").returncode == 0
    for tag in ("v1.2.3", "1.2.3-dev", ""):
        done = release(root, "check", tag)
        assert done.returncode == 1 and "needs the tag v1.2.3-dev" in done.stderr


@pytest.mark.parametrize(
    ("repository", "manual"),
    [("", "file:///usr/share/doc/mainstem"), (f"{REPOSITORY}.git", f"{REPOSITORY}/blob/main")],
)
def test_the_image_is_labelled_with_its_manual_and_saved(tmp_path, calls, repository, manual):
    done = release(checkout(tmp_path, "1.2.3-dev", repository), "image", tmp_path)
    assert done.returncode == 0, done.stderr
    assert f"image.documentation={manual}/docs/README.md " in calls.read_text()
    assert re.findall(r"image\.source=(\S*)", calls.read_text()) == ([REPOSITORY] if repository else [])
    assert f"save --output {tmp_path}/image-1.2.3-dev-arm64.tar mainstem:1.2.3-dev-arm64\n" in calls.read_text()


@pytest.mark.usefixtures("calls")
@pytest.mark.parametrize(
    ("repository", "manual"),
    [("", "/usr/share/doc/mainstem/docs"), (REPOSITORY, f"{REPOSITORY}/blob/v1.2.3/docs/README.md")],
)
def test_the_packaged_chart_needs_no_values_and_names_its_manual(tmp_path, repository, manual):
    helm = deploy_tool("helm")
    done = release(checkout(tmp_path, "1.2.3", repository), "chart", tmp_path)
    assert done.returncode == 0, done.stderr
    command = [helm, "install", "mainstem", done.stdout.strip(), "--dry-run=client", "--output=yaml"]
    installed = yaml.safe_load(subprocess.check_output(command, env={"KUBECONFIG": os.devnull, "HOME": str(tmp_path)}))
    assert 'image: "ghcr.io/example/mainstem:1.2.3"' in installed["manifest"]
    assert f"The manual is at {manual}" in installed["info"]["notes"]


def test_a_release_is_published_only_with_all_its_files(tmp_path, calls):
    root = checkout(tmp_path, "1.2.3-rc1")
    for name in (*IMAGES, *DOWNLOADS):
        done = release(root, "publish", "v1.2.3-rc1", tmp_path)
        assert done.returncode == 1 and f"{name} is missing" in done.stderr
        (tmp_path / name).write_text(name)
    assert not calls.exists()

    done = release(root, "publish", "v1.2.3-rc1", tmp_path)
    assert done.returncode == 0, done.stderr
    *_, combine, create = calls.read_text().splitlines()
    image = "ghcr.io/example/mainstem:1.2.3-rc1"
    assert re.findall(r"docker push (.*)", calls.read_text()) == [f"{image}-amd64", f"{image}-arm64"]
    assert combine.endswith(f"--tag {image} {image}-amd64 {image}-arm64")
    assert create.startswith("gh release create v1.2.3-rc1 ") and " --prerelease " in create
    assert create.endswith(" ".join([*DOWNLOADS, "SHA256SUMS"]))
    assert (tmp_path / "SHA256SUMS").read_text().split()[1::2] == DOWNLOADS


def test_the_workflows_build_in_the_image_of_the_dockerfile():
    files = [ROOT / "Dockerfile", *(ROOT / ".github" / "workflows").iterdir()]
    (image,) = {name for file in files for name in re.findall(r"\brust:\S+", file.read_text())}
    assert f'channel = "{image.removeprefix("rust:").partition("-")[0]}' in (ROOT / "rust-toolchain.toml").read_text()
