//! The shell over in-memory streams, on a real broker: what a client sends as bytes, and the bytes
//! that it gets.

#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests fail the test, as the tests themselves do"
)]

mod buffered;
mod bursts;
mod client;
mod connecting;
mod ending;
mod full_disk;
mod memory;
mod messages;
mod mount;
mod quotas;
mod stalls;
mod waiting;
mod web;
mod world;

use buffered::Buffered;
use client::Client;
use world::World;
