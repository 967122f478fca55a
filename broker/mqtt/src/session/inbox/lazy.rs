//! An inbox that takes no memory until it is needed, because many devices only publish.
//!
//! Any use as an [`Inbox`] creates the inbox. The methods here shadow the `Inbox` methods that a
//! session without subscriptions calls, and behave as an empty inbox would.

use std::{
    cell::OnceCell,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use mainstem_record::{Offset, PartitionId};

use super::{
    BacklogLimits, DeliveryBudget, Inbox, QueueLimits, WindowRule, inflight::InflightMessage,
};

#[derive(Debug)]
pub(crate) struct LazyInbox {
    inbox: OnceCell<Box<Inbox>>,
    limits: QueueLimits,
    /// The node's memory budget, kept here with the connection's window until the session's inbox
    /// is created.
    budget: Option<Arc<DeliveryBudget>>,
    window: Option<WindowRule>,
}

impl LazyInbox {
    pub(crate) fn new(limits: QueueLimits) -> Self {
        Self {
            inbox: OnceCell::new(),
            limits,
            budget: None,
            window: None,
        }
    }

    /// Returns the session's inbox of outgoing messages, or `None` if the session has never needed
    /// one.
    pub(crate) fn get(&self) -> Option<&Inbox> {
        self.inbox.get().map(|inbox| &**inbox)
    }

    pub(crate) fn used(&mut self) -> Option<&mut Inbox> {
        self.inbox.get_mut().map(|inbox| &mut **inbox)
    }

    pub(crate) fn set_budget(&mut self, budget: Arc<DeliveryBudget>) {
        match self.used() {
            Some(inbox) => inbox.set_budget(budget),
            None => self.budget = Some(budget),
        }
    }

    pub(crate) fn set_window(&mut self, window: WindowRule) {
        match self.used() {
            Some(inbox) => inbox.set_window(window),
            None => self.window = Some(window),
        }
    }

    pub(crate) fn announced_window(&self) -> u16 {
        match self.get() {
            Some(inbox) => inbox.announced_window(),
            None => self.window.map_or(0, WindowRule::max),
        }
    }

    pub(crate) fn window_at(&self, now: Duration) -> Option<usize> {
        match self.get() {
            Some(inbox) => inbox.window_at(now),
            None => Some(self.window?.min().into()),
        }
    }

    pub(crate) fn limit_backlog(&mut self, limits: BacklogLimits) {
        if self.used().is_some() || limits != BacklogLimits::default() {
            (**self).limit_backlog(limits);
        }
    }

    pub(crate) fn detach(&mut self) -> super::Returned {
        (self.budget, self.window) = (None, None);
        self.used().map(Inbox::detach).unwrap_or_default()
    }

    pub(crate) fn positions(&self) -> Vec<(PartitionId, Offset)> {
        let inbox = self.inbox.get();
        inbox.map(|inbox| inbox.positions()).unwrap_or_default()
    }

    /// Returns the partitions that the session's plain subscriptions match but cannot read yet,
    /// because the start offset or the partition is not available.
    pub(crate) fn deferred(&self) -> Vec<PartitionId> {
        self.inbox
            .get()
            .into_iter()
            .flat_map(|inbox| inbox.follower().deferred())
            .collect()
    }

    pub(crate) fn inflight(&self) -> Vec<(u16, &InflightMessage)> {
        let inbox = self.inbox.get();
        inbox.map(|inbox| inbox.inflight()).unwrap_or_default()
    }

    pub(crate) fn inflight_count(&self) -> usize {
        self.inbox.get().map_or(0, |inbox| inbox.inflight_count())
    }

    pub(crate) fn queued(&self) -> usize {
        self.inbox.get().map_or(0, |inbox| inbox.queued())
    }
}

impl Deref for LazyInbox {
    type Target = Inbox;

    fn deref(&self) -> &Inbox {
        self.inbox.get_or_init(|| {
            let mut inbox = Box::new(Inbox::new(self.limits));
            if let Some(budget) = &self.budget {
                inbox.set_budget(budget.clone());
            }
            if let Some(window) = self.window {
                inbox.set_window(window);
            }
            inbox
        })
    }
}

impl DerefMut for LazyInbox {
    #[expect(clippy::expect_used, reason = "it is created in the line before")]
    fn deref_mut(&mut self) -> &mut Inbox {
        let _created: &Inbox = self;
        self.used().expect("`deref` has created it")
    }
}
