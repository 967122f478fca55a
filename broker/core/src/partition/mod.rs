//! Operations on one partition: produce, fetch, offset look-ups, and the background work of its
//! leader.

pub(crate) mod fetch;
mod follower;
mod gap;
pub mod maintenance;
pub(crate) mod offsets;
pub(crate) mod produce;
pub(crate) mod source;
