//! An operator's queries: their errors and pages, and how they reach other nodes.

pub mod bounded;
pub mod common;
pub mod fanout;
pub mod page;
