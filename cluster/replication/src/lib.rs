//! Replication, which gives each segment several copies, and ends a segment when its leader cannot.
//!
//! [`machine`] holds the state machines of the seal protocol, rule by rule (`R1` to `R53`, with the
//! invariants `I-SEAL-1` to `I-SEAL-12`): a segment's leader, a replica, the controller's driver of
//! an unplanned seal, broker liveness, and placement. The machines do no I/O. Each takes inputs and
//! `now`, and returns effects.
//!
//! ```text
//!   leader ── Append(session, offset, batches, hw) ──> follower      pushed within credit
//!   leader <── Ack(broker, incarnation, leo) ───────── follower      cumulative
//!   leader ── AlterIsr, SealAndOpen ──> metadata <── BeginSeal, CommitSeal ── controller
//!   broker <── Fence ── controller ;  broker ── certificate, leo ──> controller
//! ```
//!
//! [`wire`] defines the byte format of the messages about segments.
//!
//! Commands are checked when they are applied (`mainstem_metadata::apply`), so any number of
//! leaders and controllers may propose at once. This crate does not contain segment files
//! (`mainstem_log`), connections (`mainstem_peers`) or the responses to clients.

mod contact;
mod controller;
mod delay_limit;
mod gateway;
mod host;
pub mod machine;
mod prober;
mod repair;
mod replication;
mod stranded;
mod stream;
mod task;
mod throttle;
mod window;
pub mod wire;

pub use controller::{Counts, NewPartitions, PlaceError};
pub use host::{Lag, RollError};
pub use repair::{TieredCopies, TieredCopy, TieredIndexes, TooFewCopies};
pub use replication::{NotLed, Policies, Replication, ReplicationDeps, ReplicationError};
pub use throttle::Throttle;
