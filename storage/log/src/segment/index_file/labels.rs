//! The first dictionary format, which segments have from below feature level 4 until it is replaced.
//! Only `verify` and `dump` read it. It lists each label of a segment with the batches that have
//! the label.
//!
//! ```text
//! batches u32  labels u32  unlabelled postings
//! { shared varint  length varint  the rest of the label  postings }*  crc32c u32
//! postings: count varint, then the byte positions of batches as varints, each less the one before
//! ```
//! Labels ascend, and each begins with the first `shared` bytes of the previous label. A batch with
//! a record whose label was uncertain is listed as unlabelled. Varints are unsigned, seven bits at
//! a time, lowest first. The checksum covers all preceding bytes, so a dictionary can be read
//! without the rest of the index file.

use bytes::Bytes;
use mainstem_record::fields::Fields;

use crate::select::dictionary;

/// The longest label.
const LABEL_BYTES_MAX: usize = 64 << 10;

/// An encoded dictionary with a verified checksum.
#[derive(Debug)]
pub(crate) struct Dictionary {
    payload: Bytes,
}

// === impl Dictionary ===

impl Dictionary {
    /// Wraps the payload of the section. Returns `None` if the checksum is wrong.
    pub(crate) fn open(payload: Bytes) -> Option<Self> {
        let (body, crc) = payload.split_last_chunk::<4>()?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
            return None;
        }
        Some(Self { payload })
    }

    /// Visits the unlabelled batches, and then each label with the positions of the label's
    /// batches. Returns `None` if the dictionary is malformed.
    pub(crate) fn list(&self, mut visit: impl FnMut(Option<&[u8]>, &[u32])) -> Option<()> {
        let mut fields = self.body()?;
        let _batch_count = fields.u32()?;
        let count = fields.u32()?;
        let mut positions = Vec::new();
        read_postings(&mut fields, &mut positions)?;
        visit(None, &positions);
        let mut label = Vec::new();
        for number in 0..count {
            positions.clear();
            read_label(&mut fields, number == 0, &mut label)?;
            read_postings(&mut fields, &mut positions)?;
            visit(Some(&label), &positions);
        }
        fields.0.is_empty().then_some(())
    }

    fn body(&self) -> Option<Fields<'_>> {
        let (body, _) = self.payload.split_last_chunk::<4>()?;
        // A pack may hold a seekable dictionary in the same place.
        (!body.starts_with(&dictionary::MAGIC)).then_some(Fields(body))
    }
}

/// Replaces the previous label in `label` with the next label, which must sort higher.
fn read_label(fields: &mut Fields<'_>, is_first: bool, label: &mut Vec<u8>) -> Option<()> {
    let shared = read_varint(fields)? as usize;
    let length = read_varint(fields)? as usize;
    let rest = fields.slice(length)?;
    let former = label.get(shared..)?;
    let rises = is_first || rest > former;
    if !rises || shared + length > LABEL_BYTES_MAX {
        return None;
    }
    label.truncate(shared);
    label.extend_from_slice(rest);
    Some(())
}

/// Decodes ascending postings and appends the positions to `out`.
fn read_postings(fields: &mut Fields<'_>, out: &mut Vec<u32>) -> Option<()> {
    let count = read_varint(fields)?;
    let mut position = 0u32;
    for number in 0..count {
        let delta = read_varint(fields)?;
        if number > 0 && delta == 0 {
            return None;
        }
        position = position.checked_add(delta)?;
        out.push(position);
    }
    Some(())
}

pub(crate) fn write_varint(out: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn read_varint(fields: &mut Fields<'_>) -> Option<u32> {
    mainstem_record::varint::read_uvarint(&mut fields.0).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A dictionary of five batches as release 0.3.0 writes it, without the checksum.
    const BODY: &[u8] = b"\x05\0\0\0\x05\0\0\0\0\
        \0\x0aidempotent\x01\xaf\x01\
        \0\x06packed\x01\x49\
        \x01\x04lain\x01\0\
        \0\x05qos 1\x01\x8e\x02\
        \x04\x012\x01\xd7\x02";

    fn open(body: &[u8]) -> Dictionary {
        let payload = [body, &crc32c::crc32c(body).to_le_bytes()].concat();
        Dictionary::open(payload.into()).expect("its checksum is right")
    }

    #[test]
    fn each_label_is_listed_with_its_batches() {
        let mut listed = Vec::new();
        let is_well_formed = open(BODY).list(|label, positions| {
            let label = String::from_utf8_lossy(label.unwrap_or(b"unlabelled"));
            listed.push(format!("{label} {positions:?}"));
        });

        assert_eq!(is_well_formed, Some(()));
        let expected = [
            "unlabelled []",
            "idempotent [175]",
            "packed [73]",
            "plain [0]",
            "qos 1 [270]",
            "qos 2 [343]",
        ];
        assert_eq!(listed, expected);
    }

    proptest! {
        #[test]
        fn any_bytes_are_survived(at in 0..BODY.len(), with in any::<u8>()) {
            let mut body = BODY.to_vec();
            body[at] = with;
            let _ = open(&body).list(|_, _| {});
        }
    }
}
