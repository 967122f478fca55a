//! Rewinds an MQTT link by itself after its Mainstem remote has been restored from a backup.
//!
//! Each report of the link has its **bookmark**: the positions up to which the remote has
//! acknowledged. A backup takes the reports before it chooses the ends of the partitions, so it holds
//! every record below the bookmark that it holds. The remote's CONNACK names its last restore, and
//! returns the stored bookmark. A link that does not know that restore goes back to the bookmark.
//!
//! ```text
//! bookmark  the link's id, then for each partition a comma, its hash, a colon and the position
//! ```
//!
//! All numbers are hexadecimal. A partition without a position in the bookmark goes back as far as
//! it may, which repeats records and loses none.
//!
//! Resent records replace no value. So a refill brings the present retained messages, and the link repeats
//! the deletions of topics that have none.

use std::{collections::BTreeMap, fmt::Write as _};

use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_metadata::{FeatureLevel, links::Link};
use mainstem_mqtt::link::Restored;
use mainstem_record::{Offset, PartitionId, murmur2};

use crate::{
    LinkSpec,
    checkpoint::{Checkpoint, read_offsets, write_offsets},
    failure::{Failure, plain},
    outbox::Body,
    refill::address_hash,
    running::Running,
};

/// The size from which a bookmark takes no further partition. It leaves room for the rest of a report.
const BOOKMARK_BYTES_MAX: usize = 2048;

/// What a link knows of its remote's restores. It is a part of the checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RemoteRestores {
    /// A hash of `--out` and the prefixes.
    selection: u32,
    /// The positions when `selection` last changed. The earlier records were selected differently,
    /// so no restore sends them again.
    floors: BTreeMap<PartitionId, Offset>,
    /// The last restore that each host has named, by the hash of its address.
    seen: BTreeMap<u32, u64>,
    /// Whether a restore is a cause of the records that the link sends again.
    pub(crate) is_resending: bool,
}

/// A restore, as one host has named it.
#[derive(Clone, Copy)]
pub(crate) struct RestoreAt {
    address: u32,
    id: u64,
}

/// The positions of a bookmark, by the hash of their partitions.
type Positions = BTreeMap<u32, Offset>;

fn hash_of_selection(spec: &LinkSpec) -> u32 {
    let mut filters = spec.out.clone();
    filters.sort_unstable();
    let (local, remote) = (&spec.local_prefix, &spec.remote_prefix);
    murmur2(format!("{local}\0{remote}\0{}", filters.join("\0")).as_bytes()).cast_unsigned()
}

fn hash_of_partition(id: PartitionId) -> u32 {
    murmur2(format!("{} {}", id.topic.0, id.index.0).as_bytes()).cast_unsigned()
}

/// Returns the bookmark for a report, or `None` if the link sends nothing.
pub(crate) fn bookmark(link: &Running) -> Option<String> {
    if link.link.spec.out.is_empty() {
        return None;
    }
    Some(encode_bookmark(
        link.link.id,
        &link.set_aside.acknowledged(),
    ))
}

fn encode_bookmark(link_id: u64, offsets: &BTreeMap<PartitionId, Offset>) -> String {
    let mut positions = Positions::new();
    for (id, offset) in offsets {
        // Of two partitions with one hash, the lower position is safe for both.
        let position = positions.entry(hash_of_partition(*id)).or_insert(*offset);
        *position = (*offset).min(*position);
    }

    let mut text = format!("{link_id:x}");
    for (hash, offset) in positions {
        if text.len() >= BOOKMARK_BYTES_MAX {
            break;
        }
        let _ = write!(text, ",{hash:x}:{:x}", offset.0);
    }
    text
}

/// Returns `None` if the bookmark is malformed, or another link's.
fn decode_bookmark(link_id: u64, text: &str) -> Option<Positions> {
    let mut parts = text.split(',');
    if u64::from_str_radix(parts.next()?, 16).ok()? != link_id {
        return None;
    }

    parts
        .map(|part| {
            let (hash, offset) = part.split_once(':')?;
            let offset = Offset(i64::from_str_radix(offset, 16).ok()?);
            Some((u32::from_str_radix(hash, 16).ok()?, offset))
        })
        .collect()
}

/// Handles the restore that the remote at `address` has named at a login. Fails if the link has been
/// rewound, and so has to start again.
pub(crate) async fn meet(
    link: &Running,
    address: &str,
    restored: &Restored,
) -> Result<(), Failure> {
    let image = link.broker.image();
    let restore = RestoreAt {
        address: address_hash(address),
        id: restored.id,
    };
    let bookmark = restored.bookmark.as_deref();
    let positions = bookmark.and_then(|text| decode_bookmark(link.link.id, text));

    let restores = link.restores.lock().clone();
    if image.feature_level >= FeatureLevel::V9 && restores.is_new(restore, positions.is_some()) {
        let positions = positions.unwrap_or_default();
        let mut targets = BTreeMap::new();
        for (id, _, first) in link.selection.partitions(&image) {
            let marked = positions.get(&hash_of_partition(id));
            let lowest = first.max(link.feeds.start(id)).max(restores.floor(id));
            // Deleted records that the remote has acknowledged are no loss of the link.
            let Ok(ends) = link.selection.node.leader_ends(id).await else {
                let text = plain!("the remote was restored, and the link cannot read a partition");
                return Err(Failure::retry(text));
            };
            let lowest = lowest.max(ends.log_start);
            targets.insert(id, marked.map_or(lowest, |marked| lowest.max(*marked)));
        }

        if !link.rewind(&targets, Some(restore)).await?.is_empty() {
            tracing::warn!(link = %link.name, "the remote was restored from a backup; sending records again");
            return Err(Failure::retry(plain!("the remote was restored")));
        }
    }

    link.restores.lock().note(restore);
    Ok(())
}

/// Takes resent `records` whose deletions are not marked yet, and marks those of topics that have a
/// retained message again.
pub(crate) async fn mark_outdated_deletions(
    link: &Running,
    records: Vec<&mut Body>,
) -> Result<(), Failure> {
    let unknown = || Failure::retry("the retained messages are not known yet");
    let view = link.selection.view.as_ref().ok_or_else(unknown)?;
    let mut knows_retained = false;
    for body in records {
        let Body::Message(message) = &*body else {
            continue;
        };
        if !message.retain {
            continue;
        }

        if !knows_retained {
            let partitions = link.feeds.ends().into_keys().collect();
            if !view.knows_retained(partitions).await {
                return Err(unknown());
            }
            knows_retained = true;
        }
        let Ok(latest) = view.latest_retained(&message.topic).await else {
            return Err(unknown());
        };
        if latest.is_some_and(|(value, _)| !value.message.payload.is_empty()) {
            body.mark_resent();
        }
    }
    Ok(())
}

// === impl RemoteRestores ===

impl RemoteRestores {
    /// Continues from `checkpoint` with the present options and `hosts` of the link.
    pub(crate) fn resume(checkpoint: &Checkpoint, link: &Link, hosts: &[String]) -> Self {
        let selection = hash_of_selection(&link.spec);
        let mut restores = checkpoint.restores.clone().unwrap_or_default();

        // A checkpoint from below level 9 does not tell which options an `alter` has changed.
        let has_changed = match &checkpoint.restores {
            Some(stored) => stored.selection != selection,
            None => link.revision > 0,
        };
        if has_changed {
            let partitions = checkpoint.sent.offsets.keys();
            restores.floors = partitions
                .map(|id| (*id, checkpoint.first_unsent(*id)))
                .collect();
        }

        restores.selection = selection;
        restores
            .seen
            .retain(|address, _| hosts.iter().any(|host| address_hash(host) == *address));
        restores
    }

    fn floor(&self, id: PartitionId) -> Offset {
        self.floors.get(&id).copied().unwrap_or(Offset::ZERO)
    }

    /// Whether the remote has lost what the link has sent. A host that the link has never met, and
    /// that has no bookmark of it, was restored before the link had sent it anything.
    fn is_new(&self, restore: RestoreAt, has_bookmark: bool) -> bool {
        let is_known = restore.id == 0 || self.seen.values().any(|id| *id == restore.id);
        !is_known && (has_bookmark || self.seen.contains_key(&restore.address))
    }

    pub(crate) fn note(&mut self, restore: RestoreAt) {
        self.seen.insert(restore.address, restore.id);
    }

    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.u32(self.selection);
        write_offsets(writer, &self.floors);
        writer.varint(self.seen.len() as u64);
        for (address, id) in &self.seen {
            writer.u32(*address).u64(*id);
        }
        writer.u8(self.is_resending.into());
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let selection = reader.u32()?;
        let floors = read_offsets(reader)?;
        let seen = reader.list(|reader| Some((reader.u32()?, reader.u64()?)))?;
        Some(Self {
            selection,
            floors,
            seen: seen.into_iter().collect(),
            is_resending: reader.bool()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{PartitionIndex, TopicId};

    use super::*;

    fn partition(index: i32) -> PartitionId {
        PartitionId {
            topic: TopicId(Default::default()),
            index: PartitionIndex(index),
        }
    }

    #[test]
    fn a_bookmark_is_bounded_and_only_its_own_link_reads_it() {
        let offsets: BTreeMap<_, _> = (0..1000)
            .map(|index| (partition(index), Offset(i64::from(index) << 32)))
            .collect();
        let text = encode_bookmark(7, &offsets);
        assert!(text.len() < BOOKMARK_BYTES_MAX + 32);
        assert_eq!(decode_bookmark(8, &text), None);

        let positions = decode_bookmark(7, &text).unwrap();
        let is_listed = |id| positions.get(&hash_of_partition(id)) == Some(&offsets[&id]);
        let listed = offsets.keys().filter(|id| is_listed(**id)).count();
        assert!(listed > 90 && listed == positions.len());
    }

    #[test]
    fn a_restore_is_new_once_and_only_at_a_remote_that_knew_the_link() {
        let at = |address, id| RestoreAt { address, id };
        let mut restores = RemoteRestores::default();
        assert!(!restores.is_new(at(1, 5), false));
        assert!(restores.is_new(at(1, 5), true));

        restores.note(at(1, 0));
        assert!(restores.is_new(at(1, 5), false));
        restores.note(at(1, 5));
        assert!(!restores.is_new(at(1, 5), true));
        assert!(!restores.is_new(at(2, 5), true));
        assert!(!restores.is_new(at(1, 0), true));
        assert!(restores.is_new(at(1, 6), false));
    }
}
