//! Tiered storage: sealed segments in an object store.
//!
//! Like the log, this crate reads neither metadata nor the configuration. The broker decides what is
//! uploaded, dropped and deleted.

mod key;
mod marker;
mod metrics;
mod store;

pub use key::{Key, Kind};
pub use marker::{Marker, MarkerError};
pub use metrics::TierMetrics;
pub use store::{
    DirectoryStore, Object, Page, S3Keys, S3Options, S3Store, Store, StoreError, TimedStore, Upload,
};
