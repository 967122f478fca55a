//! Merging MQTT batches, and cutting them apart again.

use mainstem_record::{
    AGE_HEADER, Attributes, BatchBuilder, BatchError, BatchHeader, BatchOptions, Codec,
    EncodedRecord, LeaderEpoch, Offset, ProducerId, RepackOptions, Repacker, TimestampMs,
    TimestampType, check_stored, clip, records, stamp, stamp_log_append_time,
};

const LIMIT: usize = 1 << 20;
const BATCH_BYTES_MAX: usize = 4096;

fn mqtt(codec: Codec) -> BatchOptions {
    BatchOptions {
        codec,
        attributes: Attributes(0).with_mqtt(true),
        ..BatchOptions::default()
    }
}

/// Two records from `base` on, whose timestamps do not rise.
fn batch(options: BatchOptions, base: i64, value_bytes: usize) -> Vec<u8> {
    let mut builder = BatchBuilder::new(options);
    for offset in base..base + 2 {
        let (key, value) = (offset.to_string(), vec![b'v'; value_bytes]);
        let headers = [(&b"mqtt.qos2"[..], Some(key.as_bytes())), (b"null", None)];
        let at = TimestampMs(1_000_000 + (offset * 7919) % 1000);
        let bits = u8::try_from(offset % 7).expect("small") << 4;
        builder.push_record(bits, at, Some(key.as_bytes()), Some(&value), headers);
    }
    let mut batch = builder.finish().expect("a batch");
    stamp(&mut batch, Offset(base), LeaderEpoch(3));
    batch.to_vec()
}

/// All that a reader learns of each record.
fn view(batches: &[Vec<u8>]) -> Vec<String> {
    let mut all = Vec::new();
    for batch in batches {
        let header = check_stored(batch).expect("valid");
        let attributes = header.attributes.with_codec(Codec::None);
        let shared = (attributes, header.leader_epoch, header.producer_id);
        for record in records(batch, LIMIT).expect("records").iter() {
            let record = record.expect("a record");
            assert!(record.timestamp <= header.max_timestamp);
            all.push(format!("{shared:?} {record:?}"));
        }
    }
    all
}

fn repacked(batches: &[Vec<u8>], codec: Codec) -> Vec<Vec<u8>> {
    let mut repacker = Repacker::new(RepackOptions {
        compression: codec.into(),
        batch_bytes_max: BATCH_BYTES_MAX,
        decompressed_bytes_max: LIMIT,
    });
    let mut out = Vec::new();
    let mut emit = |batch: &[u8]| {
        out.push(batch.to_vec());
        Ok::<(), BatchError>(())
    };
    for batch in batches {
        let header = BatchHeader::parse(batch).expect("a header");
        repacker.push(&header, batch, &mut emit).expect("pushed");
    }
    repacker.flush(&mut emit).expect("flushed");
    assert_eq!(view(&out), view(batches));
    out
}

#[test]
fn small_batches_of_any_codec_are_merged_up_to_the_limit() {
    let codecs = Codec::ALL.into_iter().cycle();
    let small = codecs.zip(0..500).map(|(it, n)| batch(mqtt(it), 2 * n, 20));
    let small: Vec<_> = small.collect();
    for codec in [Codec::Gzip, Codec::Lz4, Codec::Zstd] {
        let merged = repacked(&small, codec);
        assert!(merged.len() < 20, "{}", merged.len());
        for batch in &merged {
            let opened = records(batch, BATCH_BYTES_MAX).expect("within the limit");
            assert_eq!(opened.header().attributes.codec(), Ok(codec));
        }
    }
}

#[test]
fn batches_of_producers_and_oversized_ones_keep_their_bytes() {
    let idempotent = BatchOptions {
        producer_id: ProducerId(7),
        ..mqtt(Codec::None)
    };
    for other in [
        batch(BatchOptions::default(), 4, 100),
        batch(idempotent, 4, 100),
        batch(mqtt(Codec::None), 4, LIMIT),
    ] {
        let mut batches = [0, 2, 6, 8]
            .map(|base| batch(mqtt(Codec::None), base, 100))
            .to_vec();
        batches.insert(2, other.clone());
        let merged = repacked(&batches, Codec::Gzip);
        assert!(merged.len() == 3 && merged[1] == other);
    }
}

#[test]
fn a_batch_has_one_epoch_one_append_time_and_no_gap() {
    let mut batches = [0, 2, 4, 6, 8, 20].map(|base| batch(mqtt(Codec::None), base, 100));
    stamp(&mut batches[0], Offset(0), LeaderEpoch(2));
    for (batch, now) in batches[2..].iter_mut().zip([5, 5, 6, 6]) {
        stamp_log_append_time(batch, TimestampMs(now));
    }
    let merged = repacked(&batches, Codec::Gzip);
    let headers = merged.iter().flat_map(|it| BatchHeader::parse(it));
    let (bases, types): (Vec<_>, Vec<_>) = headers
        .map(|it| (it.base_offset.0, it.attributes.timestamp_type()))
        .unzip();
    assert_eq!(bases, [0, 2, 4, 8, 20]);
    assert_eq!(types[2], TimestampType::LogAppendTime);
}

#[test]
fn clip_keeps_exactly_the_offsets_asked_for() {
    let small = [0, 2, 4, 6].map(|base| batch(mqtt(Codec::None), base, 100));
    let merged = repacked(&small, Codec::Gzip).remove(0);
    for (from, end) in [(0, 2), (2, 6), (6, 100)] {
        let part = clip(&merged, Offset(from)..Offset(end), LIMIT).expect("clipped");
        let (header, end) = (check_stored(&part).expect("valid"), end.min(8));
        assert_eq!((header.base_offset.0, header.next_offset().0), (from, end));
        let wanted = &view(&small)[from as usize..end as usize];
        assert_eq!(view(&[part.to_vec()]), wanted);
    }
}

#[test]
fn a_backdated_record_keeps_its_arrival_only_in_an_mqtt_batch_with_create_time() {
    let record = EncodedRecord::new(None, None, [(AGE_HEADER.as_bytes(), Some(&b"900"[..]))]);
    let backdated = |options| {
        let mut builder = BatchBuilder::new(options);
        builder.push_backdated(0, TimestampMs(1000), record.bytes());
        builder.finish().expect("a batch").to_vec()
    };
    let times = |batch: &[u8]| {
        let opened = records(batch, LIMIT).expect("records");
        let first = opened.iter().next().expect("one").expect("a record");
        let max = opened.header().max_timestamp;
        (first.timestamp.0, first.arrival.0, max.0)
    };

    let mut batch = backdated(mqtt(Codec::None));
    assert_eq!(times(&batch), (100, 1000, 1000));
    let merged = repacked(std::slice::from_ref(&batch), Codec::Gzip);
    assert_eq!(times(&merged[0]), (100, 1000, 1000));

    stamp_log_append_time(&mut batch, TimestampMs(2000));
    assert_eq!(times(&batch), (2000, 2000, 2000));
    assert_eq!(times(&backdated(BatchOptions::default())).1, 100);
}
