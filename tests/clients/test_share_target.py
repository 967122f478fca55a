"""scripts/share-target: checkouts that share a target directory reuse equal builds, and never get each other's."""

import os
import shutil
import subprocess

import pytest

from released import ROOT

FILES = {
    "Cargo.toml": '[workspace]\nmembers = ["probe"]\nresolver = "2"\n',
    "probe/Cargo.toml": '[package]\nname = "probe"\nversion = "0.1.0"\nedition = "2021"\n',
}


@pytest.fixture
def checkout(tmp_path):
    def create(name, printed):
        root = tmp_path / name
        for directory in ("probe/src", "scripts"):
            (root / directory).mkdir(parents=True)
        for path in ("scripts/share-target", "scripts/common.sh", "rust-toolchain.toml"):
            shutil.copy(ROOT / path, root / path)
        own = {"probe/src/main.rs": f'fn main() {{ print!("{{}}", {printed}); }}', "a name": name}
        for path, text in (FILES | own).items():
            (root / path).write_text(text)
        subprocess.run("git init -q && git add .", shell=True, cwd=root, check=True)
        return root

    return create


def run(root, after="scripts/share-target leave"):
    """What the checkout's program prints, and whether it was compiled."""
    script = f"scripts/share-target enter && cargo run --offline && {after}"
    environment = os.environ | {"CARGO_TARGET_DIR": str(root.parent / "target")}
    done = subprocess.run(script, shell=True, cwd=root, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout, "Compiling" in done.stderr


def test_a_fresh_clone_reuses_the_build_of_equal_sources(checkout):
    assert run(checkout("first", 1)) == ("1", True)
    assert run(checkout("second", 1)) == ("1", False)


def test_an_older_checkout_with_other_sources_is_compiled(checkout):
    older, newer = checkout("older", 1), checkout("newer", 2)
    assert [run(root) for root in (newer, older, newer)] == [("2", True), ("1", True), ("2", True)]


def test_a_killed_build_is_not_reused(checkout):
    first, killed, last = checkout("first", 1), checkout("killed", 2), checkout("last", 1)
    assert [run(first)[0], run(killed, after="true")[0], run(last)[0]] == ["1", "2", "1"]


def test_no_path_of_another_checkout_stays_compiled_in(checkout):
    roots = [checkout(name, 'env!("CARGO_MANIFEST_DIR")') for name in ("first", "second")]
    assert [run(root)[0] for root in roots] == [str(root / "probe") for root in roots]


def test_a_file_outside_the_package_is_taken_from_this_checkout(checkout):
    roots = [checkout(name, 'include_str!("../../a name")') for name in ("first", "second")]
    assert [run(root)[0] for root in roots] == ["first", "second"]
