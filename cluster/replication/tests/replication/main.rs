//! Replication under test: whole nodes in the simulated world, and the seal protocol by itself.

mod cluster;
mod seal;
