//! The totals of online and offline sessions, and of the messages that wait for offline sessions.
//!
//! An offline session is only a cursor in the log, so counting its messages takes a look-up in the
//! index of MQTT topics. That is too slow for a request that covers a fleet. Each node therefore
//! counts its offline sessions in a paced background pass, and a request adds up the last results.
//!
//! The pass leaves out dormant sessions, and reads nothing from the object store. It keeps no
//! decoded batches either, which would fill the cache of every node that has offline sessions, and
//! would help only a fleet that returns at that moment. A session's messages in flight count too,
//! because those are sent again.

use std::{sync::Arc, time::Duration};

use mainstem_admin_types::mqtt::{Fleet, FleetWaiting};
use mainstem_broker_core::gauges::count;
use mainstem_env::{BoxFuture, metric};
use parking_lot::Mutex;
use prometheus::IntGauge;
use serde::{Deserialize, Serialize};

use super::{
    MqttAdmin,
    backlog::{BacklogCounter, Purpose},
    inputs::CountInputs,
    offline::OfflineSessions,
    pacer::Pacer,
    rpc::{Answer, Request},
    sessions::SessionAdmin,
};

/// The pause between two background scans that count the messages waiting for this node's offline
/// sessions.
const PASS_PAUSE: Duration = Duration::from_secs(5);
/// The factor by which each pause of the background count of waiting messages exceeds the work
/// before it, which limits the count to about 5% of a thread.
const REST_FACTOR: u32 = 20;

/// The result of one background scan that counts the messages waiting for this node's offline MQTT
/// sessions.
#[derive(Clone, Copy, Default)]
struct Pass {
    /// The node's monotonic time at which this count of the messages waiting for offline sessions
    /// began.
    began: Duration,
    /// The number of this node's offline sessions for which the scan found at least one waiting
    /// message.
    sessions: u64,
    messages: u64,
    /// The number of this node's offline sessions whose waiting messages the scan could not count
    /// completely.
    uncounted: u64,
    /// The number of this node's dormant sessions, which the other figures leave out.
    dormant: usize,
}

/// Counts the messages that wait for this node's offline sessions.
pub(crate) struct WaitingTotals {
    /// The latest finished count of the messages that wait for this node's offline sessions. `None`
    /// until the first count has finished.
    last: Mutex<Option<Pass>>,
    sessions: IntGauge,
    messages: IntGauge,
    uncounted: IntGauge,
}

/// One node's numbers of online and offline MQTT sessions and of waiting messages, which are summed
/// into a [`Fleet`].
#[derive(Serialize, Deserialize)]
pub(crate) struct NodeFleet {
    online: usize,
    offline: usize,
    dormant: usize,
    waiting: Option<FleetWaiting>,
}

async fn run_pass(admin: &SessionAdmin) -> (Pass, CountInputs) {
    let env = &admin.core.env;
    let mut pass = Pass {
        began: env.now(),
        ..Pass::default()
    };
    let mut counter = BacklogCounter::new(admin, Purpose::Totals);
    let mut offline = OfflineSessions::new(&admin.sessions);
    let mut pacer = Pacer::new(env, REST_FACTOR);

    while let Some(entries) = offline.step_recent(&mut counter.inputs) {
        for entry in entries {
            let waiting = counter.waiting(&entry).await;
            pass.messages += waiting.messages;
            if waiting.messages > 0 {
                pass.sessions += 1;
            }
            if !waiting.complete {
                pass.uncounted += 1;
            }
            pacer.rest().await;
        }
        pacer.rest().await;
    }

    pass.dormant = offline.dormant;
    (pass, counter.inputs)
}

// === impl WaitingTotals ===

impl WaitingTotals {
    /// Registers the gauges of the messages that wait for this node's offline sessions, and starts
    /// the background task that counts those messages.
    pub(crate) fn start(admin: &Arc<SessionAdmin>) -> Result<Arc<Self>, prometheus::Error> {
        let registry = &admin.core.registry;
        let totals = Arc::new(Self {
            last: Mutex::new(None),
            sessions: metric!(registry, IntGauge "mainstem_mqtt_offline_waiting_sessions",
                "Offline MQTT sessions of this node for which a message waits, except those that \
                 have been offline for over 7 days.")?,
            messages: metric!(registry, IntGauge "mainstem_mqtt_offline_waiting_messages",
                "Unsent and unacknowledged messages of QoS 1 and 2 that wait for the offline MQTT \
                 sessions of this node, except those that have been offline for over 7 days.")?,
            uncounted: metric!(registry, IntGauge "mainstem_mqtt_offline_uncounted_sessions",
                "Offline MQTT sessions of this node for which more messages may wait than were \
                 counted.")?,
        });
        let refresh = totals.clone().refresh(admin.clone());
        let stop = admin.core.stop.clone();
        admin.core.spawn("mqtt waiting totals", async move {
            stop.run_until_cancelled(refresh).await;
        });
        Ok(totals)
    }

    async fn refresh(self: Arc<Self>, admin: Arc<SessionAdmin>) {
        let mut last: Option<(Pass, CountInputs)> = None;
        loop {
            admin.core.env.sleep_until_tick(PASS_PAUSE).await;
            let began = admin.core.env.now();
            let pass = match &last {
                Some((pass, inputs)) if inputs.are_current(&admin).await => Pass { began, ..*pass },
                _ => last.insert(Box::pin(run_pass(&admin)).await).0,
            };
            self.sessions.set(count(pass.sessions));
            self.messages.set(count(pass.messages));
            self.uncounted.set(count(pass.uncounted));
            *self.last.lock() = Some(pass);
        }
    }
}

// === impl MqttAdmin ===

impl MqttAdmin {
    /// Returns the cluster's numbers of online and offline MQTT sessions, and of the messages that
    /// wait for offline sessions. The cost does not depend on the number of sessions.
    pub fn fleet(&self) -> BoxFuture<'_, Fleet> {
        Box::pin(async move {
            let answers = self
                .ask_all(Request::Fleet)
                .await
                .of(|answer| match answer {
                    Answer::Fleet(part) => Some(part),
                    _ => None,
                });

            let parts = || answers.answered.iter().map(|(_, part)| part);
            let nothing = FleetWaiting {
                devices: 0,
                messages: 0,
                complete: answers.unreachable.is_empty(),
                age_ms: 0,
            };
            let waiting = parts().try_fold(nothing, |sum, part| {
                let waiting = part.waiting?;
                Some(FleetWaiting {
                    devices: sum.devices + waiting.devices,
                    messages: sum.messages + waiting.messages,
                    complete: sum.complete && waiting.complete,
                    age_ms: sum.age_ms.max(waiting.age_ms),
                })
            });

            Fleet {
                online: parts().map(|part| part.online).sum(),
                offline: parts().map(|part| part.offline).sum(),
                dormant: parts().map(|part| part.dormant).sum(),
                waiting,
                unreachable: answers.unreachable,
            }
        })
    }

    pub(super) fn own_fleet(&self) -> NodeFleet {
        let parts = &self.0;
        let last = *parts.waiting.last.lock();
        let waiting = last.map(|pass| {
            let age = parts.core.env.now().saturating_sub(pass.began);
            FleetWaiting {
                devices: pass.sessions,
                messages: pass.messages,
                complete: pass.uncounted == 0,
                age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            }
        });
        let sessions = &parts.sessions.sessions;
        let offline = sessions.offline_count();
        NodeFleet {
            online: sessions.online.len(),
            offline,
            dormant: last.map_or(0, |pass| pass.dormant).min(offline),
            waiting,
        }
    }
}
