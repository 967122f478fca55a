//! Finds and repairs corruption: digests, parity, the list of corrupt segments, and the background
//! work that maintains all three.

pub(crate) mod bad_sectors;
pub(crate) mod checked;
pub(crate) mod damage;
pub(crate) mod digest;
pub(crate) mod merge;
pub(crate) mod parity;
pub(crate) mod upkeep;
