//! The operator's commands that retry or skip the messages that a link has set aside.

use mainstem_admin_types::{common::Error, links::LinkInfo};
use mainstem_broker::Caller;
use mainstem_env::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{Answer, Links, ORDER_WAIT, Request, link_of};
use crate::supervisor::Supervisor;

#[derive(Clone, Serialize, Deserialize)]
enum Action {
    /// Retries the messages of one topic, or with `None` of all topics.
    Retry(Option<String>),
    SkipFirst(String),
    SkipAll(String),
}

/// An action for the node that runs a link.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    name: String,
    id: u64,
    revision: u64,
    action: Action,
}

impl Order {
    pub(super) async fn carry_out(self, supervisor: &Supervisor) -> Result<Answer, Error> {
        let carried_out = async {
            let link = supervisor
                .running(&self.name, self.id, self.revision)
                .await?;
            Some(match &self.action {
                Action::Retry(topic) => {
                    link.feeds.end_postponements();
                    Ok(link.set_aside.retry(topic.as_deref()).await)
                }
                Action::SkipFirst(topic) => link.set_aside.discard(&link, topic, false).await,
                Action::SkipAll(topic) => link.set_aside.discard(&link, topic, true).await,
            })
        };
        let env = supervisor.node.env();
        match env.timeout(ORDER_WAIT, Box::pin(carried_out)).await {
            Ok(Some(Ok(count))) => Ok(Answer::Count(count)),
            Ok(Some(Err(failure))) => Err(Error::Unavailable(failure.reason.to_string())),
            Ok(None) | Err(_) => Err(Error::Unavailable(format!(
                "link {} did not answer; check its set-aside messages before you try again",
                self.name
            ))),
        }
    }
}

impl Links {
    /// Starts resending the set-aside messages of one topic, or of all topics. A topic's live
    /// messages resume once the remote has accepted the set-aside ones.
    pub fn retry<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        topic: Option<String>,
    ) -> BoxFuture<'a, Result<LinkInfo, Error>> {
        Box::pin(self.order(caller, name, Action::Retry(topic)))
    }

    /// Deletes the first set-aside message of a topic and retries the others. If `all` is true,
    /// deletes every set-aside message of the topic.
    pub fn skip_set_aside<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        topic: String,
        all: bool,
    ) -> BoxFuture<'a, Result<LinkInfo, Error>> {
        let action = if all {
            Action::SkipAll(topic)
        } else {
            Action::SkipFirst(topic)
        };
        Box::pin(self.order(caller, name, action))
    }

    async fn order(&self, caller: &Caller, name: &str, action: Action) -> Result<LinkInfo, Error> {
        let image = self.permit(caller).await?;
        let link = link_of(&image, name)?;
        let (operation, verb, topic) = match &action {
            Action::Retry(topic) => ("retry-link-records", "retrying", topic.clone()),
            Action::SkipFirst(topic) | Action::SkipAll(topic) => {
                ("skip-link-record", "skipped", Some(topic.clone()))
            }
        };
        let order = Order {
            name: name.to_owned(),
            id: link.id,
            revision: link.revision,
            action,
        };

        let Answer::Count(count) = self.ask(name, Request::SetAside(order)).await? else {
            return Err(Error::Unavailable("unexpected response".to_owned()));
        };

        let of_topic = topic.as_ref().map(|topic| format!(" of {topic}"));
        let messages = format!("set-aside messages{}", of_topic.unwrap_or_default());
        if count == 0 && topic.is_some() {
            return Err(Error::Conflict(format!("link {name} has no {messages}")));
        }

        self.audit(caller, operation, &format!("{name}: {count} {messages}"));
        let note = format!("{verb} {count} {messages}");
        Ok(self.info(name, link, vec![note]).await)
    }
}
