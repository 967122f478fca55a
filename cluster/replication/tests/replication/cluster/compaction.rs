//! Compaction of a partition with three replicas, step by step, with deaths between the steps.
//!
//! What must hold, whatever has happened: whoever leads has for each key the newest record that was
//! acknowledged, at its offset; and once all nodes are there, all have the same segments, byte for byte,
//! and nothing else on their disks.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use mainstem_log::{CompactOptions, Partition, Read, ReadError, Replacement, SegmentInfo};
use mainstem_metadata::{
    Command, MemoryDisk, PartitionRecord, ProposeError, ReplacementSegment, SegmentFlush,
};
use mainstem_record::{Batches, Member, Offset, PartitionId, SegmentId, records};
use mainstem_simulation::{Dice, SimFs, World, each_seed, run};
use uuid::Uuid;

use super::node::{Cluster, Node, host, partition};

const KEYS: usize = 5;
/// How often each key is written into a segment.
const VERSIONS: usize = 4;

/// All nodes have the same after this time, whatever has happened.
const LIMIT: Duration = Duration::from_secs(60);

/// The newest of each key that was acknowledged: offset and value.
#[derive(Default)]
struct Written {
    newest: BTreeMap<String, (Offset, Option<String>)>,
    count: usize,
}

/// How far a compaction gets before its node dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Written,
    Spread,
    Decided,
    InPlace,
}

fn id() -> PartitionId {
    partition(0)
}

async fn start(world: World) -> Cluster {
    let cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
    cluster.create_topic(1, 2).await;
    cluster
}

fn leader(cluster: &Cluster) -> Option<(i32, Partition)> {
    let node = cluster.leader(id())?;
    Some((node.id, node.replication.led(id()).ok()?))
}

async fn led(cluster: &Cluster) -> (i32, Partition) {
    cluster
        .until("it is led", || leader(cluster).is_some())
        .await;
    leader(cluster).expect("led")
}

/// Seals the open segment.
async fn roll(cluster: &Cluster) {
    loop {
        let (node, log) = led(cluster).await;
        let open = log.segments().pop().expect("one").id;
        let rolled = cluster.nodes[&node].replication.roll(id(), open);
        if rolled.await.is_ok() {
            return;
        }
        cluster.env.sleep(Duration::from_millis(100)).await;
    }
}

// === impl Written ===

impl Written {
    async fn put(&mut self, cluster: &Cluster, key: usize, value: Option<String>) {
        let key = format!("k{key}");
        let appended = cluster.put_with(id(), Some(&key), value.as_deref()).await;
        self.newest.insert(key, (appended.last_offset, value));
    }

    /// A segment in which all keys are written several times.
    async fn segment(&mut self, cluster: &Cluster) {
        for _ in 0..VERSIONS {
            for key in 0..KEYS {
                self.count += 1;
                let value = format!("{}-{}", self.count, "x".repeat(100));
                self.put(cluster, key, Some(value)).await;
            }
        }
        roll(cluster).await;
    }

    /// Whoever leads has the newest of all keys, and nothing of those that were deleted.
    async fn check(&self, cluster: &Cluster) {
        let (node, log) = led(cluster).await;
        let found = newest(&cluster.nodes[&node], &log).await;
        let there = found.iter().filter(|(_, (_, value))| value.is_some());
        let wanted = self.newest.iter().filter(|(_, (_, value))| value.is_some());
        let seed = cluster.world.seed();
        assert!(
            there.eq(wanted),
            "seed {seed}, broker {node}: {found:?}\n{:?}",
            self.newest
        );
    }
}

/// The newest of each key, of those that can be read.
async fn newest(node: &Node, log: &Partition) -> BTreeMap<String, (Offset, Option<String>)> {
    let ends = log.ends();
    let (mut found, mut from) = (BTreeMap::new(), ends.log_start);
    while from < ends.committed_end {
        let read = Read {
            from,
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end: ends.committed_end,
        };
        let chunk = match log.read(read).await {
            Err(ReadError::NotHeld { .. }) => {
                let elsewhere = node.replication.read_remote(id(), from, 1 << 20);
                elsewhere.await.expect("somebody has it")
            }
            read => read.expect("readable"),
        };
        assert!(chunk.next > from);
        from = chunk.next;
        for batch in chunk.batches.into_iter().flat_map(Batches::new) {
            take(&mut found, &batch.expect("whole").1);
        }
    }
    found
}

fn take(found: &mut BTreeMap<String, (Offset, Option<String>)>, batch: &Bytes) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    for record in records(batch, 1 << 20).expect("readable").iter() {
        let record = record.expect("well-formed");
        let key = text(record.key.expect("a key"));
        let before = found.insert(key, (record.offset, record.value.map(text)));
        assert!(before.is_none_or(|before| before.0 < record.offset));
    }
}

fn options(log: &Partition) -> CompactOptions {
    CompactOptions {
        first_dirty: Offset(0),
        end: log.ends().committed_end,
        segment_bytes_max: 1 << 20,
        delete_retention_ms: 0,
        map_bytes_max: 1 << 16,
        io_bytes_per_second: None,
    }
}

fn command(new: &Replacement, complete: Vec<Member>) -> Command {
    Command::ReplaceSegments {
        partition: id(),
        old: new.old.clone(),
        new: ReplacementSegment {
            id: new.new.id,
            base: new.new.base,
            end: new.new.end.expect("sealed"),
            epoch: new.new.epoch,
            clean_end: new.clean_end,
            bytes: new.bytes,
            max_timestamp: new.max_timestamp,
            digest: Some(new.digest.to_be_bytes()),
            complete,
            observed: None,
        },
    }
}

/// Compacts all that is sealed into one segment, and stops after a step. Returns the compactor, the new
/// segment and who has it; `None` if it came to nothing, and nothing is left of it.
async fn try_compact(
    cluster: &Cluster,
    number: u128,
    last: Step,
) -> Option<(i32, Replacement, Vec<Member>)> {
    let all_sealed = || {
        let Some((node, log)) = leader(cluster) else {
            return false;
        };
        let replication = &cluster.nodes[&node].replication;
        replication.compactable(id()) + 1 == log.segments().len()
    };
    cluster
        .until("all that is sealed may be compacted", all_sealed)
        .await;
    let (node, log) = led(cluster).await;
    let here = &cluster.nodes[&node];
    let mut compaction = log.compact(options(&log)).await.expect("begins");
    let new = compaction.next(SegmentId(Uuid::from_u128(number))).await;
    let new = new.expect("written")?;
    assert_eq!(new.old.len() + 1, log.segments().len());
    let mut holders = Vec::new();
    let mut is_refused = false;
    if last >= Step::Spread {
        match here.replication.spread(id(), &new).await {
            Ok(have) => holders = have,
            Err(_) => is_refused = true,
        }
    }
    if last >= Step::Decided && !is_refused {
        is_refused = !decided(cluster, here, command(&new, holders.clone())).await;
    }
    if is_refused {
        give_up(here, &new).await;
        return None;
    }
    if last >= Step::InPlace {
        let placed = log.replace_segments(&new.old, new.new).await;
        assert_eq!(placed, Ok(true));
    }
    Some((node, new, holders))
}

/// Whether metadata has taken a command; it is asked until it has answered.
async fn decided(cluster: &Cluster, node: &Node, command: Command) -> bool {
    loop {
        match node.metadata.propose(command.clone()).await {
            Ok(_) => return true,
            Err(ProposeError::Apply(_)) => {
                let Command::ReplaceSegments { new, .. } = &command else {
                    return false;
                };
                return record(node).segments.iter().any(|s| s.id == new.id);
            }
            Err(_) => cluster.env.sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn give_up(node: &Node, new: &Replacement) {
    let log = node.replication.held(id()).expect("held");
    log.discard_replacement(new.new).await;
    node.replication.take_back(id(), new.new.id);
}

async fn compact(cluster: &Cluster, number: u128, last: Step) -> (i32, Vec<Member>) {
    let done = try_compact(cluster, number, last).await;
    let (node, _, holders) = done.expect("nothing is in the way");
    (node, holders)
}

/// The segments whose batches are on the disk of a node.
fn on_disk(node: &Node) -> Vec<SegmentId> {
    let id = id();
    let dir = format!("/data/log/partitions/{}/{}", id.topic.0, id.index.0);
    let entries = node.process.env.fs.read_dir(dir.as_ref()).expect("there");
    let names = entries.iter().filter_map(|entry| {
        let (name, extension) = entry.name.split_once('.')?;
        let (_, id) = name.split_once('-')?;
        extension.starts_with("log").then_some(id.to_owned())
    });
    let ids = names.map(|name| SegmentId(Uuid::parse_str(&name).expect("an id")));
    ids.collect()
}

fn record(node: &Node) -> std::sync::Arc<PartitionRecord> {
    let image = node.metadata.image();
    image.partition(id()).expect("known").clone()
}

/// What a node has, and what it should have.
fn describe(node: &Node) -> String {
    let held = node.replication.held(id());
    let chain = held.map(|log| log.segments()).unwrap_or_default();
    let here = chain
        .iter()
        .map(|s| format!("    {} {}..{:?} held {}\n", s.id, s.base, s.end, s.held));
    let known = record(node);
    let known = known.segments.iter().map(|s| {
        let complete: Vec<_> = s.complete.iter().map(|c| c.member()).collect();
        let (id, base, end, state) = (s.id, s.base, s.end, s.state);
        format!(
            "    {id} {base}..{end:?} {state:?} {:?} {complete:?}\n",
            s.replicas
        )
    });
    let (me, failures) = (node.replication.me(), node.replication.failures());
    let (here, known): (String, String) = (here.collect(), known.collect());
    let files = on_disk(node);
    format!("{me} {failures:?}\n  here:\n{here}  known:\n{known}  files: {files:?}\n")
}

/// Waits until all nodes have all of what metadata knows, and nothing else; then it is the same bytes.
async fn until_same(cluster: &Cluster) -> Vec<SegmentInfo> {
    let is_reconciled = |node: &Node| {
        let Some(log) = node.replication.held(id()) else {
            return false;
        };
        let (record, chain) = (record(node), log.segments());
        let same = record.segments.iter().map(|s| (s.id, s.base, s.end));
        let known = chain.iter().map(|s| (s.id, s.base, s.end));
        let mut sealed = record.segments.iter().filter(|s| s.end.is_some());
        same.eq(known)
            && chain.iter().all(|segment| segment.held)
            && sealed.all(|s| s.complete.len() == 3)
            && {
                let mut files = on_disk(node);
                let mut ids: Vec<SegmentId> = chain.iter().map(|s| s.id).collect();
                files.sort_unstable();
                ids.sort_unstable();
                files == ids
            }
    };
    let everywhere = || cluster.nodes.values().all(is_reconciled);
    let began = cluster.env.now();
    while !everywhere() {
        let seed = cluster.world.seed();
        let waited = cluster.env.now() - began;
        let late = || cluster.nodes.values().map(describe).collect::<String>();
        assert!(waited < LIMIT, "seed {seed}: not the same:\n{}", late());
        cluster.env.sleep(Duration::from_millis(20)).await;
    }
    let any = cluster.nodes.values().next().expect("one");
    for sealed in record(any).segments.iter() {
        let Some(end) = sealed.end else { continue };
        for node in cluster.nodes.values() {
            let log = node.replication.held(id()).expect("held");
            let here = log.digest_at(sealed.id, end).await.expect("readable");
            let digest = here.map(|info| info.digest.to_be_bytes());
            assert_eq!((digest, digest.is_some()), (sealed.digest, true));
        }
    }
    any.replication.held(id()).expect("held").segments()
}

#[test]
fn all_replicas_put_the_same_compacted_segment_in_the_place_of_the_old_ones() {
    run(21, |world| async move {
        let cluster = start(world).await;
        let mut written = Written::default();
        for _ in 0..3 {
            written.segment(&cluster).await;
        }
        let before: u64 = until_same(&cluster).await.iter().map(|s| s.bytes).sum();
        let (_, holders) = compact(&cluster, 1, Step::InPlace).await;
        assert_eq!(holders.len(), 3);
        let chain = until_same(&cluster).await;
        assert_eq!(chain.len(), 2);
        let after: u64 = chain.iter().map(|s| s.bytes).sum();
        assert!(after * 3 < before, "{before} bytes became {after}");
        written.check(&cluster).await;
        // What is gone stays gone, and is compacted with what comes after it.
        written.put(&cluster, 0, None).await;
        written.segment(&cluster).await;
        written.put(&cluster, 1, None).await;
        roll(&cluster).await;
        compact(&cluster, 2, Step::InPlace).await;
        assert_eq!(until_same(&cluster).await.len(), 2);
        written.check(&cluster).await;
    });
}

#[test]
fn replica_that_copies_slowly_does_not_hold_compaction_up() {
    run(22, |world| async move {
        let mut cluster = start(world).await;
        let mut written = Written::default();
        for _ in 0..2 {
            written.segment(&cluster).await;
        }
        until_same(&cluster).await;
        let (compactor, _) = led(&cluster).await;
        let slow = cluster.nodes.keys().copied().find(|id| *id != compactor);
        let slow = slow.expect("another one");
        // It takes half a minute to copy what is left.
        cluster.copy_rates.insert(slow, 25);
        let kept = cluster.kill(slow);
        cluster.restart(slow, kept).await;
        until_same(&cluster).await;
        let began = cluster.env.now();
        let (_, holders) = compact(&cluster, 1, Step::InPlace).await;
        let took = cluster.env.now() - began;
        assert!(took < Duration::from_secs(15), "{took:?}");
        assert_eq!(holders.len(), 2);
        // It has all of it in the end.
        assert_eq!(until_same(&cluster).await.len(), 2);
        written.check(&cluster).await;
    });
}

/// The compactor dies after a step, and comes back later.
fn compactor_dies(seed: u64, last: Step) {
    run(seed, move |world| async move {
        let mut cluster = start(world).await;
        let mut written = Written::default();
        for _ in 0..3 {
            written.segment(&cluster).await;
        }
        until_same(&cluster).await;
        let (compactor, _) = compact(&cluster, 1, last).await;
        let kept = cluster.kill(compactor);
        written.check(&cluster).await;
        written.segment(&cluster).await;
        written.check(&cluster).await;
        // Two are enough to go on with it, whatever the first one has left behind.
        compact(&cluster, 2, Step::InPlace).await;
        written.check(&cluster).await;
        cluster.restart(compactor, kept).await;
        assert_eq!(until_same(&cluster).await.len(), 2, "after {last:?}");
        written.check(&cluster).await;
        // The one that was away leads.
        let others: Vec<i32> = cluster.nodes.keys().copied().collect();
        for other in others.into_iter().filter(|other| *other != compactor) {
            let kept = cluster.kill(other);
            written.check(&cluster).await;
            cluster.restart(other, kept).await;
            until_same(&cluster).await;
        }
    });
}

#[test]
fn newest_records_survive_the_death_of_the_compactor_after_each_step() {
    compactor_dies(31, Step::Written);
    compactor_dies(32, Step::Spread);
    compactor_dies(33, Step::Decided);
    compactor_dies(34, Step::InPlace);
}

#[test]
fn compactor_that_stood_still_is_refused_and_its_segment_goes() {
    run(41, |world| async move {
        let cluster = start(world).await;
        let mut written = Written::default();
        for _ in 0..2 {
            written.segment(&cluster).await;
        }
        until_same(&cluster).await;
        let (compactor, log) = led(&cluster).await;
        let here = &cluster.nodes[&compactor];
        let mut compaction = log.compact(options(&log)).await.expect("begins");
        let late = compaction.next(SegmentId(Uuid::from_u128(1))).await;
        let late = late.expect("written").expect("a segment");
        let holders = here.replication.spread(id(), &late).await.expect("enough");
        assert_eq!(holders.len(), 3);
        here.process.pause();
        let is_led = || leader(&cluster).is_some_and(|(node, _)| node != compactor);
        // Whoever asks the one that stands still hears that it leads.
        let others = || {
            let mut others = cluster.nodes.values().filter(|node| node.id != compactor);
            others.any(|node| node.replication.led(id()).is_ok())
        };
        cluster.until("another one leads", others).await;
        let mut next = cluster.nodes.values().filter(|node| node.id != compactor);
        let next = next.find(|node| node.replication.led(id()).is_ok());
        let next = next.expect("led");
        let log = next.replication.led(id()).expect("led");
        let mut compaction = log.compact(options(&log)).await.expect("begins");
        let new = compaction.next(SegmentId(Uuid::from_u128(2))).await;
        let new = new.expect("written").expect("a segment");
        let holders = next.replication.spread(id(), &new).await.expect("enough");
        assert_eq!(holders.len(), 2);
        let decided = next.metadata.propose(command(&new, holders)).await;
        decided.expect("decided");
        here.process.resume();
        let refused = here
            .metadata
            .propose(command(&late, holders_of(&cluster)))
            .await;
        assert!(refused.is_err());
        let held = here.replication.held(id()).expect("held");
        held.discard_replacement(late.new).await;
        cluster.until("it knows", is_led).await;
        assert_eq!(until_same(&cluster).await[0].id, new.new.id);
        written.check(&cluster).await;
    });
}

/// What the last node has appended while it was cut off is in no segment: the one that it led was sealed
/// empty, and those around it are compacted. Whether the last node led at all is up to the seed.
async fn leader_of_an_empty_segment_returns(world: World) -> bool {
    let cluster = start(world).await;
    let mut written = Written::default();
    written.segment(&cluster).await;
    until_same(&cluster).await;
    let (away, log) = led(&cluster).await;
    // Nobody would ask another one while it thinks that it leads.
    if cluster.nodes.keys().max() != Some(&away) {
        return false;
    }
    cluster.world.net().isolate(host(away));
    for number in 0..KEYS {
        let key = format!("k{number}");
        let appended = super::node::put(&log, Some(&key), Some("never acknowledged"));
        let answer = cluster
            .env
            .timeout(Duration::from_millis(10), appended)
            .await;
        assert!(answer.is_err(), "{answer:?}");
    }
    for _ in 0..2 {
        written.segment(&cluster).await;
    }
    compact(&cluster, 1, Step::InPlace).await;
    cluster.world.net().rejoin(host(away));
    until_same(&cluster).await;
    written.check(&cluster).await;
    true
}

#[test]
fn records_of_a_segment_that_was_sealed_empty_are_given_up_though_it_is_compacted_away() {
    let mut count = 0;
    for seed in 0..12 {
        run(seed, |world| async {
            count += u32::from(leader_of_an_empty_segment_returns(world).await);
        });
    }
    assert!(count > 0);
}

/// All nodes in their present lives.
fn holders_of(cluster: &Cluster) -> Vec<Member> {
    let nodes = cluster.nodes.values();
    nodes.map(|node| node.replication.me()).collect()
}

#[test]
fn replica_that_missed_seals_and_their_compaction_copies_what_came_of_them() {
    run(51, |world| async move {
        let cluster = start(world).await;
        let mut written = Written::default();
        written.segment(&cluster).await;
        written
            .put(&cluster, 0, Some("in the open segment".to_owned()))
            .await;
        until_same(&cluster).await;
        let (leader, _) = led(&cluster).await;
        let away = cluster.nodes.keys().copied().find(|id| *id != leader);
        let away = away.expect("another one");
        cluster.world.net().isolate(host(away));
        for _ in 0..3 {
            written.segment(&cluster).await;
        }
        let (_, holders) = compact(&cluster, 1, Step::InPlace).await;
        assert_eq!(holders.len(), 2);
        assert!(
            cluster.nodes[&away]
                .replication
                .held(id())
                .expect("held")
                .segments()
                .len()
                == 2
        );
        cluster.world.net().rejoin(host(away));
        assert_eq!(until_same(&cluster).await.len(), 2);
        written.check(&cluster).await;
    });
}

#[test]
fn followers_drop_what_metadata_has_deleted_also_of_compacted_segments() {
    run(61, |world| async move {
        let cluster = start(world).await;
        let mut written = Written::default();
        for _ in 0..2 {
            written.segment(&cluster).await;
        }
        compact(&cluster, 1, Step::InPlace).await;
        written.segment(&cluster).await;
        let chain = until_same(&cluster).await;
        assert_eq!(chain.len(), 3);
        let (node, log) = led(&cluster).await;
        let log_start = chain[0].end.expect("sealed");
        let command = Command::DeleteSegments {
            partition: id(),
            segments: vec![chain[0].id],
            log_start,
        };
        let decided = cluster.nodes[&node].metadata.propose(command).await;
        decided.expect("decided");
        let dropped = log.drop_segments(&[chain[0].id], log_start).await;
        dropped.expect("dropped");
        assert_eq!(until_same(&cluster).await[0].id, chain[1].id);
        for node in cluster.nodes.values() {
            let ends = node.replication.held(id()).expect("held").ends();
            assert_eq!(ends.log_start, log_start, "on broker {}", node.id);
        }
        written.check(&cluster).await;
    });
}

/// Seeds of a walk, and steps of a seed.
const SEEDS: u64 = 6;
const STEPS: usize = 25;

/// A node that does not take part.
enum Outage {
    Dead(i32, (u64, MemoryDisk, SimFs)),
    CutOff(i32),
}

/// A cluster in which anything happens in any order, as long as two nodes are there.
struct Walk {
    cluster: Cluster,
    written: Written,
    away: Option<Outage>,
    dice: Dice,
    compactions: u128,
}

// === impl Walk ===

impl Walk {
    async fn step(&mut self) {
        match self.dice.below(9) {
            0 | 1 => self.written.segment(&self.cluster).await,
            2 | 3 => {
                let key = self.dice.index(KEYS);
                self.written.put(&self.cluster, key, None).await;
            }
            4..=6 => self.compact().await,
            7 => {
                let nodes: Vec<i32> = self.cluster.nodes.keys().copied().collect();
                let node = nodes[self.dice.index(nodes.len())];
                let (leader, _) = led(&self.cluster).await;
                if self.away.is_some() {
                } else if node == leader || self.dice.one_in(2) {
                    self.kill(node);
                } else {
                    self.cluster.world.net().isolate(host(node));
                    self.away = Some(Outage::CutOff(node));
                }
            }
            _ => self.come_back().await,
        }
        self.written.check(&self.cluster).await;
    }

    fn kill(&mut self, node: i32) {
        let kept = self.cluster.kill(node);
        self.away = Some(Outage::Dead(node, kept));
    }

    async fn come_back(&mut self) {
        match self.away.take() {
            Some(Outage::Dead(node, kept)) => {
                self.cluster.restart(node, kept).await;
                // Until then a failover may wait for the node that is away next (R47).
                let is_verified = || {
                    let image = self.cluster.nodes[&node].metadata.image();
                    let open = image.partition(id()).and_then(|record| record.active());
                    open.is_some_and(|open| open.unverified.is_empty())
                };
                self.cluster.until("it is verified", is_verified).await;
            }
            Some(Outage::CutOff(node)) => self.cluster.world.net().rejoin(host(node)),
            None => {}
        }
    }

    async fn compact(&mut self) {
        let steps = [Step::Written, Step::Spread, Step::Decided, Step::InPlace];
        let last = steps[self.dice.index(steps.len())];
        self.compactions += 1;
        let done = try_compact(&self.cluster, self.compactions, last).await;
        let Some((compactor, new, _)) = done else {
            return;
        };
        if self.away.is_none() && self.dice.one_in(2) {
            self.kill(compactor);
        } else if last < Step::Decided {
            give_up(&self.cluster.nodes[&compactor], &new).await;
        }
    }
}

#[test]
fn newest_records_survive_whatever_happens_between_compactions() {
    each_seed("compactions", SEEDS, |seed| {
        run(seed, |world| async move {
            let dice = world.dice(7);
            let mut walk = Walk {
                cluster: start(world).await,
                written: Written::default(),
                away: None,
                dice,
                compactions: 0,
            };
            for _ in 0..STEPS {
                walk.step().await;
            }
            walk.come_back().await;
            // Who was cut off may not have heard that a segment is of no use: the next one tells.
            walk.written.segment(&walk.cluster).await;
            let mut is_compacted = false;
            while !is_compacted {
                walk.compactions += 1;
                let (cluster, number) = (&walk.cluster, walk.compactions);
                is_compacted = try_compact(cluster, number, Step::InPlace).await.is_some();
            }
            until_same(&walk.cluster).await;
            walk.written.check(&walk.cluster).await;
        });
    });
}
