//! Mishaps of disks.

use std::time::Duration;

use mainstem_metadata::DiskFault;
use mainstem_simulation::HostId;

use super::Mishaps;
use crate::{
    cluster::{operator::Operator, placement::broker_of},
    nodes::DISK_BYTES,
};

/// `mainstem.low.space.bytes`.
pub(super) const LOW_SPACE_BYTES: u64 = 1 << 20;

// === impl Mishaps ===

impl Mishaps<'_> {
    /// Another program fills a disk to the last byte. It then frees a little, and after the node has
    /// reported the fault the rest.
    pub(super) async fn fill_disk(&mut self) {
        let host = self.any_host();
        let set = |available| self.run.nodes.borrow_mut().set_available(host, available);
        let disk = set(0);
        let lasts = Duration::from_millis(500 + self.dice.below(3000));
        self.door.clients.sleep(lasts).await;
        set(LOW_SPACE_BYTES / 2);
        self.count(super::REJECTED, disk.map_or(0, |it| it.rejected_writes()));
        let fault = || self.node(host)?.broker.image().disk_fault(broker_of(host));
        while fault() != Some(DiskFault::Full) {
            self.wait(&format!("{host:?} does not report its full disk"))
                .await;
        }
        self.door.clients.sleep(lasts / 2).await;
        set(DISK_BYTES);
        self.count("full disk", 1);
    }

    /// The victim loses its disk, and an operator replaces the node.
    pub(super) async fn lose_disk(&self) {
        let mut operator = Operator::new(self.run, self.door.clients.clone(), None);
        Box::pin(operator.replace(self.victim, self.deadline)).await;
        self.count("lost disk", 1);
    }

    fn any_host(&mut self) -> HostId {
        let hosts = self.run.nodes.borrow().hosts();
        hosts[self.dice.index(hosts.len())]
    }
}
