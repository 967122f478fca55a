//! The protocol over a real broker on an in-memory file system: requests go in as bytes, responses
//! come out as bytes, and nothing in between is replaced.

mod groups;
mod harness;
mod min_bytes;
mod records;
mod remote_read;
mod repeated_fetch;
mod robustness;
mod versions;
