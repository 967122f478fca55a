//! Repair of a tiered partition.

use std::collections::BTreeMap;

use mainstem_log::ReadError;
use mainstem_metadata::{Command, CommitTier, ManifestRef, TierChange};
use mainstem_record::TimestampMs;

use super::*;

fn commit(meta: &Meta, change: TierChange) {
    let commit = CommitTier {
        partition: partition(),
        leader: first(1),
        seq: meta.record().tier_seq() + 1,
        manifest: ManifestRef {
            key: "manifest".to_owned(),
            digest: [0; 16],
        },
        bytes: 0,
        max_timestamp: TimestampMs::NONE,
        change,
    };
    assert!(meta.apply(&Command::CommitTier { commit }));
}

#[test]
fn tiered_segments_are_copied_only_once_the_tier_end_goes_back() {
    run(1, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        assert!(meta.apply(&Command::AlterTopicConfigs {
            topic: partition().topic,
            set: BTreeMap::from([("remote.storage.enable".to_owned(), "true".to_owned())]),
            delete: vec![],
        }));
        for _ in 0..3 {
            nodes[0].produce(100).await;
            nodes[0].seal().await;
        }
        let sealed = meta.sealed();
        commit(&meta, TierChange::Append(vec![sealed[0].id, sealed[1].id]));
        for node in &nodes[1..] {
            node.follow().await;
        }
        let copies = |place: usize| meta.complete(sealed[place].id).len();
        until(&nodes[0], || copies(2) == 3).await;
        nodes[0].process.env.sleep(Duration::from_secs(20)).await;
        assert_eq!([copies(0), copies(1), copies(2)], [1, 1, 3]);
        assert_eq!(copies_of(&nodes[1]), 1);

        commit(&meta, TierChange::Rewind(sealed[1].base));
        until(&nodes[0], || copies(1) == 3).await;
        assert_eq!(copies(0), 1);

        // What has left the chain is neither out of range nor a gap.
        assert!(meta.apply(&Command::DropLocal {
            partition: partition(),
            segments: vec![sealed[0].id],
        }));
        let read = nodes[1]
            .repair
            .read_remote(partition(), Offset(0), 100)
            .await;
        assert!(matches!(read, Err(ReadError::NotHeld { end, .. }) if end == sealed[0].end));
    });
}
