//! Encodes and decodes a manifest. `docs/internals/formats.md` has the layout.

use bytes::{BufMut, Bytes};
use mainstem_record::LeaderEpoch;

use super::{
    Entry, Manifest, Origin, PageSummary, TopicDescription, entry::are_in_order, page::put_entries,
};
use crate::{
    format::{self, Fields, Flaw, frame, put_count, put_key, put_text, unframe},
    key::{Key, Kind},
};

/// The maximum size of a manifest. The page summaries of such a manifest cover more than 100
/// million segments.
pub const MANIFEST_BYTES_MAX: u64 = 64 << 20;

impl Manifest {
    /// Parses the object `key`. If the metadata has a `digest`, the bytes are first checked against
    /// that digest.
    pub fn decode(key: Key, bytes: &[u8], digest: Option<u128>) -> Result<Self, Flaw> {
        if bytes.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(Flaw::Malformed);
        }
        if digest.is_some_and(|digest| digest != format::digest(bytes)) {
            return Err(Flaw::Digest);
        }
        unframe(Kind::Manifest, bytes, |fields| {
            // A copy under another name must not pass for a later commit.
            fields.key(Kind::Manifest).filter(|own| *own == key)?;
            let manifest = Self {
                partition: key.partition,
                origin: read_origin(fields)?,
                topic: read_topic(fields)?,
                restored_base: fields.offset()?,
                log_start: fields.offset()?,
                end: fields.offset()?,
                epoch: LeaderEpoch(fields.i32().filter(|epoch| *epoch >= 0)?),
                pages: fields.list(PageSummary::read)?,
                entries: fields.list(Entry::decode)?,
            };
            manifest.is_in_order(key).then_some(manifest)
        })
    }

    /// Encodes the manifest as the object `key`.
    pub fn encode(&self, key: Key) -> Bytes {
        frame(Kind::Manifest, |out| {
            put_key(out, key);
            put_origin(out, &self.origin);
            put_topic(out, &self.topic);
            out.put_i64_le(self.restored_base.0);
            out.put_i64_le(self.log_start.0);
            out.put_i64_le(self.end.0);
            out.put_i32_le(self.epoch.0);
            put_count(out, self.pages.len());
            for page in &self.pages {
                page.encode(out);
            }
            put_entries(out, &self.entries);
        })
    }

    fn is_in_order(&self, key: Key) -> bool {
        let is_ours =
            |page: &PageSummary| page.key.partition == key.partition && page.key.seq <= key.seq;
        let paged = self.pages.iter().flat_map(|page| [page.base, page.end]);
        let listed = self
            .entries
            .iter()
            .flat_map(|entry| [entry.base, entry.end]);
        paged.chain(listed).chain([self.end]).is_sorted()
            && self.pages.iter().all(is_ours)
            && are_in_order(&self.entries, key)
    }
}

fn put_origin(out: &mut Vec<u8>, origin: &Origin) {
    put_text(out, &origin.cluster_id);
    out.put_u64_le(origin.metadata_version);
    out.put_i64_le(origin.wall_ms);
    out.put_i64_le(origin.next_producer_id);
}

fn read_origin(fields: &mut Fields<'_>) -> Option<Origin> {
    Some(Origin {
        cluster_id: fields.text()?,
        metadata_version: fields.up_to(u64::MAX)?,
        wall_ms: fields.i64()?,
        next_producer_id: fields.number()?,
    })
}

fn put_topic(out: &mut Vec<u8>, topic: &TopicDescription) {
    put_text(out, &topic.name);
    out.put_i32_le(topic.partitions);
    out.put_i16_le(topic.replication_factor);
    put_count(out, topic.configs.len());
    for (name, value) in &topic.configs {
        put_text(out, name);
        put_text(out, value);
    }
    put_text(out, &topic.details);
}

fn read_topic(fields: &mut Fields<'_>) -> Option<TopicDescription> {
    Some(TopicDescription {
        name: fields.text()?,
        partitions: fields.i32()?,
        replication_factor: fields.i16()?,
        configs: fields.list(|fields| Some((fields.text()?, fields.text()?)))?,
        details: fields.text()?,
    })
}
