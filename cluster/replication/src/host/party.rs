//! This broker as a participant in seals, which serves the requests of the local controller and of
//! remote ones.

use super::{Host, roll::Succession};
use crate::{
    controller::Party,
    repair::Repair,
    wire::{Fenced, RollOrder, SealAnswer, SealQuestion, Unfenced},
};
use mainstem_env::BoxFuture;
use mainstem_metadata::SurplusCopy;

/// The broker of this node.
pub(crate) struct LocalParty {
    pub(crate) host: Host,
    /// The repair service, which copies tails.
    pub(crate) repair: Repair<Host>,
}

// === impl LocalParty ===

impl Party for LocalParty {
    fn answer(&self, question: SealQuestion) -> BoxFuture<'_, SealAnswer> {
        Box::pin(async move {
            let host = &self.host;
            let member = host.me();
            match question {
                SealQuestion::Fence { image, orders } => {
                    let mut outcomes = host.fence(image, &orders).await;
                    for (order, outcome) in orders.iter().zip(&mut outcomes) {
                        if matches!(outcome, Err(Unfenced::Failed)) {
                            host.replace_failed(&self.repair, order.partition, order.segment);
                            let report = host.damage_report(order.partition, order.segment);
                            *outcome = report.ok_or(Unfenced::Failed);
                        }
                    }

                    let answers = orders.iter().zip(outcomes).map(|(order, outcome)| Fenced {
                        segment: order.segment,
                        outcome,
                    });
                    SealAnswer::Fenced {
                        member,
                        answers: answers.collect(),
                    }
                }
                SealQuestion::CopyTail(orders) => {
                    let answers = self.repair.copy_tails(&orders).await;
                    SealAnswer::Fenced { member, answers }
                }
                SealQuestion::DigestAt(questions) => {
                    let answers = host.digests(&questions).await;
                    SealAnswer::Digests { member, answers }
                }
            }
        })
    }

    fn roll(&self, order: RollOrder) {
        let host = self.host.clone();
        self.host.spawn("roll", async move {
            let partition = order.partition;
            let segment = order.segment;
            let succession = Succession {
                replicas: order.replicas,
                leader: order.leader,
                ..Succession::default()
            };
            if let Err(error) = host.roll_as_ordered(partition, segment, &succession).await {
                tracing::info!(
                    partition = %host.partition_name(partition), %error,
                    "failed to roll segment as requested by the controller"
                );
            }
        });
    }

    fn is_dispensable<'a>(&'a self, copy: &'a SurplusCopy) -> BoxFuture<'a, bool> {
        Box::pin(self.repair.is_dispensable(copy))
    }

    fn is_ready(&self) -> bool {
        self.host.is_reconciled()
    }
}
