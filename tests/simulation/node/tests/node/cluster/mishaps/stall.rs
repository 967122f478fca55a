//! A node that stalls with publishes in hand, while their client moves on.
//!
//! The node is paused, with its packets held, until the client has published a newer value
//! elsewhere.

use std::time::Duration;

use mainstem_simulation::{Fault, Step};

use super::Mishaps;
use crate::{
    actors::{RETAINED, Roamer},
    cluster::{clients::PATIENCE, placement::host_of},
    node::Node,
};

/// The node reads a publish within this time, unless another fault hits it.
const TAKES: Duration = Duration::from_millis(50);
/// Another node waits up to 8 s for the stalled one.
const MOVES: Duration = Duration::from_secs(12);
/// The node sends what it holds within this time after its return.
const RETURNS: Duration = Duration::from_secs(2);

/// The publishes that a node has rejected as a leader because their client had moved on.
fn fenced(node: &Node) -> u64 {
    let families = node.registry().gather();
    let dropped = families
        .iter()
        .filter(|it| it.name() == "mainstem_mqtt_dropped_total");
    let mut dropped = dropped.flat_map(|family| family.get_metric());
    let fenced = dropped.find(|it| it.get_label().iter().any(|label| label.value() == "fenced"));
    fenced.expect("the metric").get_counter().get_value() as u64
}

// === impl Mishaps ===

impl Mishaps<'_> {
    /// Stalls nodes until the client has had a newer value acknowledged during a stall.
    pub(super) async fn stall(&mut self) {
        let mut roamer = self.roamer.lock().await;
        while Box::pin(self.try_stall(&mut roamer)).await.is_none() {
            self.wait("the client does not move from a stalled node")
                .await;
        }
        self.count("stall with publishes in hand", 1);
    }

    async fn try_stall(&mut self, roamer: &mut Roamer) -> Option<()> {
        let (env, hosts) = (&self.door.clients, self.run.nodes.borrow().hosts());
        let at = self.dice.index(hosts.len());
        let (host, door) = (hosts[at], self.door.each().nth(at)?);
        let mut mqtt = env
            .timeout(PATIENCE / 5, roamer.replace(&door))
            .await
            .ok()?;
        // A leader has no publish in hand: it appends at once.
        let node = self.node(host)?;
        let leader = node.broker.image().topic(RETAINED)?.partitions[0]
            .active()?
            .leader;
        if host_of(leader) == host {
            return None;
        }
        let apply = |fault, begins| {
            let at = Duration::ZERO;
            self.run
                .nodes
                .borrow_mut()
                .apply(Step { at, fault, begins });
        };
        let others = || hosts.iter().filter(|other| **other != host);
        others().for_each(|to| apply(Fault::Hold(host, *to), true));
        let living = self.run.nodes.borrow().living();
        let all_fenced = || living.iter().map(|(.., node)| fenced(node)).sum::<u64>();
        let before = all_fenced();
        let sent = roamer
            .send(&mut mqtt)
            .await
            .and(roamer.send(&mut mqtt).await);
        env.sleep(TAKES).await;
        apply(Fault::Pause(host), true);
        drop(mqtt);
        let next = self
            .door
            .each()
            .nth((at + 1 + self.dice.index(hosts.len() - 1)) % hosts.len())?;
        let moved = env.timeout(MOVES, roamer.replace(&next)).await;
        apply(Fault::Pause(host), false);
        others().for_each(|to| apply(Fault::Hold(host, *to), false));
        env.sleep(RETURNS).await;
        self.count(super::FENCED, all_fenced() - before);
        (sent.is_ok() && moved.is_ok()).then_some(())
    }
}
