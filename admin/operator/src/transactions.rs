//! Lists the open transactions of all coordinators.

use mainstem_admin_types::{
    common::{Error, Page},
    operator::OpenTransaction,
};
use mainstem_broker_core::{
    Caller,
    query::{fanout, page::Paging},
};
use mainstem_broker_groups::TransactionFilter;
use mainstem_broker_security::{Operation, Resource};

use super::{
    Operator,
    rpc::{Answer, Request},
};

const OPEN_STATES: [&str; 3] = ["Ongoing", "PrepareCommit", "PrepareAbort"];

impl Operator {
    /// Returns the open transactions that `caller` may describe, oldest first.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub async fn transactions(
        &self,
        caller: &Caller,
        paging: &Paging,
    ) -> Result<Page<OpenTransaction>, Error> {
        let answers = fanout::ask_all(&self.0, Request::Transactions).await;
        let mut open = Vec::new();
        for (_, answer) in answers.answered {
            if let Answer::Transactions(coordinated) = answer {
                open.extend(coordinated);
            }
        }

        open.retain(|transaction| {
            self.allows(
                caller,
                Operation::Describe,
                Resource::TransactionalId(&transaction.id),
            )
        });
        for one in &mut open {
            one.topics
                .retain(|name| self.allows(caller, Operation::Describe, Resource::Topic(name)));
        }

        let key = |transaction: &OpenTransaction| (transaction.started_ms, transaction.id.clone());
        open.sort_by_cached_key(key);
        let mut page = paging.page(open, key)?;
        page.unreachable = answers.unreachable;
        Ok(page)
    }

    pub(super) fn own_transactions(&self) -> Result<Vec<OpenTransaction>, Error> {
        let filter = TransactionFilter {
            states: OPEN_STATES.map(str::to_owned).into(),
            ..TransactionFilter::default()
        };
        let listed = self
            .0
            .broker
            .transactions()
            .list(&filter)
            .map_err(|code| Error::Unavailable(code.text().to_owned()))?;

        let open = listed.iter().map(|transaction| OpenTransaction {
            id: transaction.id.to_string(),
            node: self.core().node_id().0,
            state: transaction.state.to_owned(),
            producer_id: transaction.producer.id.0,
            started_ms: transaction.started_ms,
            timeout_ms: transaction.timeout_ms,
            topics: transaction
                .topics
                .iter()
                .map(|(name, _)| name.to_string())
                .collect(),
        });
        Ok(open.collect())
    }
}
