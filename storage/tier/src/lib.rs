//! Tiered storage: sealed segments in an object store.
//!
//! Like the log, this crate reads neither metadata nor the configuration. The broker decides what is
//! uploaded, dropped and deleted.

mod store;

pub use store::{Object, Page, Store, StoreError, Upload};
