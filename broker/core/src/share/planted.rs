//! A bug that the simulation plants to show that a ledger's owner recovers from such a bug.
//! Compiled only with debug assertions.

thread_local! {
    pub(super) static LOSES_RELEASE: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

impl super::Ledger {
    /// Makes the next release of records on this thread drop the records from their ledger.
    #[doc(hidden)]
    #[inline(never)] // `scripts/check-test-switches` looks for the symbol.
    pub fn plant_lost_release() {
        LOSES_RELEASE.set(true);
    }
}
