//! Tiered storage: sealed segments in an object store.
//!
//! Like the log, this crate reads neither the metadata nor the configuration. The broker decides
//! which segments are uploaded, dropped and deleted.
//!
//! A **pack** holds neighbouring segments. A partition's [`Manifest`] has an [`Entry`] for each
//! tiered segment, and keeps the older entries in **pages**. `docs/internals/formats.md` specifies
//! the formats.

mod cache;
mod format;
mod key;
mod listing;
mod manifest;
mod marker;
mod metrics;
mod pack;
mod read;
mod recover;
mod store;
mod verify;

pub use cache::{CacheOptions, Fault};
pub use format::{Flaw, ObjectError};
pub use key::{Key, Kind};
pub use listing::{Listing, list_partitions};
pub use manifest::{
    Entry, MANIFEST_BYTES_MAX, Manifest, Origin, Overlap, PAGE_ENTRIES, PageSource, PageSummary,
    Part, TopicDescription, Written,
};
pub use marker::{Marker, MarkerError};
pub use metrics::TierMetrics;
pub use pack::{PackCheck, PackError, PackSegment, read_entries, verify_pack, write_pack};
pub use read::{Failure, Reader, Tiered, TimeSearch};
pub use recover::{Recovered, recover_partition};
pub use store::{
    DirectoryStore, Object, Page, PrefixedStore, S3Dialect, S3Keys, S3Options, S3Store, Store,
    StoreError, TimedStore, Upload,
};
pub use verify::{Progress, Report, VerifyError, verify_store};
