//! The released methods of [`Core`](super::Core), through which the broker's other crates reach the
//! parts. There is one module for each part.
//!
//! Each method is one call of the part that owns the state. The part's method of the same name has
//! the full contract.

mod cluster;
mod configs;
mod fetch;
mod gateway;
mod maintenance;
mod node;
mod partitions;
mod produce;
mod rights;
mod routing;
mod tier;
mod topics;
