//! The simulated world's own tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "helpers of tests fail the test, as the tests themselves do"
)]

mod disk;
mod net;
