//! Tiered storage: commits, drops, holes, and what becomes of a topic that is deleted or no longer tiered.

use super::{
    cluster::{Cluster, ID, Restart},
    *,
};
use crate::{
    CommitTier, FeatureLevel, ManifestRef, NO_END, RemoveCopy, TIER_HOLES_MAX, TierChange,
    invariants::check_tier,
    rules::{Rule, without},
    snapshot,
};

pub(super) const ENABLE: (&str, &str) = ("remote.storage.enable", " True");
pub(super) const DISABLE: [(&str, &str); 2] = [
    ("remote.storage.enable", "false"),
    ("remote.log.delete.on.disable", "true"),
];
const DONE: Result<Applied, ApplyError> = Ok(Applied::TierChanged);

impl Cluster {
    pub(super) fn enable_tiering(&mut self) {
        let level = FeatureLevel::V2;
        let raised = self
            .log
            .apply(&Command::SetFeatureLevel { level, at_ms: None });
        assert_eq!(raised, Ok(Applied::FeatureLevelSet));
        self.configure(&[ENABLE]).expect("enabled");
    }

    /// A tiered partition with sealed segments of 10 records each.
    fn tiered(segments: usize) -> Self {
        let mut cluster = Self::new(1, SegmentFlush::Os);
        cluster.enable_tiering();
        (0..segments).for_each(|_| cluster.roll(10));
        cluster
    }

    pub(super) fn record(&self) -> &PartitionRecord {
        self.log.image.partition(ID).expect("partition")
    }

    pub(super) fn configure(&mut self, set: &[(&str, &str)]) -> Result<Applied, ApplyError> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        self.log.apply(&Command::AlterTopicConfigs {
            topic: ID.topic,
            set: set.iter().map(owned).collect(),
            delete: vec![],
        })
    }

    fn roll(&mut self, records: i64) {
        let seal = self.planned(self.open().base.0 + records);
        self.apply_planned(seal).expect("sealed");
    }

    /// An unclean recovery that keeps `records` of the open segment.
    fn lose(&mut self, records: i64) {
        for broker in 1..=4 {
            let restarted = self.restart(broker, Restart::SameDirectory);
            restarted.expect("registered");
        }
        let end = self.open().base.0 + records;
        let recovery = self.commit(end, [1, 2, 3, 4].map(|broker| (broker, end, end)));
        self.recover(recovery).expect("recovered");
    }

    pub(super) fn ids(&self, skipped: usize, count: usize) -> Vec<SegmentId> {
        let segments = self.record().segments.iter().skip(skipped).take(count);
        segments.map(|segment| segment.id).collect()
    }

    /// The next commit of the present leader.
    pub(super) fn tier_commit(&self, change: TierChange) -> CommitTier {
        let seq = self.record().tier_seq() + 1;
        CommitTier {
            partition: ID,
            leader: self.open().leader_member(),
            seq,
            manifest: ManifestRef {
                key: format!("topics/t/0/{seq:020}.manifest"),
                digest: [7; 16],
            },
            bytes: 100,
            max_timestamp: TimestampMs(1),
            change,
        }
    }

    fn apply_tier(&mut self, commit: CommitTier) -> Result<Applied, ApplyError> {
        let before = self.record().clone();
        let answer = self.log.apply(&Command::CommitTier { commit });
        assert!(answer.is_ok() || *self.record() == before);
        assert_eq!(check_tier(self.record()), Ok(()));
        answer
    }

    pub(super) fn change_tier(&mut self, change: TierChange) -> Result<Applied, ApplyError> {
        self.apply_tier(self.tier_commit(change))
    }

    fn upload(&mut self, count: usize) {
        let segments = self.record().untiered().take(count).map(|it| it.id);
        let change = TierChange::Append(segments.collect());
        assert_eq!(self.change_tier(change), DONE);
    }

    pub(super) fn drop_local(&mut self, count: usize) -> Result<Applied, ApplyError> {
        self.log.apply(&Command::DropLocal {
            partition: ID,
            segments: self.ids(0, count),
        })
    }

    fn upload_and_drop_all(&mut self) {
        self.upload(usize::MAX);
        assert_eq!(self.drop_local(self.record().segments.len() - 1), DONE);
        assert_eq!(check_tier(self.record()), Ok(()));
    }

    pub(super) fn set_log_start(&mut self, log_start: i64) {
        let (partition, log_start) = (ID, Offset(log_start));
        let command = Command::SetLogStart {
            partition,
            log_start,
        };
        self.log.apply(&command).expect("set");
    }

    /// Removes every complete copy of a segment, except those that must remain (R35); returns how
    /// many are left.
    fn remove_copies(&mut self, place: usize) -> usize {
        let segment = self.record().segments[place].clone();
        let copies = segment.complete.iter().map(|copy| RemoveCopy {
            partition: ID,
            segment: segment.id,
            member: copy.member(),
            corrupt: false,
        });
        let copies = copies.collect();
        let answer = self.log.apply(&Command::RemoveComplete { copies });
        answer.expect("answered");
        self.record().segments[place].complete.len()
    }

    /// The log start, the local start and the tier end.
    fn offsets(&self) -> [i64; 3] {
        let record = self.record();
        [record.log_start, record.local_start(), record.tier_end()].map(|offset| offset.0)
    }

    fn end_of(&self, epoch: i32) -> Offset {
        let found = self.record().end_of_epoch(LeaderEpoch(epoch));
        found.expect("known epoch").1
    }
}

#[test]
fn only_the_next_commit_of_the_present_leader_is_applied() {
    let mut cluster = Cluster::tiered(2);
    let first = cluster.tier_commit(TierChange::Append(cluster.ids(0, 1)));
    let ahead = CommitTier {
        seq: 2,
        ..first.clone()
    };
    let stale = |current| Err(ApplyError::StaleTierSeq { current });
    assert_eq!(cluster.apply_tier(ahead), stale(0));
    let mut other = first.clone();
    other.leader = cluster.now(2);
    let not_leader = |member| Err(ApplyError::NotLeader { member });
    assert_eq!(cluster.apply_tier(other), not_leader(cluster.now(2)));
    let mut long = first.clone();
    long.manifest.key = "k".repeat(MANIFEST_KEY_BYTES_MAX + 1);
    assert_eq!(cluster.apply_tier(long), Err(ApplyError::InvalidEntries));

    assert_eq!(cluster.apply_tier(first.clone()), DONE);
    assert_eq!(cluster.record().manifest(), Some(&first.manifest));
    assert_eq!(cluster.apply_tier(first), stale(1));
    assert_eq!(cluster.change_tier(TierChange::Keep), DONE);
    assert_eq!(
        (cluster.record().tier_seq(), cluster.offsets()),
        (2, [0, 0, 10])
    );

    // Neither while its segment is being sealed, nor once it leads again in another incarnation.
    let paused = cluster.tier_commit(TierChange::Append(cluster.ids(1, 1)));
    let old = paused.leader;
    cluster.begin_seal();
    assert_eq!(cluster.apply_tier(paused.clone()), not_leader(old));
    cluster.restart(1, Restart::Intact).expect("registered");
    let mut seal = cluster.commit(25, [(2, 25, 25)]);
    seal.next = cluster.next([1, 2, 3]);
    cluster.apply_commit(seal).expect("sealed");
    assert_eq!(cluster.apply_tier(paused), not_leader(old));
}

#[test]
fn a_commit_leaves_no_readable_segment_out() {
    let mut cluster = Cluster::tiered(4);
    cluster.upload(1);
    let chain = cluster.ids(0, 5);
    let current = Some(chain[4]);
    for (segments, error) in [
        (vec![], ApplyError::InvalidCount),
        (vec![chain[0], chain[1]], ApplyError::InvalidRange),
        (vec![chain[2]], ApplyError::InvalidRange),
        (
            vec![chain[1], chain[3]],
            ApplyError::StaleSegment { current },
        ),
        (
            vec![cluster.log.fresh()],
            ApplyError::StaleSegment { current },
        ),
        (chain[1..].to_vec(), ApplyError::NotSealed { id: chain[4] }),
    ] {
        assert_eq!(
            cluster.change_tier(TierChange::Append(segments)),
            Err(error)
        );
    }
    // The log start passes the tier end, and a segment that was never uploaded.
    cluster.set_log_start(25);
    assert_eq!(cluster.record().tiered_range(), None);
    assert_eq!(
        cluster.change_tier(TierChange::Append(vec![chain[2]])),
        DONE
    );
    assert_eq!(
        cluster.record().tiered_range(),
        Some(Offset(25)..Offset(30))
    );
}

#[test]
fn only_tiered_segments_are_dropped_and_the_log_start_stays() {
    let mut cluster = Cluster::tiered(3);
    let chain = cluster.ids(0, 4);
    let not_tiered = |place: usize| Err(ApplyError::NotTiered { id: chain[place] });
    assert_eq!(cluster.drop_local(1), not_tiered(0));
    cluster.upload(2);
    assert_eq!(cluster.drop_local(3), not_tiered(2));
    assert_eq!(cluster.drop_local(0), Err(ApplyError::InvalidCount));
    assert_eq!(cluster.drop_local(2), DONE);
    assert_eq!(cluster.offsets(), [0, 20, 20]);
    cluster.set_log_start(5);
    assert_eq!(cluster.offsets(), [5, 20, 20]);

    let _off = without(&[Rule::DROP_ONLY_IF_TIERED]);
    assert_eq!(cluster.drop_local(1), DONE);
    assert!(check_tier(cluster.record()).is_err());
}

#[test]
fn an_empty_seal_keeps_the_tiered_history() {
    let mut cluster = Cluster::tiered(2);
    cluster.upload_and_drop_all();
    cluster.roll(0);
    assert_eq!(cluster.offsets(), [0, 20, 20]);
    assert!((0..=3).all(|epoch| cluster.end_of(epoch) == NO_END));

    cluster.lose(0);
    cluster.lose(0);
    assert_eq!(cluster.offsets(), [0, 20 + 2 * UNCLEAN_GAP, 20]);
    assert_eq!(check_tier(cluster.record()), Ok(()));
    assert_eq!(cluster.record().tiered_holes().count(), 1);
    assert!((0..=4).all(|epoch| cluster.end_of(epoch) == Offset(20)));
    assert_eq!(cluster.end_of(5), NO_END);
}

#[test]
fn epochs_below_the_chain_end_at_the_newest_holes() {
    let mut cluster = Cluster::tiered(1);
    let mut starts = Vec::new();
    for _ in 0..TIER_HOLES_MAX + 2 {
        starts.push(cluster.open().base.plus(3));
        cluster.lose(3);
    }
    cluster.roll(10);
    cluster.upload_and_drop_all();
    assert_eq!(cluster.record().tiered_holes().count(), TIER_HOLES_MAX);
    // Epoch 1 ended at the first hole. A forgotten hole moves an end up, never down.
    for (epoch, start) in (1..).zip(&starts) {
        assert_eq!(
            cluster.end_of(epoch),
            starts[2].max(*start),
            "epoch {epoch}"
        );
    }
    assert_eq!(cluster.end_of(starts.len() as i32 + 1), NO_END);
    cluster.set_log_start(starts[starts.len() - 1].0);
    assert_eq!(cluster.end_of(0), NO_END);
}

#[test]
fn the_tier_end_goes_back_only_over_segments_that_brokers_have() {
    let mut cluster = Cluster::tiered(5);
    cluster.upload(4);
    assert_eq!(cluster.drop_local(1), DONE);
    // Only a segment that is not tiered must keep enough copies (R35).
    assert_eq!((cluster.remove_copies(1), cluster.remove_copies(3)), (0, 1));
    let not_local = |offset| ApplyError::NotLocal {
        offset: Offset(offset),
    };
    for (base, error) in [
        (0, not_local(0)),
        (10, not_local(20)),
        (35, ApplyError::InvalidRange),
        (40, ApplyError::InvalidRange),
    ] {
        let rewind = TierChange::Rewind(Offset(base));
        assert_eq!(cluster.change_tier(rewind), Err(error), "{base}");
    }
    assert_eq!(cluster.change_tier(TierChange::Rewind(Offset(30))), DONE);
    assert_eq!(cluster.offsets(), [0, 10, 30]);
    assert_eq!(cluster.remove_copies(2), 1);
    assert!(cluster.drop_local(3).is_err());
}

#[test]
fn turning_tiering_off_gives_up_the_store_and_takes_a_sequence_number() {
    let mut cluster = Cluster::tiered(5);
    cluster.upload(4);
    assert_eq!(cluster.drop_local(1), DONE);
    assert_eq!(cluster.remove_copies(0), 0);
    let in_flight = cluster.tier_commit(TierChange::Append(cluster.ids(3, 1)));
    let without_consent = cluster.configure(&DISABLE[..1]);
    assert_eq!(without_consent, Err(ApplyError::TierDeletionNotAllowed));

    cluster.configure(&DISABLE).expect("disabled");
    assert_eq!(
        (cluster.offsets(), cluster.record().manifest()),
        ([20, 20, 0], None)
    );
    let disabled = cluster.change_tier(TierChange::Keep);
    assert_eq!(disabled, Err(ApplyError::TieringDisabled));
    assert!(cluster.drop_local(1).is_err());

    cluster.configure(&[ENABLE]).expect("enabled");
    let late = cluster.apply_tier(in_flight);
    assert_eq!(late, Err(ApplyError::StaleTierSeq { current: 2 }));
    cluster.upload(3);
    assert_eq!(
        (cluster.record().tier_seq(), cluster.offsets()),
        (3, [20, 20, 50])
    );
}

#[test]
fn a_deleted_topic_is_remembered_if_it_may_have_objects() {
    for (enables, disables) in [(false, false), (true, false), (true, true)] {
        let mut cluster = Cluster::two_of_three();
        if enables {
            cluster.enable_tiering();
        }
        if disables {
            cluster.configure(&DISABLE).expect("disabled");
        }
        let (log, id) = (&mut cluster.log, ID.topic);
        log.apply(&Command::DeleteTopic { id }).expect("deleted");
        assert_eq!(log.image.tier.deleted_topics.contains(&id), enables);
        if enables {
            assert_eq!(log.create(1, 1), Err(ApplyError::TopicIdTaken { id }));
            assert_eq!(log.apply(&Command::MarkTierStore), DONE);
            let bytes = snapshot::encode(&log.image).expect("encode");
            assert_eq!(snapshot::decode(&bytes).expect("decode"), log.image);
            assert_eq!(log.apply(&Command::ForgetTieredTopic { id }), DONE);
        }
        assert_eq!(log.create(1, 1), Ok(Applied::TopicCreated));
    }
}

#[test]
fn compaction_and_tiering_exclude_each_other() {
    let mut cluster = Cluster::tiered(1);
    let excluded = Err(ApplyError::TieredAndCompacted);
    let compact = ("cleanup.policy", "delete, compact");
    assert_eq!(cluster.configure(&[compact]), excluded);
    let replace = replacement(&mut cluster.log, ID, 0, 1);
    assert_eq!(cluster.log.apply(&replace), excluded);
    let mut create = creation(2, "t2", vec![new_segment(cluster.log.fresh())]);
    if let Command::CreateTopic { configs, .. } = &mut create {
        configs.extend([ENABLE, compact].map(|(name, value)| (name.into(), value.into())));
    }
    assert_eq!(cluster.log.apply(&create), excluded);
}

#[test]
fn from_level_3_a_segment_is_repacked_only_above_the_tier_end() {
    let mut cluster = Cluster::tiered(3);
    cluster.upload(1);
    let stale = cluster.tier_commit(TierChange::Append(cluster.ids(1, 1)));
    let replace = |cluster: &mut Cluster, place, is_compacted: bool| {
        let complete = cluster.record().segments[place].complete.clone();
        let mut command = replacement(&mut cluster.log, ID, place, 1);
        if let Command::ReplaceSegments { new, .. } = &mut command {
            new.complete = complete.iter().map(|copy| copy.member()).collect();
            new.clean_end = if is_compacted { new.end } else { new.base };
        }
        cluster.log.apply(&command)
    };
    let excluded = Err(ApplyError::TieredAndCompacted);
    assert_eq!(replace(&mut cluster, 1, false), excluded);
    let level = FeatureLevel::V3;
    let raised = cluster
        .log
        .apply(&Command::SetFeatureLevel { level, at_ms: None });
    assert_eq!(raised, Ok(Applied::FeatureLevelSet));
    assert_eq!(replace(&mut cluster, 1, true), excluded);
    assert_eq!(
        replace(&mut cluster, 0, false),
        Err(ApplyError::InvalidRange)
    );
    assert_eq!(
        replace(&mut cluster, 1, false),
        Ok(Applied::SegmentsReplaced)
    );
    let rejected = cluster.apply_tier(stale);
    assert!(matches!(rejected, Err(ApplyError::StaleSegment { .. })));
    cluster.upload_and_drop_all();
}

#[test]
fn a_snapshot_does_not_grow_with_the_tiered_history() {
    let snapshot_of = |segments: usize| {
        let mut cluster = Cluster::tiered(0);
        for _ in 0..segments / 10 {
            (0..10).for_each(|_| cluster.roll(10));
            cluster.upload_and_drop_all();
        }
        assert_eq!(cluster.record().tier_end(), Offset(segments as i64 * 10));
        let bytes = snapshot::encode(&cluster.log.image).expect("encode");
        assert_eq!(snapshot::decode(&bytes).expect("decode"), cluster.log.image);
        bytes.len()
    };
    // Two more digits in the version, the sequence number, the tier end, the base and the epoch.
    assert_eq!(snapshot_of(10_000), snapshot_of(100) + 5 * 2);
}
