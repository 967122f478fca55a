"""`scripts/check-rust-api` passes moved code, and fails what breaks a user. Rustdoc runs on two small crates."""

import shutil

import pytest

from released import ROOT, rustdoc
from released.rust_api import from_text, problems, to_text
from released.rust_signatures import describe

LOG = """
#[derive(Clone, Debug)]
pub struct Segment { pub base: u64, _state: u8 }
impl Segment { pub fn open(path: &str, options: Options) -> std::io::Result<Self> { todo!() } }
pub struct Options;
pub struct Range { pub start: u64 }
pub struct Offset(pub u64);
pub enum Error { Full, Corrupt { offset: u64 } }
pub trait Store { fn put(&self, segment: &Segment); }
pub fn copy<S: Store + Send>(store: S) {}
"""
TIER = "pub struct Options;"
RELEASED = f"pub mod log {{ {LOG} }} pub mod tier {{ {TIER} }} pub use log::Segment;"


@pytest.fixture(scope="module")
def compile_api(tmp_path_factory):
    root = tmp_path_factory.mktemp("rust-api")
    shutil.copy(ROOT / "rust-toolchain.toml", root)
    manifest = '[package]\nname = "{}"\nedition = "2024"\n'
    (root / "Cargo.toml").write_text(manifest.format("old") + '[workspace]\n[dependencies]\nnew.path = "new"\n')
    (root / "src").mkdir()
    (root / "new" / "src").mkdir(parents=True)
    (root / "new" / "Cargo.toml").write_text(manifest.format("new"))

    def compile_api(old, new="", released=None):
        (root / "src" / "lib.rs").write_text(old)
        (root / "new" / "src" / "lib.rs").write_text(new)
        return describe(rustdoc.Workspace(rustdoc.document(root, "cargo")), released)

    return compile_api


@pytest.fixture(scope="module")
def check(compile_api):
    released = from_text(to_text(compile_api(RELEASED)))
    return lambda old, new="", changelog="": list(problems(released, compile_api(old, new, released), changelog))


@pytest.mark.parametrize(
    ("log", "new"),
    [
        ("pub use new::store as log;", f"pub mod store {{ {LOG} }}"),
        ("pub use new as log;", LOG),
        ("pub mod log { pub use new::*; }", f"mod private {{ {LOG} }} pub use private::*;"),
        (
            "pub mod log { pub use new::{copy, Error, Offset, Options, Range, Part as Segment, Store}; }",
            LOG.replace("Segment", "Part"),
        ),
    ],
    ids=["module", "crate", "glob", "renamed"],
)
def test_code_may_move_to_a_new_crate(check, log, new):
    assert check(f"{log} pub mod tier {{ {TIER} }} pub use log::Segment;", new) == []


def edited(*replacements):
    source = RELEASED
    for old, new in replacements:
        assert old in source
        source = source.replace(old, new)
    return source


def test_other_spellings_and_additions_pass(check):
    source = edited(
        ("path: &str", "name: &str"),
        ("Result<Self>", "Result<Segment>"),
        ("pub fn copy<S: Store + Send>(store: S)", "pub const fn copy<S>(store: S) where S: Send + Store"),
        ("segment: &Segment);", "segment: &Segment) {} fn flush(&self) {}"),
        ("Clone, Debug", "Clone, Debug, Default"),
    )
    assert check(source + "pub struct Store; pub use log::Error;") == []


def test_each_break_is_reported(check):
    source = edited(
        ("pub fn copy", "fn copy"),
        ("options: Options", "options: crate::tier::Options"),
        ("Clone, Debug", "Debug"),
        ("_state: u8", "_state: std::cell::Cell<u8>"),
        ("base: u64", "base: i64"),
        ("Full, ", ""),
        ("segment: &Segment);", "segment: &Segment); fn flush(&self);"),
    )
    assert check(source) == [
        "old::Segment has lost: field base: u64\n    now: field base: i64",
        "old::Segment has lost: fn open(&str, old::log::Options) -> io::Result<Self>"
        "\n    now: fn open(&str, old::tier::Options) -> io::Result<Self>",
        "old::Segment has lost: impl Clone",
        "old::Segment has lost: impl Sync",
        "old::log::Error has lost: variant Full",
        "old::log::Store requires flush of its implementations: give it a default",
        "old::log::copy is gone",
    ]


def test_a_first_private_field_is_reported(check):
    source = edited(
        ("pub start: u64", "pub start: u64, _end: u64"),
        ("Offset(pub u64)", "Offset(pub u64, u8)"),
        ("_state: u8", "_state: u8, _more: u8"),
    )
    assert check(source) == [f"old::log::{name} has lost: no private fields" for name in ("Offset", "Range")]


def test_a_lost_re_export_is_reported(check):
    assert "old::Segment is gone" in check(edited(("pub use log::Segment;", "")))


def test_new_variants_and_fields_pass_once_the_changelog_names_them(check):
    source = edited(("Full,", "Full, Fenced { epoch: u32 },"), ("offset: u64", "offset: u64, length: u64"))
    assert check(source) == [
        "old::log::Error has the new field Corrupt::length: name it in CHANGELOG.md as `Error::Corrupt::length`",
        "old::log::Error has the new variant Fenced: name it in CHANGELOG.md as `Error::Fenced`",
    ]
    assert check(source, changelog="`Error::Fenced` and `Error::Corrupt::length` are new.") == []
