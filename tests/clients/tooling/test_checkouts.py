"""scripts/cargo: checkouts share compiled dependencies, and never get each other's crates."""

import os
import re
import shutil
import subprocess

import pytest

from released import ROOT

SCRIPTS = ("cargo", "own-crates", "rustc-wrapper", "common.sh", "demo-binary")


@pytest.fixture
def checkout(tmp_path):
    (tmp_path / "dependency/src").mkdir(parents=True)
    (tmp_path / "dependency/Cargo.toml").write_text('[package]\nname = "dependency"\nedition = "2021"\n')
    (tmp_path / "dependency/src/lib.rs").touch()
    (tmp_path / "librocksdb.a").touch()

    def create(name, printed):
        root = tmp_path / name
        for directory in ("src", "scripts"):
            (root / directory).mkdir(parents=True)
        for path in ("rust-toolchain.toml", *(f"scripts/{script}" for script in SCRIPTS)):
            shutil.copy(ROOT / path, root / path)
        (root / "Cargo.toml").write_text(
            '[package]\nname = "probe"\nedition = "2021"\n[dependencies]\ndependency.path = "../dependency"\n'
        )
        (root / "src/main.rs").write_text(program(printed))
        (root / "a name").write_text(name)
        return root

    return create


def program(printed):
    return f'fn main() {{ print!("{{}}", {printed}); }}'


def cargo(root, *arguments, script="scripts/cargo", **variables):
    directories = ("CARGO_TARGET_DIR", "CARGO_BUILD_BUILD_DIR")
    environment = {name: value for name, value in os.environ.items() if name not in directories}
    environment |= {"XDG_CACHE_HOME": str(root.parent / "cache"), "ROCKSDB_LIB_DIR": str(root.parent)} | variables
    return subprocess.run([script, *arguments], cwd=root, env=environment, capture_output=True, text=True)


def run(root):
    """What the checkout's program prints, and the packages that were compiled for it."""
    done = cargo(root, "run", "--offline")
    assert done.returncode == 0, done.stderr
    return done.stdout, re.findall(r"Compiling (\S+)", done.stderr)


def test_a_fresh_clone_compiles_its_own_crates_and_no_dependency(checkout):
    assert run(checkout("first", 1)) == ("1", ["dependency", "probe"])
    assert run(checkout("second", 1)) == ("1", ["probe"])


def test_checkouts_with_other_sources_keep_their_own_builds(checkout):
    older, newer = checkout("older", 1), checkout("newer", 2)
    assert [run(root)[0] for root in (newer, older)] == ["2", "1"]
    assert [run(root) for root in (newer, older)] == [("2", []), ("1", [])]


def test_a_file_restored_with_its_old_time_does_not_reach_a_clone(checkout):
    first = checkout("first", 1)
    source, saved = first / "src/main.rs", first / "saved"
    source.rename(saved)
    source.write_text(program(2))
    assert run(first)[0] == "2"
    saved.rename(source)
    run(first)
    assert run(checkout("clone", 1))[0] == "1"


def test_an_older_checkout_in_the_place_of_a_deleted_one_is_compiled(checkout):
    older, newer = checkout("older", 1), checkout("newer", 2)
    assert run(newer)[0] == "2"
    shutil.rmtree(newer)
    assert run(older.rename(newer))[0] == "1"


def test_the_artifacts_of_a_deleted_checkout_leave_the_cache(checkout, tmp_path):
    first, second = checkout("first", 1), checkout("second", 2)
    run(first)
    shutil.rmtree(first)
    run(second)
    assert len(list(tmp_path.glob("cache/mainstem/build/debug/deps/probe-*.d"))) == 1


def test_clippy_checks_an_older_checkout_itself(checkout):
    faulty, clean = checkout("faulty", "vec![1].len() == 0"), checkout("clean", 1)
    assert cargo(clean, "clippy", "--offline", "--", "-D", "warnings").returncode == 0
    done = cargo(faulty, "clippy", "--offline", "--", "-D", "warnings")
    assert done.returncode != 0 and "clippy::len-zero" in done.stderr


def linted_build(root):
    return cargo(root, "build", "--offline", WITH_CLIPPY="1")


@pytest.mark.parametrize(
    ("printed", "lint"), [("vec![1].len() == 0", "clippy::len-zero"), ("std::process::id()", "disallowed-methods")]
)
def test_a_build_with_clippy_fails_on_a_warning_in_a_crate_that_was_compiled_before(checkout, printed, lint):
    root = checkout("faulty", printed)
    (root / "clippy.toml").write_text('disallowed-methods = ["std::process::id"]')
    run(root)
    done = linted_build(root)
    assert done.returncode != 0 and lint in done.stderr


def test_nothing_is_compiled_again_after_a_build_with_clippy(checkout):
    root = checkout("clean", 1)
    (root / "clippy.toml").touch()
    assert linted_build(root).returncode == 0
    assert run(root) == ("1", [])
    assert "Compiling" not in linted_build(root).stderr


def test_no_path_of_another_checkout_stays_compiled_in(checkout):
    roots = [checkout(name, 'env!("CARGO_MANIFEST_DIR")') for name in ("first", "second")]
    assert [run(root)[0] for root in roots] == [str(root) for root in roots]


def test_a_file_outside_the_sources_is_taken_from_this_checkout(checkout):
    roots = [checkout(name, 'include_str!("../a name")') for name in ("first", "second")]
    assert [run(root)[0] for root in roots] == ["first", "second"]


def test_only_a_release_build_gets_the_commit_and_git_is_optional(checkout):
    root = checkout("first", 'option_env!("BROKER_COMMIT").unwrap_or("unset")')

    def commit(directory):
        git = ["git", "-C", directory, "-c", "user.name=a", "-c", "user.email=a@example.com"]
        for words in (["init"], ["commit", "--no-gpg-sign", "--allow-empty", "-m", "a"], ["tag", "-am", "a", "v1"]):
            subprocess.run([*git, *words], check=True, capture_output=True)
        return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:12]

    def released():
        done = cargo(root, "run", "--release", "--offline")
        assert done.returncode == 0, done.stderr
        return done.stdout, re.findall(r"Compiling (\S+)", done.stderr)

    commit(root.parent)
    assert (run(root)[0], released()[0]) == ("unset", "")
    expected = commit(root)
    assert (run(root), released()) == (("unset", []), (expected, ["probe"]))
    subprocess.run(["git", "-C", root, "add", "a name"], check=True)
    assert released()[0] == f"{expected}-dirty"


def test_make_build_says_whether_the_binary_loads_rocksdb(tmp_path):
    def said(*libraries):
        linking = ["cc", "-xc", "-", "-o", tmp_path / "release/mainstem", *libraries]
        subprocess.run(linking, input="int main() {}", text=True, check=True)
        command = ["make", "-s", "-C", ROOT, "-o", "tools", "build", "CARGO=true", f"CARGO_TARGET_DIR={tmp_path}"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stderr

    (tmp_path / "release").mkdir()
    subprocess.run(["cc", "-shared", "-xc", os.devnull, "-o", tmp_path / "librocksdb.so"], check=True)
    assert "build-static" not in said()
    note = said(f"-L{tmp_path}", f"-Wl,-rpath,{tmp_path},--no-as-needed", "-lrocksdb")
    assert f"loads {tmp_path}/librocksdb.so, " in note and "`make build-static`" in note


def test_the_demo_takes_the_optimised_binary_only_while_it_is_up_to_date(checkout):
    root = checkout("with a space", 1)
    manifest = root / "Cargo.toml"
    manifest.write_text(manifest.read_text().replace("probe", "mainstem"))
    assert cargo(root, "generate-lockfile", "--offline").returncode == 0

    def chosen():
        done = cargo(root, script="scripts/demo-binary")
        assert done.returncode == 0, done.stderr
        return done.stdout.split("/")[-2], subprocess.check_output([done.stdout.strip()], text=True)

    assert chosen() == ("debug", "1")
    assert "Compiling" not in cargo(root, "build", "--workspace", "--bin", "mainstem").stderr
    assert not list(root.glob("target/own-crates/incremental/*"))
    for change in (lambda: (root / "src/main.rs").write_text(program(2)), manifest.touch):
        assert cargo(root, "build", "--release").returncode == 0
        assert chosen()[0] == "release"
        change()
        assert chosen() == ("debug", "2")
    assert list(root.glob("target/own-crates/incremental/*"))
