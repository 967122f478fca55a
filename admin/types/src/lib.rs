//! The JSON types of the admin API, which the node and the command line share. Many of them also
//! pass between nodes, so a serialized name never changes. `admin/api/openapi.yaml` describes them.
//!
//! This crate does no I/O, and lies below the broker, whose layers fill in the types. An edit here
//! therefore rebuilds the broker, so the code that computes a response belongs elsewhere.

pub mod attention;
pub mod backup;
pub mod bounded;
pub mod certificates;
pub mod cluster;
pub mod common;
pub mod debug;
pub mod health;
pub mod lag_time;
pub mod links;
pub mod mqtt;
pub mod name_search;
pub mod operator;
pub mod rows;
pub mod security;
pub mod tier;
pub mod topic_text;
pub mod user_test;
pub mod warnings;
