//! Bugs that the simulation plants, to prove that the checks find such bugs. The bugs exist only
//! with debug assertions.

#[cfg(debug_assertions)]
thread_local! {
    static IS_PLANTED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    pub(crate) static SKIPS_RECORD: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Makes a position pass the next record that a link of this thread reads, before it is copied.
#[cfg(debug_assertions)]
#[doc(hidden)]
#[inline(never)] // `scripts/check-test-switches` looks for the symbol.
pub fn plant_skipped_record() {
    SKIPS_RECORD.set(true);
}

/// Makes the links of this thread advance positions before the remote has acknowledged the records.
#[cfg(debug_assertions)]
#[inline(never)] // `scripts/check-test-switches` looks for the symbol.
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
