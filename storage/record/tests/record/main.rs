//! Record batches: golden bytes, hostile bytes and round trips.

mod common;
mod golden;
mod hostile;
mod recompress;
mod repack;
mod roundtrip;
