//! A cluster of probes, standings and one judge, in which probes pass unless a pair is cut.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use mainstem_metadata::{
    Command, FeatureLevel, Image, NewGateway, NewSegment, Roles, SegmentFlush, Sideline,
    TopicOrigin, apply,
};
use mainstem_record::{BrokerId, Member, SegmentId, TopicId};
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::{
    machine::disk::SAMPLE_INTERVAL,
    wire::{LineRate, LineRates, ProbeAnswer},
};

/// The bytes per second that a full line moves.
const FULL_RATE: u64 = 100_000;

struct Node {
    member: Member,
    probes: Probes,
    /// `None` on a node whose rates do not arrive.
    meter: Option<Meter>,
    standing: Standing,
    verdict: Verdict,
    sync_ms: u64,
    /// The probes that wait on a full line.
    queued: Vec<(BrokerId, bool)>,
}

/// Node 1 is the controller, and all nodes share one image.
struct Cluster {
    now: Duration,
    image: Image,
    judge: Judge,
    /// False if the controller leaves the nodes to their own judgement.
    sidelines_nodes: bool,
    voters: BTreeSet<BrokerId>,
    nodes: BTreeMap<i32, Node>,
    cuts: Vec<(i32, i32)>,
    /// The pairs between which only large probes fail.
    narrow: Vec<(i32, i32)>,
    /// The pairs whose probes are answered only in every fifth second.
    full: Vec<(i32, i32)>,
    /// The bytes per second that a line moves in a trial.
    trial_rate: u64,
    stopped: BTreeSet<i32>,
    changes: usize,
}

impl Cluster {
    fn new(brokers: i32, gateways: i32) -> Self {
        let mut cluster = Self {
            now: Duration::ZERO,
            image: Image::default(),
            judge: Judge::new(PATIENCE_MIN),
            sidelines_nodes: true,
            voters: (1..=brokers).map(BrokerId).collect(),
            nodes: BTreeMap::new(),
            cuts: Vec::new(),
            narrow: Vec::new(),
            full: Vec::new(),
            trial_rate: 100 * FULL_RATE,
            stopped: BTreeSet::new(),
            changes: 0,
        };
        let level = FeatureLevel::FLOOR;
        cluster.apply(Command::SetFeatureLevel { level, at_ms: None });
        for id in 1..=brokers + gateways {
            cluster.register(id, id > brokers);
        }
        cluster.create("events", &[1, 2, 3][..brokers.min(3) as usize], 2);
        cluster.run(10);
        cluster
    }

    fn register(&mut self, id: i32, is_gateway: bool) {
        let directory_id = Uuid::from_u128(id as u128);
        self.apply(if is_gateway {
            let gateway = NewGateway {
                id: BrokerId(id),
                directory_id,
                listeners: BTreeMap::new(),
                peer: None,
            };
            Command::RegisterGateway {
                gateway,
                resume: None,
            }
        } else {
            let running = self.image.member(BrokerId(id));
            Command::RegisterBroker {
                broker: BrokerId(id),
                directory_id,
                expected: running.map(|member| member.incarnation),
                listeners: BTreeMap::new(),
                peer: None,
                roles: Roles::default(),
                intact: None,
                directory_life: None,
                request: Uuid::from_u128(self.image.version.into()),
            }
        });
        let member = self.image.member(BrokerId(id)).expect("registered");
        let node = Node {
            member,
            probes: Probes::new(member, PATIENCE_MIN),
            meter: Some(Meter::default()),
            standing: Standing::new(member),
            verdict: Verdict::default(),
            sync_ms: 2,
            queued: Vec::new(),
        };
        self.nodes.insert(id, node);
    }

    fn apply(&mut self, command: Command) {
        let index = self.image.version + 1;
        apply(&mut self.image, index, &command).expect("applied");
    }

    fn create(&mut self, name: &str, replicas: &[i32], min_insync: usize) {
        let id = Uuid::from_u128(self.image.version.into());
        let leader = BrokerId(replicas[0]);
        self.apply(Command::CreateTopic {
            id: TopicId(id),
            name: name.to_owned(),
            internal: false,
            origin: TopicOrigin::Admin,
            replication_factor: replicas.len() as i16,
            configs: [("min.insync.replicas".to_owned(), min_insync.to_string())].into(),
            partitions: vec![NewSegment {
                id: SegmentId(id),
                replicas: replicas.iter().copied().map(BrokerId).collect(),
                leader: Some(leader),
                flush: SegmentFlush::Os,
            }],
            leader,
        });
    }

    fn passes(&self, one: i32, other: i32, is_large: bool) -> bool {
        let has =
            |pairs: &[(i32, i32)]| pairs.contains(&(one, other)) || pairs.contains(&(other, one));
        let is_stopped = self.stopped.contains(&one) || self.stopped.contains(&other);
        !(is_stopped || has(&self.cuts) || (is_large && has(&self.narrow)))
    }

    fn node(&mut self, id: i32) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node")
    }

    fn round(&mut self, id: i32) {
        let image = self.image.clone();
        let voters = self.voters.clone();
        let has_lost_controller = !self.passes(id, 1, false);
        let received = self.received(id);
        let node = self.node(id);
        node.probes
            .begin_round(&image, node.sync_ms > 100, &received);
        if node.probes.start_timing() {
            let took = Duration::from_millis(node.sync_ms);
            node.probes.end_timing(Some(took));
        }
        let own = OwnState {
            image: &image,
            probes: &node.probes,
            has_lost_controller,
            voters: &|| voters.clone(),
        };
        node.verdict = node.standing.judge(&own, true);
        let report = node.probes.report();
        let relayed: Vec<_> = node.probes.reports_to_relay(BrokerId(1)).cloned().collect();
        let mut reaches_controller = id == 1;
        node.queued.extend(node.probes.start_probes(true));
        for (to, is_large) in std::mem::take(&mut node.queued) {
            if self.full.contains(&(id, to.0)) && !self.now.as_secs().is_multiple_of(5) {
                self.node(id).queued.push((to, is_large));
                continue;
            }
            let mut outcome = Outcome::Failed;
            if self.passes(id, to.0, is_large) {
                reaches_controller |= to.0 == 1;
                self.node(to.0).probes.take_report(report.clone());
                outcome = Outcome::Answered(Some(ProbeAnswer {
                    image: image.version,
                    is_sidelined: image.sidelined(BrokerId(id)).is_some(),
                    has_controller: self.passes(to.0, 1, false),
                    padding: Bytes::new(),
                }));
            }
            self.node(id).probes.end_probe(to, outcome);
        }
        for report in relayed
            .into_iter()
            .chain([report])
            .filter(|_| reaches_controller)
        {
            self.judge.take_report(report, self.now);
        }
    }

    /// Returns the total bytes that have arrived at a node from each peer.
    fn received(&self, id: i32) -> BTreeMap<BrokerId, u64> {
        let total = self.now.as_secs() * FULL_RATE;
        let senders = self.full.iter().filter(|(_, to)| *to == id);
        senders.map(|(from, _)| (BrokerId(*from), total)).collect()
    }

    fn measure(&mut self, id: i32) {
        let bytes_per_second = self.trial_rate;
        let totals = self.received(id);
        let node = self.node(id);
        let Some(meter) = &mut node.meter else {
            return;
        };
        if let Some(peer) = meter.begin_round(&node.probes, totals) {
            meter.end_trial(Some(LineRate {
                peer,
                bytes_per_second,
            }));
        }
        if let Some(rates) = meter.rates() {
            let rates = LineRates::decode(rates.encode()).expect("decoded");
            self.judge.take_rates(BrokerId(id), rates, self.now);
        }
    }

    fn run(&mut self, seconds: u32) {
        for sample in 0..seconds * 2 {
            self.now += SAMPLE_INTERVAL;
            let ids: Vec<i32> = self.nodes.keys().copied().collect();
            for id in ids {
                if self.passes(id, 1, false) {
                    self.judge.hear(self.nodes[&id].member, self.now);
                }
                if sample % 2 == 0 && !self.stopped.contains(&id) {
                    self.round(id);
                    self.measure(id);
                }
            }
            if !self.sidelines_nodes {
                continue;
            }

            let quorum = Quorum {
                controller: BrokerId(1),
                voters: &|| self.voters.clone(),
            };
            for (member, sideline) in self.judge.sample(&self.image, &quorum, self.now) {
                self.changes += 1;
                self.apply(Command::SetSideline { member, sideline });
            }
        }
    }

    fn sidelined(&self) -> Vec<i32> {
        let ids = self.nodes.keys().copied();
        ids.filter(|id| self.image.sidelined(BrokerId(*id)).is_some())
            .collect()
    }

    /// Returns the nodes that are sidelined once the cuts have lasted for a while.
    fn after(mut self, cuts: &[(i32, i32)]) -> Vec<i32> {
        self.cuts = cuts.to_vec();
        self.run(20);
        self.sidelined()
    }

    fn seconds_until_all_return(&mut self) -> usize {
        let seconds = (1..1000).find(|_| {
            self.run(1);
            self.sidelined().is_empty()
        });
        seconds.expect("they return")
    }
}

#[test]
fn one_of_two_nodes_that_lose_each_other_is_sidelined_and_stays_so_under_a_new_controller() {
    let mut cluster = Cluster::new(3, 0);
    cluster.cuts = vec![(2, 3)];
    cluster.run(6);
    let reason = cluster.image.sidelined(BrokerId(3)).expect("sidelined");
    assert_eq!(reason.to_string(), "work is stuck between it and node 2");
    cluster.run(60);
    cluster.judge = Judge::new(PATIENCE_MIN);
    cluster.run(60);
    assert_eq!((cluster.sidelined(), cluster.changes), (vec![3], 1));
    assert_eq!(cluster.nodes[&3].verdict.unable, Some(Unable::Sidelined));
    assert!(!cluster.nodes[&3].verdict.keeps_kafka_clients);
    assert_eq!(cluster.nodes[&2].verdict, Verdict::default());
}

#[test]
fn a_node_returns_after_a_quiet_time_that_doubles_with_each_relapse() {
    let mut cluster = Cluster::new(3, 0);
    for quiet in [5, 10, 20] {
        cluster.cuts = vec![(2, 3)];
        cluster.run(10);
        cluster.cuts.clear();
        assert_eq!(cluster.seconds_until_all_return(), quiet + 1);
    }
}

#[test]
fn the_fewest_nodes_are_sidelined_even_if_the_controller_is_among_them() {
    assert_eq!(Cluster::new(3, 0).after(&[(1, 2)]), [2]);
    assert_eq!(Cluster::new(5, 0).after(&[(2, 4), (2, 5)]), [2]);
    assert_eq!(Cluster::new(5, 0).after(&[(1, 4), (1, 5)]), [1]);
    assert_eq!(Cluster::new(5, 0).after(&[(2, 3), (4, 5)]), [3, 5]);
}

#[test]
fn a_node_that_loses_one_peer_after_another_is_found_out() {
    let mut cluster = Cluster::new(5, 0);
    for (peer, sidelined) in [(4, 4), (5, 2), (3, 2), (4, 2)] {
        cluster.cuts = vec![(2, peer)];
        cluster.run(10);
        assert_eq!(cluster.sidelined(), [sidelined]);
        cluster.cuts.clear();
        cluster.seconds_until_all_return();
    }
}

#[test]
fn a_gateway_goes_before_a_broker_unless_it_is_the_last() {
    assert_eq!(Cluster::new(3, 2).after(&[(2, 4)]), [4]);
    assert_eq!(Cluster::new(3, 2).after(&[(2, 4), (2, 5)]), [2]);
    assert_eq!(Cluster::new(3, 1).after(&[(2, 4)]), [2]);
    assert_eq!(Cluster::new(2, 1).after(&[(2, 3)]), [3]);
}

#[test]
fn the_only_holder_of_a_partition_is_spared_if_another_node_explains_the_cut() {
    let mut cluster = Cluster::new(3, 0);
    cluster.create("scratch", &[3], 1);
    cluster.cuts = vec![(2, 3)];
    cluster.run(20);
    assert_eq!(cluster.sidelined(), [2]);
    cluster.create("other", &[2], 1);
    cluster.run(20);
    assert_eq!(cluster.sidelined(), [2]);
    assert!(cluster.nodes[&2].verdict.keeps_kafka_clients);
}

#[test]
fn a_node_whose_large_packets_vanish_is_found_while_idle_and_stays_sidelined() {
    let mut cluster = Cluster::new(3, 0);
    cluster.narrow = vec![(2, 1), (2, 3)];
    cluster.run(40);
    assert_eq!(cluster.sidelined(), [2]);
    let changes = cluster.changes;
    cluster.run(100);
    assert_eq!((cluster.sidelined(), cluster.changes), (vec![2], changes));
}

#[test]
fn a_wrong_mtu_that_stops_one_connection_first_is_not_blamed_on_its_other_end() {
    let mut cluster = Cluster::new(3, 0);
    cluster.narrow = vec![(2, 1), (2, 3)];
    cluster.cuts = vec![(2, 3)];
    cluster.run(6);
    assert_eq!(cluster.sidelined(), [2]);
}

#[test]
fn full_lines_sideline_a_broker_only_if_they_are_all_its_own() {
    for (full, sidelined) in [
        (&[(1, 2), (3, 2)][..], &[2][..]),
        (&[(2, 1), (2, 3)], &[2]),
        (&[(1, 2), (1, 3)], &[1]),
        (&[(1, 2), (3, 2), (1, 3)], &[]),
    ] {
        let mut cluster = Cluster::new(3, 0);
        cluster.full = full.to_vec();
        cluster.run(15);
        assert_eq!(cluster.sidelined(), sidelined, "{full:?}");
        cluster.full.clear();
        cluster.run(25);
        assert_eq!(cluster.changes, sidelined.len());
        cluster.seconds_until_all_return();
    }
}

#[test]
fn one_full_line_counts_only_while_a_replica_is_out_of_sync() {
    let mut cluster = Cluster::new(3, 0);
    cluster.full = vec![(1, 2)];
    cluster.run(60);
    assert_eq!(cluster.changes, 0);
    // A fence takes the broker out of the ISR.
    let member = cluster.nodes[&2].member;
    cluster.apply(Command::FenceBroker { member });
    cluster.apply(Command::UnfenceBroker { member });
    cluster.run(2);
    assert_eq!(cluster.sidelined(), [2]);
}

#[test]
fn full_lines_are_thin_only_if_together_they_move_far_less_than_another_line() {
    for (brokers, factor, sidelined) in [(3, 2, &[][..]), (3, 9, &[2]), (5, 9, &[]), (5, 17, &[2])]
    {
        let mut cluster = Cluster::new(brokers, 0);
        cluster.trial_rate = factor * FULL_RATE;
        let others = (1..=brokers).filter(|id| *id != 2);
        cluster.full = others.map(|id| (2, id)).collect();
        cluster.run(40);
        assert_eq!(cluster.sidelined(), sidelined, "{brokers}, {factor}");
        assert_eq!(cluster.changes, sidelined.len());
    }
}

#[test]
fn a_node_that_catches_up_on_an_ordinary_line_is_not_sidelined_even_if_it_sends_no_rates() {
    let mut cluster = Cluster::new(3, 0);
    cluster.trial_rate = FULL_RATE;
    cluster.full = vec![(1, 2)];
    let member = cluster.nodes[&2].member;
    cluster.apply(Command::FenceBroker { member });
    cluster.apply(Command::UnfenceBroker { member });
    cluster.run(60);
    assert_eq!(cluster.changes, 0);
    cluster.node(2).meter = None;
    cluster.run(60);
    assert_eq!(cluster.changes, 0);
}

#[test]
fn delays_are_not_compared_with_a_trial_from_after_they_ended() {
    for seconds in 10..20 {
        let mut cluster = Cluster::new(3, 0);
        cluster.trial_rate = FULL_RATE;
        cluster.full = vec![(2, 1), (2, 3)];
        cluster.run(seconds);

        cluster.full.clear();
        cluster.trial_rate = 100 * FULL_RATE;
        cluster.run(15);
        assert_eq!(cluster.changes, 0, "after {seconds} s");
    }
}

#[test]
fn short_delays_between_the_other_brokers_keep_a_broker_in_service() {
    let mut cluster = Cluster::new(3, 0);
    for _ in 0..6 {
        cluster.full = vec![(2, 1), (2, 3)];
        cluster.run(3);
        cluster.full.push((1, 3));
        cluster.run(2);
    }
    assert_eq!(cluster.changes, 0);
}

#[test]
fn a_busy_line_is_cut_only_once_several_probes_have_failed() {
    let mut cluster = Cluster::new(3, 0);
    cluster.trial_rate = FULL_RATE;
    cluster.full = vec![(1, 2), (3, 1), (2, 3), (3, 2)];
    cluster.run(12);
    cluster.full.truncate(2);
    cluster.cuts = vec![(2, 3)];
    cluster.run(5);
    assert_eq!(cluster.nodes[&2].probes.report().stuck, []);
    assert_eq!(cluster.nodes[&3].probes.report().stuck, []);

    cluster.run(10);
    assert_eq!(cluster.sidelined().len(), 1);
}

#[test]
fn delays_are_not_compared_with_a_trial_from_before_they_began() {
    for seconds in 3..12 {
        let mut cluster = Cluster::new(3, 0);
        cluster.full = vec![(3, 1)];
        cluster.run(seconds.min(5));
        cluster.full.clear();
        cluster.run(seconds.saturating_sub(5));
        cluster.judge = Judge::new(PATIENCE_MIN);
        cluster.trial_rate = FULL_RATE;
        cluster.full = vec![(2, 1), (2, 3)];
        cluster.run(15);
        assert_eq!(cluster.changes, 0, "after {seconds} s");
    }
}

#[test]
fn a_cluster_without_delays_sends_no_rates() {
    let mut cluster = Cluster::new(3, 1);
    cluster.run(10);
    for node in cluster.nodes.values() {
        assert_eq!(node.meter.as_ref().and_then(Meter::rates), None);
    }
}

#[test]
fn a_gateway_is_probed_only_once_its_own_reports_are_lost() {
    let mut cluster = Cluster::new(3, 2);
    let probed = cluster.node(1).probes.start_probes(true);
    assert_eq!(probed, [(BrokerId(2), false), (BrokerId(3), false)]);

    let mut cluster = Cluster::new(3, 2);
    cluster.narrow = vec![(4, 1), (4, 2), (4, 3)];
    cluster.run(40);
    assert_eq!(cluster.sidelined(), [4]);
    cluster.narrow.clear();
    cluster.seconds_until_all_return();
}

#[test]
fn a_node_that_stops_and_returns_is_not_sidelined() {
    for seconds in 1..12 {
        let mut cluster = Cluster::new(3, 0);
        cluster.stopped.insert(3);
        cluster.run(seconds);
        cluster.stopped.clear();
        cluster.run(20);
        assert_eq!(cluster.changes, 0, "after {seconds} s");
    }
}

#[test]
fn symptoms_before_a_restart_do_not_count_against_the_next_run() {
    let mut delayed = Cluster::new(3, 0);
    delayed.full = vec![(2, 1), (2, 3)];
    let mut cut = Cluster::new(3, 0);
    cut.cuts = vec![(2, 3)];

    for mut cluster in [delayed, cut] {
        for _ in 0..8 {
            cluster.run(4);
            cluster.register(2, false);
        }
        assert_eq!(cluster.changes, 0, "{:?}", cluster.cuts);

        cluster.run(15);
        assert_eq!(cluster.sidelined().len(), 1, "{:?}", cluster.cuts);
    }
}

#[test]
fn a_disk_is_slow_only_against_those_of_most_peers_and_only_if_it_hurts() {
    for (times, sidelined) in [
        (&[2, 510, 2][..], &[2][..]),
        (&[2, 150, 2], &[]),
        (&[60, 510, 60], &[]),
        (&[500, 510, 490], &[]),
        (&[2, 510, 510], &[]),
        (&[2, 510], &[]),
        (&[2, 510, 2, 2, 900], &[2, 5]),
    ] {
        let mut cluster = Cluster::new(times.len() as i32, 0);
        for (node, sync_ms) in cluster.nodes.values_mut().zip(times) {
            node.sync_ms = *sync_ms;
        }
        cluster.run(30);
        assert_eq!(cluster.sidelined(), sidelined, "{times:?}");
        assert_eq!(cluster.changes, sidelined.len());
    }
}

#[test]
fn a_cut_is_blamed_on_the_end_whose_disk_is_slow_too() {
    let mut cluster = Cluster::new(3, 0);
    cluster.cuts = vec![(2, 3)];
    cluster.run(10);
    cluster.node(2).sync_ms = 510;
    cluster.run(10);
    assert_eq!(cluster.sidelined(), [2]);
    let changes = cluster.changes;
    cluster.run(60);
    assert_eq!(cluster.changes, changes);
}

#[test]
fn a_slow_broker_returns_at_once_if_it_is_needed_and_then_reports_its_symptom() {
    let mut cluster = Cluster::new(3, 0);
    cluster.node(2).sync_ms = 510;
    cluster.run(7);
    let evidence = Sideline::SlowDisk {
        sync_ms: 510,
        peers_sync_ms: 2,
    };
    assert_eq!(cluster.image.sidelined(BrokerId(2)), Some(&evidence));
    assert_eq!(cluster.nodes[&2].verdict, Verdict::default());
    cluster.stopped.insert(3);
    let member = cluster.nodes[&3].member;
    cluster.run(3);
    cluster.apply(Command::FenceBroker { member });
    assert_eq!(cluster.seconds_until_all_return(), 1);
    cluster.run(12);
    assert_eq!(cluster.nodes[&2].verdict.unrelieved, Some(evidence));
}

#[test]
fn a_cut_for_which_nobody_is_sidelined_is_reported() {
    let mut cluster = Cluster::new(3, 0);
    cluster.sidelines_nodes = false;
    cluster.cuts = vec![(2, 3)];
    cluster.run(20);
    let peers = BTreeSet::from([BrokerId(3)]);
    assert_eq!(
        cluster.nodes[&2].verdict.unrelieved,
        Some(Sideline::Cut { peers })
    );
}

#[test]
fn a_node_without_a_controller_judges_itself() {
    let mut cluster = Cluster::new(3, 0);
    cluster.sidelines_nodes = false;
    cluster.cuts = vec![(1, 3)];
    cluster.run(3);
    assert_eq!(cluster.nodes[&3].verdict.unable, Some(Unable::LeftBehind));

    let mut cluster = Cluster::new(5, 0);
    cluster.create("other", &[4, 5, 1], 2);
    cluster.create("scratch", &[5], 1);
    cluster.cuts = vec![(1, 4), (2, 4), (3, 4), (1, 5), (2, 5), (3, 5)];
    cluster.run(5);
    for (id, keeps_kafka_clients) in [(4, false), (5, true)] {
        let verdict = &cluster.nodes[&id].verdict;
        assert_eq!(verdict.unable, Some(Unable::Minority));
        assert_eq!(verdict.keeps_kafka_clients, keeps_kafka_clients);
    }
    assert_eq!(cluster.nodes[&2].verdict.unable, None);
}

#[test]
fn brokers_whose_leaders_answer_serve_without_any_voter() {
    let mut cluster = Cluster::new(3, 0);
    cluster.voters = BTreeSet::from([BrokerId(1)]);
    cluster.create("one", &[2, 3], 2);
    cluster.create("other", &[3, 2], 2);
    cluster.stopped.insert(1);
    cluster.run(30);
    assert_eq!(cluster.nodes[&2].verdict, Verdict::default());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_nodes_in_service_work_with_each_other_whenever_a_majority_can(
        pairs in prop::collection::vec((1..=5, 1..=5), 0..6),
    ) {
        let mut cluster = Cluster::new(5, 0);
        // Only large probes fail, so that the controller hears every node.
        cluster.narrow = pairs.into_iter().filter(|(one, other)| one != other).collect();
        cluster.run(60);
        let works = |nodes: &[i32]| {
            let is_inside = |(one, other): &(i32, i32)| nodes.contains(one) && nodes.contains(other);
            !cluster.narrow.iter().any(is_inside)
        };
        let subsets = (0..32).map(|bits| (1..=5).filter(|id| bits & (1 << (id - 1)) != 0).collect::<Vec<i32>>());
        let largest = subsets.filter(|nodes| works(nodes)).map(|nodes| nodes.len()).max();
        let sidelined = cluster.sidelined();
        let in_service: Vec<i32> = (1..=5).filter(|id| !sidelined.contains(id)).collect();
        prop_assert!(in_service.len() >= 3);
        if largest >= Some(3) {
            prop_assert!(works(&in_service));
            prop_assert_eq!(Some(in_service.len()), largest);
        }
        let changes = cluster.changes;
        cluster.run(60);
        prop_assert_eq!(cluster.changes, changes);
    }
}
