//! The MQTT side of an append to a partition that this node leads, whichever node it came from:
//! session ownership is checked before it, and a retained message is recorded after it.

use std::sync::Arc;

use mainstem_env::BoxFuture;
use mainstem_log::{AppendError, Partition};
use mainstem_record::PartitionId;

use super::{hub::Hub, mapping::is_retained, retained::Pending, session::Admission};
use crate::routing::{
    AccessTicket, Appender, Enqueued, Leader, Then, is_undecided,
    wire::{Item, What},
};

/// An enqueued append, and the retained message that comes of it.
pub(super) struct LocalAppend {
    pub(super) ticket: Result<AccessTicket, AppendError>,
    retained: Option<Pending>,
}

// === impl Hub ===

impl Hub {
    /// Enqueues `items`, in order.
    pub(super) async fn enqueue_items(
        &self,
        id: PartitionId,
        items: Vec<Item>,
    ) -> Vec<LocalAppend> {
        let mut appends = Vec::with_capacity(items.len());
        let mut admission = None;
        let mut is_led = true;
        if id == self.sessions.store.partition_id(id.index)
            && let Leader::Here(partition) = self.core.leader(id)
        {
            let owners = &self.sessions.owners;
            admission = owners.admission(id.index, &partition).await.ok();
            is_led = admission.is_some();
        }
        for item in items {
            let append = match (self.core.leader(id), is_led) {
                (Leader::Here(partition), true) => {
                    self.enqueue_item(&partition, item, admission.as_mut())
                        .await
                }
                _ => LocalAppend::failed(AppendError::NotLeader),
            };
            // What comes behind one that may be tried again must not overtake it.
            is_led &= !matches!(append.ticket, Err(AppendError::NotLeader));
            appends.push(append);
        }
        appends
    }

    async fn enqueue_item(
        &self,
        partition: &Partition,
        item: Item,
        admission: Option<&mut Admission<'_>>,
    ) -> LocalAppend {
        if let (Some(admission), Some(guard)) = (admission, &item.guard)
            && !admission.admit(self, guard, &item.what)
        {
            return LocalAppend::failed(AppendError::InvalidProducerEpoch);
        }
        let is_retained = match &item.what {
            What::Record { attributes, .. } => is_retained(*attributes),
            What::Records(_) => false,
        };
        let retained = match is_retained {
            true => match self.retained.begin(partition).await {
                Ok(pending) => Some(pending),
                Err(_) => return LocalAppend::failed(AppendError::NotLeader),
            },
            false => None,
        };
        let ticket = partition.append(item.append()).await;
        let ticket = ticket
            .map(AccessTicket::Local)
            .map_err(|error| match error {
                // Nothing is enqueued yet, so it can be tried again, before what is behind it.
                AppendError::RollStalled | AppendError::SegmentFull | AppendError::Io(_) => {
                    AppendError::NotLeader
                }
                error if is_undecided(&error) => AppendError::NotLeader,
                error => error,
            });
        LocalAppend { ticket, retained }
    }
}

impl Appender for Hub {
    fn is_closing(&self) -> bool {
        Hub::is_closing(self)
    }

    fn enqueue(
        self: Arc<Self>,
        partition: PartitionId,
        items: Vec<Item>,
    ) -> BoxFuture<'static, Vec<Enqueued>> {
        Box::pin(async move {
            let appends = self.enqueue_items(partition, items).await.into_iter();
            appends.map(LocalAppend::into_enqueued).collect()
        })
    }
}

// === impl LocalAppend ===

impl LocalAppend {
    /// A retained publish is answered when its entry is durable.
    fn into_enqueued(self) -> Enqueued {
        let then = self.retained.map(|pending| -> Then {
            Box::new(|appended| {
                Box::pin(async move {
                    let stored = pending.stored_at(appended.base_offset).await;
                    stored
                        .map(|()| appended)
                        .map_err(|_| AppendError::NotLeader)
                })
            })
        });
        let ticket = self.ticket;
        Enqueued { ticket, then }
    }

    fn failed(error: AppendError) -> Self {
        Self {
            ticket: Err(error),
            retained: None,
        }
    }
}
