//! Keeps the number of replication rounds low when quiet clients publish to several leaders.
//!
//! Each leader makes one round for each pass of its [`Pacer`], and a round wakes all its followers and
//! consumers. So this node counts the leaders that its quiet clients publish to, and stretches its
//! period by their number while it is very busy. With several leaders, each pass also ends the wait of
//! the forwarded appends in all shards, so that they share the round (decision 0100).

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use mainstem_config::Config;
use mainstem_env::Pacer;
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::node::LocalNode;

/// The number of publishes after which their leaders are counted.
const SAMPLE_PUBLISHES: usize = 256;
/// The longest period of passes by which forwarding is timed. A PUBACK can then take four periods.
/// If that reached 100 ms, a busy client that awaits each PUBACK would count as quiet forever.
const PACED_PERIOD_MAX: Duration = Duration::from_millis(10);

/// The timing of this node's forwarded and local appends for quiet clients.
pub(crate) struct Rounds {
    node: Arc<LocalNode>,
    /// The pacer of this node's MQTT sockets, if there is one.
    pacer: OnceLock<Pacer>,
    /// The publishes for each leader since the last count.
    sample: Mutex<BTreeMap<BrokerId, usize>>,
    /// True if the last count has found several leaders.
    is_spread: watch::Sender<bool>,
}

// === impl Rounds ===

impl Rounds {
    pub(super) fn new(node: Arc<LocalNode>) -> Arc<Self> {
        Arc::new(Self {
            node,
            pacer: OnceLock::new(),
            sample: Mutex::default(),
            is_spread: watch::Sender::new(false),
        })
    }

    /// Times the rounds by the passes of `pacer`. Only the first call has an effect.
    pub(crate) fn follow(self: &Arc<Self>, pacer: &Pacer) {
        if self.pacer.set(pacer.clone()).is_err() || self.node.peers.is_none() {
            return;
        }
        let rounds = self.clone();
        let pacer = pacer.clone();
        self.node.spawn("rounds", async move {
            let stop = &rounds.node.stop;
            stop.run_until_cancelled(rounds.announce_passes(&pacer))
                .await;
        });
    }

    /// Tells the log of each pass while there are several leaders. With one leader, the pass's own
    /// publishes end the wait of the forwarded ones.
    async fn announce_passes(&self, pacer: &Pacer) {
        let mut is_spread = self.is_spread.subscribe();
        while is_spread.wait_for(|is_spread| *is_spread).await.is_ok() {
            pacer.next_pass().await;
            // The pass's own publishes must reach the shards first, to share the batches.
            self.node.env.run_last().await;
            if let Some(period) = self.period() {
                // The next pass may be late, and a write before it would make another round.
                self.node.log.end_deferral(period * 3 / 2);
            }
        }
    }

    /// Counts publishes of quiet clients that go to `leader`.
    pub(super) fn count(&self, leader: BrokerId, publishes: usize) {
        if publishes == 0 {
            return;
        }
        let Some(pacer) = self.pacer.get() else {
            return;
        };

        let mut sample = self.sample.lock();
        *sample.entry(leader).or_default() += publishes;
        if sample.values().sum::<usize>() < SAMPLE_PUBLISHES {
            return;
        }

        let leaders = count_leaders(&std::mem::take(&mut *sample));
        pacer.stretch(stretch(&self.node.config, leaders));
        self.is_spread.send_replace(leaders > 1);
    }

    /// Returns the period of this node's passes, or `None` if forwarding is not timed by passes now.
    pub(super) fn period(&self) -> Option<Duration> {
        forwarding_period(self.pacer.get()?.busy_period()?)
    }

    /// Handles a leader's response to publishes of quiet clients. A replication frame usually arrives
    /// with it, and a pass that starts now shares its write with that frame's ack. Several leaders
    /// would only pull the passes back and forth.
    pub(super) fn answered(&self) {
        if let Some(pacer) = self.pacer.get()
            && self.period().is_some()
            && !*self.is_spread.borrow()
        {
            pacer.prompt();
        }
    }
}

/// Returns the number of leaders in `sample`, if each had as many publishes as the busiest. So a
/// trickle of publishes to another leader does not count.
fn count_leaders(sample: &BTreeMap<BrokerId, usize>) -> u32 {
    let total: usize = sample.values().sum();
    let most = sample.values().copied().max().unwrap_or(0).max(1);
    u32::try_from((total + most / 2) / most).unwrap_or(u32::MAX)
}

/// Returns the factor by which a very busy node's period grows for this number of leaders. A period
/// that the operator has set does not grow.
fn stretch(config: &Config, leaders: u32) -> u32 {
    if config.is_set("mqtt.linger.ms") {
        return 1;
    }
    let period = Duration::from_millis(config.mqtt.linger_ms);
    let fitting = (1..=leaders).take_while(|factor| period * *factor <= PACED_PERIOD_MAX);
    fitting.last().unwrap_or(1)
}

/// Returns the period of a busy pacer, unless that period is too long for a response to wait.
fn forwarding_period(period: Duration) -> Option<Duration> {
    (period <= PACED_PERIOD_MAX).then_some(period)
}

#[cfg(test)]
mod tests {
    use mainstem_config::{Sources, load};

    use super::*;

    /// Returns the factor of the period, for these numbers of publishes to different leaders.
    fn factor(publishes: &[usize]) -> u32 {
        let sample = (1..).map(BrokerId).zip(publishes.iter().copied());
        stretch(&Config::default(), count_leaders(&sample.collect()))
    }

    #[test]
    fn the_period_grows_with_the_leaders_that_have_a_real_share() {
        assert_eq!(factor(&[256]), 1);
        assert_eq!(factor(&[10, 236, 10]), 1);
        assert_eq!(factor(&[6, 120, 130]), 2);
        assert_eq!(factor(&[75, 95, 86]), 3);
        assert_eq!(factor(&[32; 8]), 3);
    }

    #[test]
    fn a_period_that_is_set_does_not_grow_even_if_it_equals_the_default() {
        let sources = Sources {
            flags: vec![("mqtt.linger.ms".into(), "3".into())],
            ..Sources::default()
        };
        assert_eq!(stretch(&load(sources).unwrap(), 3), 1);
    }

    #[test]
    fn no_response_lingers_for_a_period_above_ten_milliseconds() {
        let ms = Duration::from_millis;
        assert_eq!(forwarding_period(ms(10)), Some(ms(10)));
        assert_eq!(forwarding_period(ms(11)), None);
    }
}
