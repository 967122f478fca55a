//! Operations on one partition: produce, fetch, offset look-ups, and the leader's background work.

pub(crate) mod fetch;
mod follower;
mod gap;
pub mod maintenance;
pub(crate) mod offsets;
pub(crate) mod produce;
pub(crate) mod source;
