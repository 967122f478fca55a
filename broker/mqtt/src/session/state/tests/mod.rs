//! Drives the session's state machine alone, and compares it with plain models.
//!
//! - [`life`] covers connections, wills, ownership and the client's QoS 2 publishes.
//! - [`inputs`] generates the runs that cover cursors, packet ids, the window and memory. The
//!   [`world`] plays the session's services, and the [`model`] says what the client must get.

mod fixtures;
mod inputs;
mod life;
mod model;
mod queueing;
mod sending;
mod storing;
mod subscribing;
mod world;
