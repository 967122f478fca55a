//! Starts and stops the links of this node. Each link must run on exactly one node: the leader of
//! the `__mqtt_sessions` partition that holds the link's checkpoint. The supervisor compares the
//! running links with the metadata after each change.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_admin_types::topic_text::TopicText;
use mainstem_broker::{Broker, Image, LinkCalls, LinkNode, LinkStore};
use mainstem_metadata::links::Link;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    BackupFault,
    checkpoint::Checkpoint,
    metrics::Metrics,
    mqtt::{self, Attempts},
    ownership::Ownership,
    running::Running,
    selection::Selection,
    set_aside,
};

/// The interval at which a node with links checks for fencing, and the longest pause before a load
/// is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time that a stopping link waits for the last checkpoint to be stored.
const SAVE_WAIT: Duration = Duration::from_secs(2);
/// The time that one attempt to clean up after a removed link may take.
const DELETE_WAIT: Duration = Duration::from_secs(10);

/// A link that has been started here.
struct LinkTask {
    link: Arc<Link>,
    ownership: Arc<Ownership>,
    stop: CancellationToken,
    ended: oneshot::Receiver<()>,
}

pub(crate) struct Supervisor {
    pub(crate) broker: Broker,
    pub(crate) node: LinkNode,
    pub(crate) calls: LinkCalls<Self>,
    pub(crate) store: LinkStore,
    pub(crate) attempts: Arc<Attempts>,
    pub(crate) backup_fault: BackupFault,
    metrics: Metrics,
    /// The links whose checkpoint is loaded.
    running: watch::Sender<BTreeMap<String, Arc<Running>>>,
    stop: CancellationToken,
    /// Cancelled when all links have stopped.
    ended: CancellationToken,
}

impl Supervisor {
    pub(crate) fn start(
        broker: Broker,
        backup_fault: BackupFault,
    ) -> prometheus::Result<Arc<Self>> {
        let node = broker.link_node();
        let metrics = Metrics::new(node.registry())?;
        let supervisor = Arc::new_cyclic(|supervisor| Self {
            node: node.clone(),
            calls: LinkCalls::new(&node, supervisor.clone()),
            store: broker.mqtt().link_store(),
            attempts: Arc::default(),
            backup_fault,
            metrics,
            running: watch::channel(BTreeMap::new()).0,
            stop: node.stop_token(),
            ended: CancellationToken::new(),
            broker,
        });
        node.spawn("links", supervisor.clone().supervise());
        Ok(supervisor)
    }

    /// Stops all links, and waits for the last checkpoints.
    pub(crate) async fn close(&self) {
        self.stop.cancel();
        self.ended.cancelled().await;
    }

    /// Waits until the link with this id runs here in this revision or a later one, and returns the
    /// link.
    pub(crate) async fn running(&self, name: &str, id: u64, revision: u64) -> Option<Arc<Running>> {
        let mut all = self.running.subscribe();
        loop {
            let found = all.borrow_and_update().get(name).cloned();
            match found {
                Some(running)
                    if running.link.id == id
                        && running.link.revision >= revision
                        && !running.has_ended() =>
                {
                    return Some(running);
                }
                _ => all.changed().await.ok()?,
            }
        }
    }

    /// Whether this node may act on links. A fenced node may unknowingly have a successor, and an
    /// unfinished restore has yet to write the checkpoints.
    fn is_active(&self, image: &Image) -> bool {
        !self.stop.is_cancelled()
            && !self.node.may_be_fenced()
            && image.restore.is_none_or(|restore| restore.is_finished)
    }

    async fn supervise(self: Arc<Self>) {
        let node = &self.node;
        let _ended = self.ended.clone().drop_guard();
        let mut changes = node.image_changes();
        let mut led = node.led_changes();
        let mut tasks = BTreeMap::new();
        let mut before = None::<Arc<Image>>;

        loop {
            changes.borrow_and_update();
            led.borrow_and_update();
            let is_stopped = self.stop.is_cancelled();
            self.end_outdated(&mut tasks).await;
            if is_stopped {
                return;
            }

            let image = node.image();
            if let Some(before) = before.take() {
                self.log_deletions(&before, &image, &tasks);
            }
            if self.is_active(&image) {
                self.begin_missing(&image, &mut tasks);
                self.delete_orphans(&image, &tasks).await;
            }

            let is_idle = image.links.is_empty() && self.store.names().is_empty();
            before = Some(image).filter(|image| !image.links.is_empty());
            tokio::select! {
                biased;
                () = self.stop.cancelled() => {}
                Ok(()) = changes.changed() => {}
                Ok(()) = led.changed() => {}
                () = async { node.env().sleep_until_tick(CHECK_INTERVAL).await }, if !is_idle => {}
            }
        }
    }

    /// Logs the deleted topics of links that do not run here. While a link moves between nodes, a
    /// topic can be created and deleted without the link noticing.
    fn log_deletions(&self, before: &Image, image: &Image, tasks: &BTreeMap<String, LinkTask>) {
        let is_gone = |id| image.topic_by_id(id).is_none();
        if before.version == image.version || !before.topics_by_id.keys().any(|id| is_gone(*id)) {
            return;
        }
        for (name, link) in before
            .links
            .iter()
            .filter(|entry| !tasks.contains_key(entry.0))
        {
            for (id, topic, _) in Selection::new(&self.broker, name, &link.spec).partitions(before)
            {
                if id.index.0 == 0 && is_gone(id.topic) {
                    tracing::warn!(link = %name, topic = %topic.name, "a topic that the link reads was deleted");
                }
            }
        }
    }

    async fn end_outdated(&self, tasks: &mut BTreeMap<String, LinkTask>) {
        let image = self.broker.image();
        let mut ending = Vec::new();
        for (name, task) in std::mem::take(tasks) {
            let present = image.links.get(&name).filter(|link| {
                link.id == task.link.id && task.ownership.epoch().is_ok() && self.is_active(&image)
            });
            match present {
                Some(link) if link.revision == task.link.revision && !task.stop.is_cancelled() => {
                    tasks.insert(name, task);
                }
                _ => {
                    task.stop.cancel();
                    ending.push((name, task.ended, present.is_some()));
                }
            }
        }

        for (name, ended, stays) in ending {
            // The task has ended, whether or not the channel reports an error.
            let _ = ended.await;
            self.running.send_modify(|all| drop(all.remove(&name)));
            if !stays {
                self.metrics.forget(&name);
            }
        }
    }

    fn begin_missing(self: &Arc<Self>, image: &Image, tasks: &mut BTreeMap<String, LinkTask>) {
        for (name, link) in &image.links {
            if tasks.contains_key(name) {
                continue;
            }
            let Some(since) = self.store.term(name, None) else {
                continue;
            };

            let stop = self.stop.child_token();
            let ownership = Arc::new(Ownership::new(&self.broker, name, since));
            let run = self
                .clone()
                .run(name.clone(), link.clone(), ownership.clone(), stop.clone());
            let task = LinkTask {
                link: link.clone(),
                ownership,
                stop,
                ended: self.node.env().start("link", Box::pin(run)),
            };
            tasks.insert(name.clone(), task);
        }
    }

    /// Deletes the set-aside messages and the checkpoints of removed links.
    async fn delete_orphans(&self, image: &Image, tasks: &BTreeMap<String, LinkTask>) {
        let node = &self.node;
        for name in self.store.names() {
            if image.links.contains_key(&name) || tasks.contains_key(&name) {
                continue;
            }
            let Some(since) = self.store.term(&name, None) else {
                continue;
            };

            let deleted = async {
                let guard = Ownership::new(&self.broker, &name, since).guard().ok()?;
                set_aside::clear(node, &name, &guard).await.ok()?;
                self.store.save(&name, None).await.ok()
            };
            // The deletion is retried for as long as the checkpoint exists.
            let _ = node.env().timeout(DELETE_WAIT, Box::pin(deleted)).await;
        }
    }

    /// Returns the link of this name if the link runs here.
    pub(crate) fn running_now(&self, name: &str) -> Option<Arc<Running>> {
        self.running.borrow().get(name).cloned()
    }

    /// Describes each link of this node that needs an operator.
    pub(crate) fn faults(&self) -> Vec<TopicText> {
        let all: Vec<_> = self.running.borrow().values().cloned().collect();
        all.iter().filter_map(|link| link.fault()).collect()
    }

    async fn run(
        self: Arc<Self>,
        name: String,
        link: Arc<Link>,
        ownership: Arc<Ownership>,
        stop: CancellationToken,
    ) {
        let Some(checkpoint) = stop.run_until_cancelled(self.load(&name, link.id)).await else {
            return;
        };
        let counters = self.metrics.counters(&name);
        let running = Running::new(&self, &name, link, ownership, checkpoint, counters);
        let running = Arc::new(running);
        self.running
            .send_modify(|all| drop(all.insert(name, running.clone())));
        let run = Box::pin(running.run(&self.metrics));
        stop.run_until_cancelled(run).await;
        // A run that has discarded its positions ends by itself, and the next check replaces it.
        stop.cancel();
        // If this save fails, the next run resends the records that were acknowledged after the
        // last checkpoint.
        let _ = running.remote.env.timeout(SAVE_WAIT, running.save()).await;
        running.end();

        let ended = Box::pin(mqtt::local_state::end(&running));
        let _ = running.remote.env.timeout(SAVE_WAIT, ended).await;
    }

    async fn load(&self, name: &str, link_id: u64) -> Checkpoint {
        let mut pause = Duration::from_millis(50);
        let stored = loop {
            match self.store.load(name).await {
                Ok(stored) => break stored,
                Err(code) => tracing::debug!(link = %name, %code, "failed to load link checkpoint"),
            }
            self.node.env().sleep(pause).await;
            pause = CHECK_INTERVAL.min(pause * 2);
        };
        let decoded = stored.as_deref().map(Checkpoint::decode);
        if decoded == Some(None) {
            tracing::error!(link = %name, "link checkpoint is corrupt; repeating from the start");
        }
        let own = decoded
            .flatten()
            .filter(|checkpoint| checkpoint.link_id == link_id);
        own.unwrap_or_else(|| Checkpoint {
            link_id,
            ..Checkpoint::default()
        })
    }
}
