//! The MQTT side of an append to a partition that this node leads, whichever node sent the append.
//! Session ownership and the route are checked before the append, and a retained message is
//! recorded afterwards.

use std::sync::Arc;

use mainstem_broker_core::{
    Core,
    routing::{
        AccessTicket, Appender, Enqueued, FollowUp, Leader,
        wire::{Item, Payload},
    },
};
use mainstem_broker_mapping::{is_at_most_once, is_retained};
use mainstem_broker_mqtt_base::{append_error, drops::Dropped};
use mainstem_broker_mqtt_retained::{Pending, Retained};
use mainstem_broker_mqtt_routes::RouteFence;
use mainstem_env::BoxFuture;
use mainstem_log::{AppendChain, AppendError, Partition, Qos2Id};
use mainstem_record::{Offset, PartitionId};
use uuid::Uuid;

use crate::{
    delivery::Deliverer,
    links::LINK_CLIENT_PREFIX,
    metrics::MqttMetrics,
    publish::birth_mark::{self, BIRTH_BIT},
    restore_fence,
    rules::Rules,
    session::store::{Sessions, admission::Admission, batch::SharedBatch, fence::Fence},
};

/// Checks and appends MQTT publishes and session records on the partition's leader. The appends
/// come from the forwarding queues, or are this node's own session records.
pub(crate) struct LeaderAppends {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    pub(crate) delivery: Arc<Deliverer>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) routes: Arc<RouteFence>,
}

// === impl LeaderAppends ===

impl LeaderAppends {
    /// Checks MQTT publishes or session records on the partition's leader, and enqueues them for
    /// appending in order. Nothing is enqueued after the first transient failure, so that no item
    /// overtakes the retry.
    pub(super) async fn enqueue_items(
        &self,
        id: PartitionId,
        items: &[&Item],
        chain: Option<&AppendChain>,
    ) -> Vec<Enqueued> {
        let mut appends = Vec::with_capacity(items.len());
        let mut has_led = false;
        if let Some((partition, mut admission)) = self.lead(id).await {
            has_led = true;
            let mut fence = Fence::new(&self.sessions, &partition);
            while let Some(item) = items.get(appends.len()) {
                if let Some(admission) = &mut admission
                    && let waiting = &items[appends.len()..]
                    && let Some(batch) =
                        SharedBatch::admit(admission, self.rules.as_deref(), waiting)
                {
                    // The batch is small and well formed, so every failure is worth a retry.
                    let Ok(tickets) = Box::pin(batch.enqueue(&self.core, &partition, chain)).await
                    else {
                        break;
                    };
                    appends.extend(tickets.into_iter().map(|ticket| Enqueued {
                        ticket: Ok(ticket),
                        follow_up: None,
                    }));
                    continue;
                }

                let append = if let Some(run) = restore_fence::run_of(item) {
                    fence.release();
                    Box::pin(self.enqueue_restored(&partition, item, chain, run)).await
                } else if let Some(admission) = &mut admission {
                    self.enqueue_records(&partition, item, chain, admission)
                        .await
                } else {
                    self.enqueue_item(&partition, item, chain, &mut fence).await
                };
                if append.is_to_be_retried() {
                    break;
                }
                appends.push(append);
            }
        }

        if appends.len() < items.len() {
            // The remaining items have not reached the log. QoS 0 publishes follow a leadership
            // that has moved, but do not wait for a leader that accepts no appends.
            let error = if has_led && matches!(self.core.routing.leader(id), Leader::Here(_)) {
                AppendError::NotLeader
            } else {
                AppendError::NotLeaderUnwritten
            };
            appends.resize_with(items.len(), || failed(error));
        }
        appends
    }

    /// Returns the partition if this node leads it. For a partition of `__mqtt_sessions`, also
    /// waits for the right to admit records.
    async fn lead(&self, id: PartitionId) -> Option<(Partition, Option<Admission<'_>>)> {
        let Leader::Here(partition) = self.core.routing.leader(id) else {
            return None;
        };
        if id != self.sessions.store.partition_id(id.index) {
            return Some((partition, None));
        }
        let admission = self.sessions.admission(id.index, &partition).await;
        // The wait may have outlasted a failover.
        let Leader::Here(partition) = self.core.routing.leader(id) else {
            return None;
        };
        Some((partition, Some(admission.ok()?)))
    }

    /// Appends records of a backup, after checking that the restore `run` may still write.
    async fn enqueue_restored(
        &self,
        partition: &Partition,
        item: &Item,
        chain: Option<&AppendChain>,
        run: Uuid,
    ) -> Enqueued {
        if let Err(error) = restore_fence::check_run(&self.core, run).await {
            return failed(error);
        }
        let ticket = partition.append_in(chain, item.append()).await;
        Enqueued {
            ticket: ticket.map(AccessTicket::Local),
            follow_up: None,
        }
    }

    /// Appends session records to a partition of `__mqtt_sessions`, after checking that the sender
    /// owns the session.
    async fn enqueue_records(
        &self,
        partition: &Partition,
        item: &Item,
        chain: Option<&AppendChain>,
        admission: &mut Admission<'_>,
    ) -> Enqueued {
        if let Some(guard) = &item.guard
            && let Err(error) = admission
                .admit(self.rules.as_deref(), partition, guard, &item.payload)
                .await
        {
            return failed(error);
        }
        let ticket = partition.append_in(chain, item.append()).await;
        Enqueued {
            ticket: ticket.map(AccessTicket::Local),
            follow_up: None,
        }
    }

    async fn enqueue_item(
        &self,
        partition: &Partition,
        item: &Item,
        chain: Option<&AppendChain>,
        fence: &mut Fence<'_>,
    ) -> Enqueued {
        let (is_retained, is_birth) = match &item.payload {
            Payload::Record { attributes, .. } => {
                (is_retained(*attributes), attributes & BIRTH_BIT != 0)
            }
            Payload::Burst { .. } | Payload::Records(_) => (false, false),
        };

        let mut pending = None;
        let mut _turn = None;
        if is_retained || is_birth {
            // The first retained publish to a partition takes long.
            fence.release();
            let begun = if is_retained {
                Box::pin(self.retained.begin(partition)).await
            } else {
                Ok(Box::pin(self.retained.begin_birth(partition)).await)
            };
            match begun {
                Ok(begun) => {
                    _turn = Some(Box::pin(pending.insert(begun).turn(&item.append())).await);
                }
                Err(_) => return failed(AppendError::NotLeader),
            }
        }

        if let Some(guard) = &item.guard
            && let Err(error) = fence.check(guard).await
        {
            if let Some(pending) = pending {
                pending.cancel();
            }

            // A link's next owner gets the message from the remote again.
            let is_of_link = guard.client.starts_with(LINK_CLIENT_PREFIX);
            if error == AppendError::InvalidProducerEpoch && !is_of_link {
                let count = match &item.payload {
                    Payload::Burst { records, .. } => records.len() as u64,
                    Payload::Record { .. } | Payload::Records(_) => 1,
                };
                self.metrics.drops.record(
                    Dropped::Fenced,
                    &guard.client,
                    count,
                    &append_error(&error),
                );
            }
            return failed(error);
        }

        let follow_up = pending.map(|pending| store_entry(pending, item));
        let mut append = item.append();
        if is_birth {
            birth_mark::remove(&mut append);
        }
        let routed = item.routed.as_ref();
        let ticket = self
            .routes
            .append(partition, chain, append, routed)
            .await
            .map(AccessTicket::Local);
        Enqueued { ticket, follow_up }
    }
}

impl Appender for LeaderAppends {
    fn is_closing(&self) -> bool {
        self.sessions.is_closing()
    }

    fn is_unverifiable(&self, item: &Item) -> bool {
        let is_publish = !matches!(item.payload, Payload::Records(_));
        let guard = item
            .guard
            .as_ref()
            .filter(|guard| !guard.client.starts_with(LINK_CLIENT_PREFIX));
        is_publish && guard.is_some_and(|guard| self.sessions.is_offline(&guard.client))
    }

    fn enqueue<'a>(
        &'a self,
        partition: PartitionId,
        items: &'a [&'a Item],
        chain: &'a AppendChain,
    ) -> BoxFuture<'a, Vec<Enqueued>> {
        Box::pin(self.enqueue_items(partition, items, Some(chain)))
    }

    fn read_qos2(
        &self,
        partition: PartitionId,
        from: Offset,
    ) -> BoxFuture<'_, Option<(Vec<Qos2Id>, Offset)>> {
        Box::pin(self.delivery.read_qos2(partition, from))
    }
}

/// Returns the step after the append of a retained publish, which delays the answer until the entry
/// in `__mqtt_retained` is durable. A QoS 0 publish succeeds even if the leadership moves first,
/// because a retry would store the record twice, and the next leader derives the entry from the log.
fn store_entry(pending: Pending, item: &Item) -> FollowUp {
    let may_repeat = match item.payload {
        Payload::Record { attributes, .. } => !is_at_most_once(attributes),
        Payload::Burst { .. } | Payload::Records(_) => true,
    };
    Box::new(move |appended| {
        Box::pin(async move {
            let stored = pending.stored_at(appended.base_offset).await;
            if stored.is_err() && may_repeat {
                return Err(AppendError::NotLeader);
            }
            Ok(appended)
        })
    })
}

fn failed(error: AppendError) -> Enqueued {
    Enqueued {
        ticket: Err(error),
        follow_up: None,
    }
}
