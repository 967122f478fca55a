//! Follows the log for one subscriber: a session, a replay, a shared subscription or a link. No I/O.
//!
//! A fleet has many subscribers, and most have nothing to read in most partitions. So the tail of
//! each partition is read once for the whole node, and a [`TailPosition`] records the progress. A
//! [`LogFollower`] is at that position by default, and keeps a cursor only for the partitions in
//! which its position differs.
//!
//! ```text
//!                        its owner is full, or it waits at a change of the routes
//!   at the tail ─────────────────────────────────────────────────────────────────> behind
//!   (no cursor; [`LogFollower::push`])  <──────────────────────────  ([`LogFollower::read`])
//!                                         it has read up to the tail
//! ```
//!
//! The follower's owner sees one stream: records are offered in order, and the owner takes each
//! record or reports that it is full. The follower decides whether records come from the tail or
//! from a read, which partition is read next, and where a partition has to wait for another one.
//!
//! - I-MQTT-1: every record below [`LogFollower::position`] has been offered and taken, or was not for
//!   the subscriber. A follower returns to the tail only at or above [`TailPosition::begun`], which is
//!   announced before the records are matched.
//! - I-MQTT-9: nothing is offered past a change of the routes while a partition that has lost MQTT topics
//!   by that change has records before it that were not offered.

#![forbid(unsafe_code)]

mod follower;
mod tail;

pub use self::{
    follower::{
        Advance, Begin, Fate, LogFollower, NextRead, ReadRequest, Record, SharedTails, StartAt,
    },
    tail::{TailPosition, TopicTails},
};
