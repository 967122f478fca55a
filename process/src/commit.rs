//! The commit from which the binary was built.
//!
//! Only the binary's crate is compiled with the commit, so that a new commit recompiles no library.

use std::sync::OnceLock;

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Records the commit. Only the first call has an effect.
pub fn set(commit: &'static str) {
    let _ = COMMIT.set(commit);
}

/// Returns the commit, or `None` if the build did not know one.
pub fn get() -> Option<&'static str> {
    COMMIT.get().copied().filter(|commit| !commit.is_empty())
}
