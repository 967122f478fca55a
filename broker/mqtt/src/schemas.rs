//! The compiled schemas of topics, which publishes share with the framing of producers' records.

pub use mainstem_broker_core::schemas::{CompiledSchema, Versions, source_of};
