//! Copies of sealed segments on a line that other traffic shares.

use std::time::Duration;

use mainstem_record::Offset;
use mainstem_simulation::{HostId, run};

use super::{
    check,
    node::{Meta, partition},
    three,
};

/// 20 Mbit/s.
const THIN_BYTES_PER_SECOND: u32 = 2_500_000;
const SEGMENT_BYTES: usize = 2_500_000;

/// Copies `count` segments, while small reads use the same connection. Returns the time of the
/// copies, and the longest latency of a read.
fn copy_beside_reads(count: u64) -> (Duration, Duration) {
    run(1, move |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        nodes[0].produce(10).await;
        nodes[0].seal().await;
        for _ in 0..count {
            nodes[0].produce(SEGMENT_BYTES).await;
            nodes[0].seal().await;
        }

        let rate = Some(THIN_BYTES_PER_SECOND);
        world.net().set_bandwidth(HostId(1), HostId(2), rate);
        let copier = &nodes[1];
        let env = &copier.process.env;
        copier.follow().await;

        let copied_bytes = || copier.metric("mainstem_repair_copied_bytes_total");
        while copied_bytes() == 0 {
            env.sleep(Duration::from_millis(1)).await;
        }
        let began = env.now();
        let mut longest = Duration::ZERO;
        while super::copies_of(copier) <= count {
            let asked_at = env.now();
            let read = copier.repair.read_remote(partition(), Offset(0), 100);
            assert_eq!(read.await.unwrap().next, Offset(1));
            longest = longest.max(env.now() - asked_at);
            env.sleep(Duration::from_millis(20)).await;
        }

        let took = env.now() - began;
        check(&meta, &nodes).await;
        (took, longest)
    })
}

#[test]
fn copies_fill_a_thin_line_but_delay_other_traffic_little() {
    for count in [1, 6] {
        let (took, longest) = copy_beside_reads(count);
        assert!(longest < Duration::from_millis(100), "{count}: {longest:?}");
        let line_time = Duration::from_secs(count);
        assert!(took < line_time * 12 / 10, "{count}: {took:?}");
    }
}
