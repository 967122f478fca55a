//! Recompression changes the codec of a batch and nothing else.

use bytes::BytesMut;
use mainstem_record::{
    Attributes, BATCH_HEADER_BYTES, BatchBuilder, BatchError, BatchOptions, Codec, Compression,
    ProducerEpoch, ProducerId, Sequence, TimestampMs, recompress, validate,
};

/// A batch of an idempotent producer, with every MQTT bit set somewhere. It spans several blocks
/// of lz4 and snappy.
fn batch(codec: Codec) -> BytesMut {
    let mut builder = BatchBuilder::new(BatchOptions {
        codec,
        attributes: Attributes(0).with_mqtt(true),
        producer_id: ProducerId(7),
        producer_epoch: ProducerEpoch(3),
        base_sequence: Sequence(41),
    });
    for index in 0..2000u32 {
        let attributes = [0x00, 0x10, 0x20, 0x50][index as usize % 4];
        let value = format!(
            r#"{{"device":"sensor-{}","temperature":{},"state":"ok"}}"#,
            index * 7 % 97,
            index * index % 311
        );
        let headers = [(&b"h"[..], Some(&b"1"[..])), (&b"h"[..], None)];
        let timestamp = TimestampMs(i64::from(index));
        builder.push_record(attributes, timestamp, None, Some(value.as_bytes()), headers);
    }
    builder.finish().expect("a batch")
}

#[test]
fn every_pair_of_codecs_keeps_header_and_records() {
    let plain = batch(Codec::None);
    for from in Codec::ALL {
        for to in Codec::ALL {
            let changed = recompress(&batch(from), to.into(), 1 << 20).expect("recompressed");
            let header = validate(&changed).expect("valid");
            assert_eq!(header.attributes.codec(), Ok(to));
            let back = recompress(&changed, Codec::None.into(), 1 << 20).expect("decompressed");
            assert!(back == plain, "{from} to {to}");
        }
    }
}

#[test]
fn stronger_level_gives_a_smaller_batch() {
    let plain = batch(Codec::None);
    for (codec, weak, strong) in [
        (Codec::Gzip, 1, 9),
        (Codec::Gzip, 1, -1),
        (Codec::Lz4, 9, 1),
        (Codec::Lz4, 1, 17),
        (Codec::Zstd, -131_072, 3),
        (Codec::Zstd, 1, 22),
    ] {
        let size = |level| {
            let target = Compression { codec, level };
            let changed = recompress(&plain, target, 1 << 20).expect("recompressed");
            let back = recompress(&changed, Codec::None.into(), 1 << 20).expect("decompressed");
            assert!(back == plain, "{target:?}");
            changed.len()
        };
        assert!(size(strong) < size(weak), "{codec}: {strong}, {weak}");
    }
}

#[test]
fn records_above_the_decompression_limit_are_rejected() {
    let bytes = batch(Codec::None).len() - BATCH_HEADER_BYTES;
    for from in Codec::ALL {
        assert!(recompress(&batch(from), Codec::Zstd.into(), bytes).is_ok());
        let bytes_max = bytes - 1;
        let rejected = recompress(&batch(from), Codec::Zstd.into(), bytes_max);
        assert_eq!(rejected, Err(BatchError::TooLarge { bytes_max }), "{from}");
    }
}
