//! One request of an operator takes several questions to all nodes. A node that has failed to answer
//! is not asked again, so that the request waits for at most one timeout of that node.

use mainstem_admin_types::{
    common::{Page, Unreachable},
    mqtt::TroubleSelection,
};
use mainstem_broker_core::query::{
    fanout::{self, Answers},
    page,
};
use mainstem_record::BrokerId;

use super::{
    SUSPECTS_PER_PAGE,
    evidence::Evidence,
    node::{NodeTotals, TroubleAnswer, TroubleRequest},
};
use crate::{
    MqttAdmin,
    operator::rpc::{Answer, Request},
};

pub(super) struct Inquiry<'a> {
    admin: &'a MqttAdmin,
    /// The nodes that have answered every question. `None` before the first question.
    answering: Option<Vec<BrokerId>>,
    pub(super) unreachable: Vec<Unreachable>,
}

impl<'a> Inquiry<'a> {
    pub(super) fn new(admin: &'a MqttAdmin) -> Self {
        Self {
            admin,
            answering: None,
            unreachable: Vec::new(),
        }
    }

    pub(super) async fn ask(&mut self, request: TroubleRequest) -> Answers<TroubleAnswer> {
        let request = Request::Trouble(request);
        let mut answers = match &self.answering {
            None => self.admin.ask_all(request).await,
            Some(nodes) => {
                let requests = nodes.iter().map(|node| (*node, request.clone())).collect();
                fanout::ask_each(&self.admin.0, requests).await
            }
        };
        let answering = answers
            .answered
            .iter()
            .map(|(node, _)| BrokerId(*node))
            .collect();
        self.answering = Some(answering);
        self.unreachable.append(&mut answers.unreachable);
        answers.of(|answer| match answer {
            Answer::Trouble(answer) => Some(answer),
            _ => None,
        })
    }

    /// Asks for a page of suspects, and merges the client ids of all nodes that `of` searches for.
    pub(super) async fn suspects(
        &mut self,
        request: TroubleRequest,
        of: &TroubleSelection,
    ) -> Page<String> {
        let scans = self.ask(request).await.of(|answer| match answer {
            TroubleAnswer::Suspects(scan) => Some(scan),
            _ => None,
        });
        page::merge(scans, SUSPECTS_PER_PAGE)
            .filter_map(|suspect| of.search.finds(&suspect.0).then_some(suspect.0))
    }

    /// Combines the totals of all nodes. The node that has started last limits `noted_ms`.
    pub(super) async fn totals(&mut self) -> NodeTotals {
        let mut totals = NodeTotals {
            noted_ms: i64::MAX,
            ..NodeTotals::default()
        };
        for (_, answer) in self.ask(TroubleRequest::Totals).await.answered {
            if let TroubleAnswer::Totals(part) = answer {
                totals.online += part.online;
                totals.failed_logins += part.failed_logins;
                totals.takeovers += part.takeovers;
                totals.incomplete.extend(part.incomplete);
                totals.noted_ms = totals.noted_ms.min(part.noted_ms);
                totals.presence_ms = totals.presence_ms.max(part.presence_ms);
            }
        }
        totals
    }

    /// Returns the combined evidence of all nodes on each client id.
    pub(super) async fn evidence(
        &mut self,
        client_ids: Vec<String>,
        is_diagnosis: bool,
    ) -> Vec<Evidence> {
        if client_ids.is_empty() {
            return Vec::new();
        }
        let mut devices: Vec<Vec<Evidence>> = client_ids.iter().map(|_| Vec::new()).collect();
        let request = TroubleRequest::Evidence {
            client_ids,
            is_diagnosis,
        };
        for (_, answer) in self.ask(request).await.answered {
            if let TroubleAnswer::Evidence(found) = answer {
                for (parts, part) in devices.iter_mut().zip(found) {
                    parts.extend(part);
                }
            }
        }
        devices.into_iter().map(Evidence::combine).collect()
    }
}
