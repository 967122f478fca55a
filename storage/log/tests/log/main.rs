//! Tests of the log through its public interface.

#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests fail the test, as the tests themselves do"
)]

mod aging;
mod backpressure;
mod clock;
mod compaction;
mod concurrent;
mod copies;
mod descriptors;
mod directory;
mod dropped;
mod faults;
mod gate;
mod golden;
mod interval;
mod isolation;
mod journal;
mod journal_space;
mod kept;
mod lifecycle;
mod lost;
mod many_partitions;
mod memory;
mod model;
mod overlap;
mod page_cache;
mod producer_state;
mod reading;
mod recovery;
mod repair;
mod replicas;
mod rolling;
mod salvage;
mod scrub;
mod seeds;
mod selecting;
mod sim;
mod space;
mod strays;
mod support;
mod timestamps;
mod transactions;
mod verify;
