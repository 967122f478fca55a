//! An operator's queries: errors, pages, and the fan-out to other nodes.

pub mod bounded;
pub mod common;
pub mod fanout;
pub mod name_search;
pub mod page;
