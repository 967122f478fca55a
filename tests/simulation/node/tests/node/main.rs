//! Whole nodes, both protocols included, alone and as clusters, on disks that forget what is not synced,
//! at random moments: what was acknowledged must be there.
//!
//! `BROKER_SEED` replays one seed, `BROKER_SEEDS` sets how many are run.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "helpers of tests fail the test, as the tests themselves do"
)]

mod actors;
mod chaos;
mod clocks;
mod cluster;
mod crashes;
mod disk;
mod failed_sync;
mod finding;
mod group;
mod handover;
mod idle;
mod kafka;
mod limits;
mod links;
mod logs;
mod mqtt;
mod node;
mod nodes;
mod overload;
mod promises;
mod qos0;
mod seeds;
mod slow_disk;
mod stop;
mod store;
mod syncs;
mod world;
