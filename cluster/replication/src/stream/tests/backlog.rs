//! A follower that catches up in one partition, while it is in sync in another.

use std::time::Duration;

use mainstem_env::Env;
use mainstem_log::{Ack, Flush, Partition};
use mainstem_simulation::{HostId, LinkOptions, World, run};

use super::node::{Node, Start, equal, member, produce, segment, until};

/// 20 Mbit/s.
const THIN_BYTES_PER_SECOND: u32 = 2_500_000;
const BACKLOG_BYTES: usize = 10_000_000;
/// The time in which the backlog alone passes the thin line.
const BACKLOG_TIME: Duration = Duration::from_secs(4);
const NO_CACHE: usize = 64 << 10;
const WHOLE_CACHE: usize = 256 << 20;

/// A leader with a backlog for a follower that has just begun to follow.
struct Return {
    env: Env,
    /// The leader's log of the partition in which the follower is not in sync.
    lagging: Partition,
    /// The leader's log of the partition in which the follower is in sync.
    live: Partition,
    follower: Node,
    _leader: Node,
}

impl Return {
    async fn start(world: &World, start: Start, batch_bytes: usize) -> Self {
        let leader = Node::start(world, 1, 1, start).await;
        let follower = Node::start(world, 2, 1, Start::default()).await;
        let members = [member(1, 1), member(2, 1)];
        let mut alone = segment(0, 0, 0, &members);
        alone.isr.remove(&member(2, 1));
        alone.min_insync = 1;
        let (alone, both) = ([alone], [segment(1, 0, 0, &members)]);

        let lagging = leader.open(0, &alone, Flush::Os).await;
        for _ in 0..BACKLOG_BYTES / batch_bytes {
            append(&lagging, batch_bytes).await;
        }
        let live = leader.open(1, &both, Flush::Os).await;
        follower.open(1, &both, Flush::Os).await;
        append(&live, 10).await;
        follower.open(0, &alone, Flush::Os).await;

        Self {
            env: leader.process.env.clone(),
            lagging,
            live,
            follower,
            _leader: leader,
        }
    }

    fn has_caught_up(&self) -> bool {
        self.follower.part(0).ends().log_end == self.lagging.ends().log_end
    }

    /// Makes live appends until the follower has caught up. Returns their longest latency.
    async fn longest_live_append(&self) -> Duration {
        let mut longest = Duration::ZERO;
        while !self.has_caught_up() {
            let began = self.env.now();
            append(&self.live, 100).await;
            longest = longest.max(self.env.now() - began);
            self.env.sleep(Duration::from_millis(20)).await;
        }
        longest
    }
}

async fn append(log: &Partition, bytes: usize) {
    produce(log, bytes, Ack::Durable).await.await.unwrap();
}

fn narrow(world: &World) {
    let rate = Some(THIN_BYTES_PER_SECOND);
    world.net().set_bandwidth(HostId(1), HostId(2), rate);
}

fn with_cache(tail_cache_bytes: usize) -> Start {
    Start {
        tail_cache_bytes,
        ..Start::default()
    }
}

#[test]
fn live_appends_go_before_a_backlog_that_still_fills_a_thin_line() {
    for (cache_bytes, batch_bytes) in [
        (NO_CACHE, 1_000_000),
        (NO_CACHE, 20_000),
        (WHOLE_CACHE, 1_000_000),
    ] {
        run(50, |world| async move {
            narrow(&world);
            let scene = Return::start(&world, with_cache(cache_bytes), batch_bytes).await;

            let began = scene.env.now();
            let longest = scene.longest_live_append().await;
            let took = scene.env.now() - began;
            assert!(longest < Duration::from_millis(60), "{longest:?}");
            assert!(took < BACKLOG_TIME * 11 / 10, "{took:?}");
            equal(&world, &scene.lagging, &scene.follower.part(0)).await;
            let resumed = scene
                .follower
                .metric("mainstem_replication_resumed_total", "");
            assert_eq!(resumed, 0, "no frame was overtaken");
        });
    }
}

#[test]
fn a_backlog_passes_a_long_line_about_as_fast_as_whole_frames_do() {
    let time_to_catch_up = |sends_whole_frames| {
        run(52, move |world| async move {
            world.net().set_links(LinkOptions {
                delay: Duration::from_millis(10),
                ..LinkOptions::default()
            });
            let start = Start {
                sends_whole_frames,
                ..with_cache(NO_CACHE)
            };
            let scene = Return::start(&world, start, 100_000).await;

            let began = scene.env.now();
            until(&world, || scene.has_caught_up()).await;
            scene.env.now() - began
        })
    };
    let (sliced, whole) = (time_to_catch_up(false), time_to_catch_up(true));
    assert!(sliced < whole * 11 / 10, "{sliced:?} and {whole:?}");
}

/// A producer of the live partition keeps the line full, and the backlog grows by a third of the
/// line's rate.
#[test]
fn a_follower_catches_up_although_live_appends_fill_the_line() {
    run(53, |world| async move {
        narrow(&world);
        let scene = Return::start(&world, with_cache(NO_CACHE), 40_000).await;

        let filling = async {
            loop {
                let batch = || append(&scene.live, 200_000);
                tokio::join!(batch(), batch(), batch());
            }
        };
        let growing = async {
            loop {
                append(&scene.lagging, 40_000).await;
                scene.env.sleep(Duration::from_millis(50)).await;
            }
        };
        // Twenty records are the appends of one second.
        let lag = || scene.lagging.ends().log_end.0 - scene.follower.part(0).ends().log_end.0;
        let caught_up = until(&world, || lag() < 20);
        tokio::select! {
            biased;
            caught_up = scene.env.timeout(12 * BACKLOG_TIME, caught_up) => {
                assert!(caught_up.is_ok(), "{} records behind", lag());
            }
            _ = async { tokio::join!(filling, growing) } => {}
        }
    });
}

#[test]
fn a_connection_that_breaks_between_two_slices_loses_and_repeats_nothing() {
    run(54, |world| async move {
        narrow(&world);
        let scene = Return::start(&world, with_cache(NO_CACHE), 1_000_000).await;

        scene.env.sleep(Duration::from_millis(1000)).await;
        world.net().cut(HostId(1), HostId(2));
        scene.env.sleep(Duration::from_secs(5)).await;
        assert!(!scene.has_caught_up());

        world.net().heal(HostId(1), HostId(2));
        equal(&world, &scene.lagging, &scene.follower.part(0)).await;
    });
}
