//! The bug that the simulation plants, to show that it would be found. It exists only with debug assertions.

#[cfg(debug_assertions)]
thread_local! {
    static IS_PLANTED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Makes the links of this thread advance their positions before the remote has acknowledged.
#[cfg(debug_assertions)]
pub fn advance_before_acknowledgement(is_planted: bool) {
    IS_PLANTED.set(is_planted);
}

#[cfg(debug_assertions)]
pub(crate) fn advances_early() -> bool {
    IS_PLANTED.get()
}

#[cfg(not(debug_assertions))]
pub(crate) const fn advances_early() -> bool {
    false
}
