//! Chooses the births that full tables forget.
//!
//! If only the newest births were forgotten, one edge node could fill the tables and shut out every
//! later neighbour. So each edge node has a share, and the births beyond a share are forgotten before
//! any birth within one. Within its share, an edge node never loses names to a later birth.

use std::sync::Arc;

use crate::{DECODED_BYTES_MAX, Receipt, Tables};

/// The memory for the births of one edge node and its devices. The largest birth about fills it.
const SHARE_BYTES: usize = DECODED_BYTES_MAX;

/// A sender whose birth may be forgotten.
pub(crate) struct Candidate {
    pub(crate) key: Arc<str>,
    pub(crate) born: Receipt,
    pub(crate) bytes: usize,
    /// False if the sender is dead, or if its birth is outdated.
    pub(crate) has_names: bool,
}

/// The reason to keep a birth. Later variants are forgotten first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    WithinShare,
    BeyondShare,
    Ended,
}

impl Candidate {
    fn edge_node(&self) -> Option<&str> {
        Some(self.key.rsplit_once('/')?.0)
    }
}

/// Forgets senders until the tables of all partitions have at most `bytes_max`: first the dead and
/// outdated ones, then those beyond their edge node's share, and each time the most recently born.
/// Returns the number of living senders among them.
pub fn shrink_together(partitions: &mut [&mut Tables], bytes_max: usize) -> u64 {
    let mut ranked = Vec::new();
    for (index, tables) in partitions.iter().enumerate() {
        let mut senders = Vec::from_iter(tables.candidates());
        for of_node in senders.chunk_by_mut(|one, next| one.edge_node() == next.edge_node()) {
            of_node.sort_by_key(|sender| sender.born.offset);
            let mut node_bytes = 0;
            for sender in &*of_node {
                let claim = if !sender.has_names {
                    Claim::Ended
                } else if node_bytes + sender.bytes > SHARE_BYTES {
                    Claim::BeyondShare
                } else {
                    node_bytes += sender.bytes;
                    Claim::WithinShare
                };
                let born = (sender.born.timestamp_ms, sender.born.offset);
                ranked.push((claim, born, index, sender.key.clone()));
            }
        }
    }
    ranked.sort_unstable();

    let mut total_bytes: usize = partitions.iter().map(|tables| tables.memory_bytes()).sum();
    let mut living = 0;
    while total_bytes > bytes_max
        && let Some((claim, _, index, key)) = ranked.pop()
    {
        let tables = &mut partitions[index];
        total_bytes -= tables.memory_bytes();
        tables.remove(&key);
        total_bytes += tables.memory_bytes();
        if claim != Claim::Ended {
            living += 1;
        }
    }

    living
}
