//! The cluster's time: the wall time by which a node stamps, expires and deletes data.
//!
//! A host's wall clock can be wrong, and can be set at any moment. If a node followed it, one wrong clock
//! would delete the data of all replicas. So a node's time runs on with its monotonic clock whenever the
//! host's wall clock jumps, and follows only once a majority of the nodes' clocks agree. That *step* is
//! committed to the metadata before any node takes it, and [`mainstem_env::Timeline`] leaves it out of all ages.
//!
//! A node that starts takes the time of the running nodes. If none runs, the node takes the time of
//! the hosts, so the time for which a cluster was switched off does count. A long time without
//! power deletes data only after a wait, in which a time service can correct a clock that is ahead.
//! Even then it ages records, sessions and offsets by at most a day, because the rest is committed
//! to the metadata as a *downtime*, which [`mainstem_env::Clock::deletion_timeline`] leaves out.
//!
//! ```text
//!   clock.rs      the clock that the node's parts read
//!   agreement.rs  which time the readings of the clocks amount to; pure
//!   exchange.rs   asks other nodes for their clocks, and answers them
//!   gaps.rs       catches up with the other nodes after a pause of the machine
//!   keeper.rs     compares the clocks, and records and takes steps
//! ```
//!
//! `docs/internals/clocks.md` lists every use of the wall clock.

mod agreement;
mod clock;
mod exchange;
mod gaps;
mod keeper;

pub use clock::ClusterClock;
pub use keeper::Timekeeper;
