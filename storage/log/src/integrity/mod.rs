//! Finding and repairing corruption: digests, parity, the list of corrupt segments, and the background
//! work that keeps them up to date.

pub(crate) mod bad_sectors;
pub(crate) mod checked;
pub(crate) mod damage;
pub(crate) mod digest;
pub(crate) mod merge;
pub(crate) mod parity;
pub(crate) mod upkeep;
