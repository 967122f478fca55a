//! Counts the sessions that will get an operator's message, and explains why others will not.
//!
//! A publish only appends to the log, and so never learns who reads the record. On request, each
//! node therefore matches the topic against its sessions ([`count`]), and the asking node adds up
//! the results.

mod count;
mod near_miss;

use std::{collections::BTreeMap, time::Duration};

use mainstem_admin_types::{
    common::Error,
    mqtt::{Message, Recipients},
};
use mainstem_broker_core::Caller;
use mainstem_env::BoxFuture;

use self::count::{Miss, Missed};
pub(super) use self::count::{NodeRecipients, here};
use super::{
    MqttAdmin, check_topic,
    rpc::{Answer, Request},
    sight::VisibleTopics,
};

/// The longest time by which a node that does not answer may delay the publish.
const COUNT_WAIT: Duration = Duration::from_secs(3);

/// Describes the sessions that miss the message for one reason, if there are any.
fn explain(
    miss: Miss,
    parts: &[NodeRecipients],
    sight: &VisibleTopics<'_>,
    is_complete: bool,
) -> Option<String> {
    let missed: Vec<&Missed> = parts
        .iter()
        .filter_map(|part| part.missed.get(&miss))
        .collect();
    let count: u64 = missed.iter().map(|one| one.sessions).sum();
    let example = missed.iter().find(|one| sight.shows_filter(&one.filter));
    let bound = if is_complete { "" } else { "at least " };
    let sessions = match (count, example) {
        (0, _) => return None,
        (1, Some(one)) => format!("'{}'", one.client_id),
        (1, None) => format!("{bound}1 session"),
        (_, Some(one)) => format!("{bound}{count} sessions, such as '{}'", one.client_id),
        (_, None) => format!("{bound}{count} sessions"),
    };

    Some(match miss {
        Miss::Access => format!("the topic config mqtt.access withholds it from {sessions}"),
        Miss::Acl => format!("the ACLs withhold it from {sessions}"),
        Miss::SubscriptionQos => format!(
            "a subscription of QoS 0 keeps nothing while its device is offline, which affects \
             {sessions}"
        ),
        Miss::MessageQos => format!(
            "QoS 0 does not wait for an offline device, so publish at QoS 1 to reach {sessions}"
        ),
    })
}

/// Says that no subscription matches, and names the nearest filter that the caller may see.
fn explain_no_match(topic: &str, parts: &[NodeRecipients], sight: &VisibleTopics<'_>) -> String {
    let filters = parts.iter().flat_map(|part| &part.near_misses);
    let visible = filters.filter(|filter| sight.shows(filter));
    match visible.min_by_key(|filter| near_miss::mistake(filter, topic)) {
        Some(filter) => {
            format!("no matching subscription was found, but there is one to '{filter}'")
        }
        None => "no matching subscription was found".to_owned(),
    }
}

fn add_up(parts: &[NodeRecipients]) -> Recipients {
    let mut groups = BTreeMap::<&str, bool>::new();
    for (group, is_online) in parts.iter().flat_map(|part| &part.groups) {
        *groups.entry(group).or_default() |= is_online;
    }
    let online_groups = groups.values().filter(|is_online| **is_online).count() as u64;
    let offline_groups = groups.len() as u64 - online_groups;
    Recipients {
        online: online_groups + parts.iter().map(|part| part.online).sum::<u64>(),
        offline: offline_groups + parts.iter().map(|part| part.offline).sum::<u64>(),
        complete: !parts.iter().any(|part| part.is_partial),
        ..Recipients::default()
    }
}

impl MqttAdmin {
    /// Counts the sessions that would get `message` now. A delayed message is judged by its final
    /// topic.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad topic.
    pub fn recipients<'a>(
        &'a self,
        caller: &'a Caller,
        message: &'a Message,
    ) -> BoxFuture<'a, Result<Recipients, Error>> {
        Box::pin(async move {
            check_topic(&message.topic)?;
            let topic = self.0.delayed.topics.target(&message.topic);
            let asked = self.ask_all(Request::Recipients {
                topic: topic.to_owned(),
                qos: message.qos,
            });
            let Ok(answers) = self.0.core.env.timeout(COUNT_WAIT, asked).await else {
                return Ok(Recipients::default());
            };
            let answers = answers.of(|answer| match answer {
                Answer::Recipients(part) => Some(part),
                _ => None,
            });
            let parts: Vec<_> = answers.answered.into_iter().map(|(_, part)| part).collect();
            let mut found = add_up(&parts);
            found.complete &= answers.unreachable.is_empty();
            found.unreachable = answers.unreachable;
            let sight = self.sight(caller);
            for miss in Miss::ALL {
                found
                    .reasons
                    .extend(explain(miss, &parts, &sight, found.complete));
            }
            if found.online + found.offline == 0 && found.reasons.is_empty() {
                found.reasons.push(explain_no_match(topic, &parts, &sight));
            }
            Ok(found)
        })
    }
}
