//! An operator who adds, drains and removes nodes and reassigns partitions while faults happen, and
//! repeats each request until it succeeds.

use std::{sync::Arc, time::Duration};

use mainstem_admin_types::cluster::DrainState;
use mainstem_broker::TopicError;
use mainstem_env::{Clock as _, Env};
use mainstem_metadata::Image;
use mainstem_record::{BrokerId, PartitionId};
use mainstem_simulation::{Dice, HostId, World};

use super::{
    HEALS, LOOK, Run,
    placement::{self, broker_of, segment_files},
    watch::{REPLICAS, newest_image},
};
use crate::node::Node;

/// How long a request may take. A removal waits up to 3 s for the node to leave the quorum.
const REQUEST_MAX: Duration = Duration::from_secs(5);
/// The longest pause between two operations, and before a cancellation.
const PAUSE_MS_MAX: u64 = 3000;
/// How long the placement must stay the same to be at rest: several rounds of balancing.
const REST: Duration = Duration::from_secs(8);

/// The operator of one run.
pub(super) struct Operator<'a> {
    run: &'a Run,
    world: World,
    /// The operator's own process.
    env: Env,
    dice: Dice,
    /// The only node that may lose data, if not all may.
    victim: Option<HostId>,
    /// Every operation has ended by then.
    deadline: Duration,
    /// Why the last request failed.
    failure: String,
}

// === impl Operator ===

impl<'a> Operator<'a> {
    pub(super) fn new(run: &'a Run, env: Env, victim: Option<HostId>) -> Self {
        let world = run.nodes.borrow().world.clone();
        Self {
            run,
            env,
            dice: world.dice(8000),
            victim,
            deadline: Duration::ZERO,
            failure: String::new(),
            world,
        }
    }

    /// Starts operations, one at a time, for as long as faults happen.
    pub(super) async fn operate(&mut self, faults: Duration) {
        let ends = self.world.clock().now() + faults;
        self.deadline = ends + HEALS;
        while self.world.clock().now() < ends {
            self.pause().await;
            let hosts = self.run.nodes.borrow().hosts();
            let host = hosts[self.dice.index(hosts.len())];
            let dead = self.victim.unwrap_or(host);
            let may_shrink = hosts.len() > REPLICAS;
            match self.dice.below(10) {
                0..=2 if self.run.nodes.borrow().spare().is_some() => self.join().await,
                0..=2 if may_shrink => {
                    self.drain(host).await;
                    self.remove(host).await;
                    self.count("removal of a drained node");
                }
                3 | 4 if may_shrink && hosts.contains(&dead) => {
                    self.run.nodes.borrow_mut().destroy(dead);
                    self.remove(dead).await;
                    self.count("removal of a dead node");
                }
                5 => {
                    self.drain(host).await;
                    self.set_draining(host, false).await;
                    self.count("return of a drained node");
                }
                6 => {
                    self.set_draining(host, true).await;
                    self.pause().await;
                    self.set_draining(host, false).await;
                    self.count("cancelled drain");
                }
                _ => self.reassign(hosts).await,
            }
        }
        self.join().await;
    }

    /// Waits until every reassignment has ended, removed nodes are gone and balancing is at rest.
    pub(super) async fn settle(&mut self) {
        self.deadline = self.world.clock().now() + HEALS;
        let (mut last, mut since) = (Vec::new(), self.world.clock().now());
        loop {
            let Some(image) = self.image() else {
                self.wait("no node runs").await;
                continue;
            };
            // A request that timed out may have been applied after its cancellation.
            if let Some(broker) = image.brokers.values().find(|it| it.decommissioning) {
                self.set_draining(placement::host_of(broker.id), false)
                    .await;
            }
            self.cancel_stranded(None).await;
            let (now, layout) = (self.world.clock().now(), placement::layout(&image));
            let unfinished = placement::unfinished(&self.run.nodes.borrow(), &image);
            if layout != last {
                (last, since) = (layout, now);
            }
            if unfinished.is_none() && now - since >= REST {
                return;
            }
            let moving = || format!("balancing is not at rest: {last:?}");
            self.wait(&unfinished.unwrap_or_else(moving)).await;
        }
    }

    /// Replaces a node whose disk is lost by an empty one with the same id, as the manual says.
    pub(super) async fn replace(&mut self, host: HostId, deadline: Duration) {
        self.deadline = deadline;
        self.run.nodes.borrow_mut().destroy(host);
        self.remove(host).await;
        self.run.nodes.borrow_mut().replace(host);
        let has_started = || {
            self.run
                .nodes
                .borrow()
                .living()
                .iter()
                .any(|it| it.0 == host)
        };
        while !has_started() {
            self.wait(&format!("the new {host:?} does not start")).await;
        }
    }

    /// Starts the spare node, if it has not joined yet, and waits until it is registered.
    async fn join(&mut self) {
        let Some(host) = self.run.nodes.borrow().spare() else {
            return;
        };
        self.run.nodes.borrow_mut().join(host);
        let is_registered = |image: Arc<Image>| image.brokers.contains_key(&broker_of(host));
        while !self.image().is_some_and(is_registered) {
            self.wait(&format!("{host:?} does not join")).await;
        }
        self.count("join");
    }

    async fn set_draining(&mut self, host: HostId, on: bool) {
        let request = move |node: Arc<Node>| async move {
            node.broker
                .core()
                .cluster_admin
                .set_draining(broker_of(host), on)
                .await
        };
        while self.request(None, request).await.is_none() {
            self.cancel_stranded(None).await;
            self.wait(&format!("set_draining({host:?}, {on})")).await;
        }
    }

    /// Drains a node, until it is reported as drained and has no segment on its disk.
    async fn drain(&mut self, host: HostId) {
        self.set_draining(host, true).await;
        let request = move |node: Arc<Node>| async move {
            node.broker
                .core()
                .cluster_admin
                .drain_status(broker_of(host))
                .await
        };
        loop {
            let status = self.request(None, request).await;
            let disk = self.run.nodes.borrow().disk(host);
            let files = disk.map(|disk| segment_files(&disk));
            match status.as_ref().map(|status| status.state) {
                Some(DrainState::Drained) if files.as_ref().is_some_and(Vec::is_empty) => break,
                // A cancellation that timed out may have been applied since.
                Some(DrainState::Active) => self.set_draining(host, true).await,
                _ => {}
            }
            let what = format!("the drain does not end: {status:?}, files {files:?}");
            self.wait(&what).await;
        }
        self.count("drain");
    }

    /// Removes a node that is drained or dead, and retires it.
    async fn remove(&mut self, host: HostId) {
        let request = move |node: Arc<Node>| async move {
            node.broker
                .core()
                .cluster_admin
                .remove_node(broker_of(host), false)
                .await
        };
        while self.request(Some(host), request).await.is_none() {
            self.cancel_stranded(Some(host)).await;
            self.wait(&format!("{host:?} is not removed")).await;
        }
        self.run.nodes.borrow_mut().retire(host);
    }

    /// Assigns two to four of `hosts` to any partition, and sometimes cancels that.
    async fn reassign(&mut self, mut hosts: Vec<HostId>) {
        let Some(image) = self.image() else { return };
        let partitions: Vec<_> = image.partitions().collect();
        let Some((id, topic, record)) = partitions.get(self.dice.index(partitions.len())) else {
            return;
        };
        let count = (2 + self.dice.index(3)).min(hosts.len());
        let replicas = (0..count).map(|_| hosts.swap_remove(self.dice.index(hosts.len())));
        let replicas = replicas.map(broker_of).collect();
        if !self.assign(*id, Some(replicas)).await {
            return;
        }
        self.count(if count == record.replication_factor(topic) {
            "reassignment"
        } else {
            "reassignment to another replication factor"
        });
        if self.dice.one_in(3) {
            let delay = Duration::from_millis(self.dice.below(PAUSE_MS_MAX / 3));
            self.world.clock().sleep(delay).await;
            if self.assign(*id, None).await {
                self.count("cancelled reassignment");
            }
        }
    }

    /// Cancels the reassignments to a removed node or to the `leaving` one, which cannot finish.
    async fn cancel_stranded(&mut self, leaving: Option<HostId>) {
        let Some(image) = self.image() else { return };
        let is_gone =
            |id: &BrokerId| image.brokers[id].removed || leaving.map(broker_of) == Some(*id);
        for (id, _, record) in image.partitions() {
            if record.reassigned_from().is_some() && record.assigned().iter().any(is_gone) {
                self.assign(id, None).await;
            }
        }
    }

    /// Whether the reassignment, or for `None` its cancellation, was accepted.
    async fn assign(&mut self, id: PartitionId, replicas: Option<Vec<BrokerId>>) -> bool {
        let request = move |node: Arc<Node>| async move {
            node.broker
                .kafka()
                .reassign(vec![(id, replicas)])
                .await?
                .remove(0)
        };
        self.request(None, request).await.is_some()
    }

    /// Runs a request in the process of any node but `except`, where faults can hit it.
    async fn request<T, F>(
        &mut self,
        except: Option<HostId>,
        request: impl FnOnce(Arc<Node>) -> F,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, TopicError>> + Send + 'static,
    {
        let mut living = self.run.nodes.borrow().living();
        living.retain(|(host, ..)| Some(*host) != except);
        let (host, _, node) = living.get(self.dice.index(living.len()))?;
        let (env, request) = (node.env.clone(), Box::pin(request(node.clone())));
        let limited = async move { env.timeout(REQUEST_MAX, request).await.ok() };
        let answer = node.env.start("operator", limited);
        let failure = match self.env.timeout(REQUEST_MAX, answer).await {
            Ok(Ok(Some(Ok(answer)))) => return Some(answer),
            Ok(Ok(Some(Err(error)))) => format!("{error:?}"),
            _ => "no answer".to_owned(),
        };
        self.failure = format!("{host:?}: {failure}");
        None
    }

    /// Pauses before the next attempt.
    ///
    /// # Panics
    /// After the deadline.
    async fn wait(&self, what: &str) {
        assert!(
            self.world.clock().now() < self.deadline,
            "{what}; the last failed request: {}\n{}",
            self.failure,
            self.image()
                .map_or(String::new(), |it| placement::describe(&it)),
        );
        self.world.clock().sleep(LOOK).await;
    }

    async fn pause(&mut self) {
        let pause = Duration::from_millis(self.dice.below(PAUSE_MS_MAX));
        self.world.clock().sleep(pause).await;
    }

    fn image(&self) -> Option<Arc<Image>> {
        newest_image(&self.run.nodes.borrow().living())
    }

    fn count(&self, kind: &'static str) {
        tracing::warn!(at = ?self.world.clock().now(), kind, "the operator has finished");
        let mut report = self.run.report.borrow_mut();
        *report.operations.entry(kind).or_default() += 1;
    }
}
