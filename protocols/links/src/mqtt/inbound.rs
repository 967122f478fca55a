//! Stores what the remote sends, in its order, and says what may be acknowledged (I-LINK-3).

use std::time::Duration;

use mainstem_broker::{
    AppendOrder, Publish, PublishError, QoS, Rejection, Sender, USER_PROPERTIES_MAX,
};
use mainstem_broker_mapping::topic;
use mainstem_mqtt::{
    codec::{self, AckKind, PacketId},
    properties_up, qos_up,
};
use tokio::sync::mpsc;

use super::{login::version, rename};
use crate::{
    failure::Failure,
    loops::{MARK_PROPERTY, Passed, Way},
    metrics::Skip,
    running::Running,
    spec::prefixed,
};

/// The messages that are read and not yet acknowledged.
pub(super) const QUEUE_MAX: usize = 1024;
/// The pause before messages are appended again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After this long without storing one, the link shows the error and connects again.
const RETRY_FOR: Duration = Duration::from_secs(20);

/// What is due once a message is stored or skipped.
#[derive(Clone, Copy)]
pub(super) struct Receipt {
    pub(super) ack: Option<(AckKind, PacketId)>,
    /// What the message took in memory.
    pub(super) bytes: usize,
}

pub(super) struct Arrival {
    pub(super) receipt: Receipt,
    /// The message with the remote's topic, or why one to that topic is skipped.
    pub(super) content: Result<Publish, (Skip, String)>,
}

impl Arrival {
    pub(super) fn new(
        qos: codec::QoS,
        packet_id: Option<PacketId>,
        content: Result<Publish, (Skip, String)>,
        bytes: usize,
    ) -> Self {
        let kind = match qos {
            codec::QoS::ExactlyOnce => AckKind::PubRec,
            _ => AckKind::PubAck,
        };
        let ack = packet_id.map(|id| (kind, id));
        Self {
            receipt: Receipt { ack, bytes },
            content,
        }
    }

    pub(super) fn of(publish: codec::Publish, topic: String) -> Self {
        let bytes = topic.len() + publish.properties.raw().len() + publish.payload.len();
        let message = Publish {
            topic,
            payload: publish.payload,
            qos: qos_up(publish.qos),
            retain: publish.retain,
            packet_id: 0,
            properties: properties_up(&publish.properties),
        };
        Self::new(publish.qos, publish.packet_id, Ok(message), bytes)
    }

    /// Gives the message its local topic, and in MQTT 5 the link's mark.
    fn localize(&mut self, link: &Running, filters: &[String]) {
        let (Ok(publish), spec) = (&mut self.content, &link.remote.spec) else {
            return;
        };
        // The remote's session may have subscriptions that the link does not.
        let is_wanted = filters.iter().any(|it| topic::matches(it, &publish.topic));
        let local = rename(&publish.topic, &spec.remote_prefix, &spec.local_prefix);
        if !is_wanted || !topic::is_safe_name(&local) || topic::is_reserved(&local) {
            self.content = Err((Skip::Invalid, std::mem::take(&mut publish.topic)));
            return;
        }
        if version(spec).is_v5() {
            let mark = link.marker.mark(Way::In, &local, &[], &publish.payload);
            let user = &mut publish.properties.user;
            if mark.in_properties(user) == Passed::SameWay {
                self.content = Err((Skip::Loop, local));
                return;
            }
            if user.len() < USER_PROPERTIES_MAX {
                user.push((MARK_PROPERTY.to_owned(), mark.as_str().to_owned()));
            }
        }
        publish.topic = local;
    }
}

fn name_of(topic: &str) -> String {
    format!("the inbound message to {topic}")
}

/// Runs until a message cannot be stored.
pub(super) async fn store(
    link: &Running,
    mut arrivals: mpsc::Receiver<Arrival>,
    receipts: mpsc::Sender<Receipt>,
) -> Failure {
    let (env, spec) = (&link.remote.env, &link.remote.spec);
    let filters = prefixed(&spec.remote_prefix, &spec.inbound);
    let mut batch: Vec<Arrival> = Vec::new();
    while arrivals.recv_many(&mut batch, QUEUE_MAX).await > 0 {
        batch.iter_mut().for_each(|it| it.localize(link, &filters));
        let mut progress_at = env.now();
        // How many at the front of `batch` the rates have allowed.
        let mut admitted = 0;
        while !batch.is_empty() {
            if admitted == 0 {
                link.pace.ready().await;
                let sizes = batch.iter().map(|it| it.receipt.bytes);
                admitted = sizes.take_while(|bytes| link.pace.admit(*bytes)).count();
                progress_at = env.now();
            }
            if let Err(failure) = link.selection.check_user() {
                return failure;
            }
            let (done, error) = Box::pin(append(link, &batch[..admitted])).await;
            admitted -= done;
            for Arrival { receipt, content } in batch.drain(..done) {
                match content {
                    Ok(_) => link.received(1),
                    Err((why, topic)) => link.skipped(why, 1, &name_of(&topic)),
                }
                // There is room for each arrival, and without the connection nobody needs it.
                let _ = receipts.try_send(receipt);
                progress_at = env.now();
            }
            match (error, batch.first_mut()) {
                (Some(PublishError::Rejected(why)), Some(first)) => {
                    if let Err(failure) = reject(link, first, why) {
                        return failure;
                    }
                }
                (Some(error), _) if env.now() > progress_at + RETRY_FOR => {
                    return Failure::retry(format!("failed to store an inbound message: {error}"));
                }
                (Some(_), _) => env.sleep(RETRY_PAUSE).await,
                (None, _) => {}
            }
        }
    }
    Failure::retry("the connection has ended")
}

/// Appends `batch` and waits for all of it. Returns how many at its front are done, and why the next is not.
async fn append(link: &Running, batch: &[Arrival]) -> (usize, Option<PublishError>) {
    let sender = Sender {
        caller: &link.caller,
        user_id: None,
        meter: None,
        must_keep_retain: true,
    };
    let (mut order, mut tickets, mut failed) = (AppendOrder::default(), Vec::new(), None);
    for (index, arrival) in batch.iter().enumerate() {
        let Ok(publish) = &arrival.content else {
            continue;
        };
        let publisher = link.broker.mqtt().publisher();
        match publisher
            .append_in(&mut order, sender, publish.clone())
            .await
        {
            Ok(ticket) => tickets.push((index, ticket)),
            Err(error) => {
                failed = Some((index, error));
                break;
            }
        }
    }
    for (index, ticket) in tickets {
        if let Err(error) = ticket.stored().await
            && failed.as_ref().is_none_or(|(first, _)| index < *first)
        {
            failed = Some((index, error));
        }
    }
    failed.map_or((batch.len(), None), |(index, error)| (index, Some(error)))
}

/// Marks a rejected message as skipped, unless an operator can fix the cause and the remote sends it again.
fn reject(link: &Running, arrival: &mut Arrival, rejection: Rejection) -> Result<(), Failure> {
    let Ok(Publish { topic, qos, .. }) = &arrival.content else {
        return Ok(());
    };
    let why = match rejection {
        Rejection::TooLarge => Skip::TooLarge,
        Rejection::TopicNameInvalid | Rejection::PayloadFormat => Skip::Invalid,
        Rejection::NotAuthorized if *qos == QoS::AtMostOnce => Skip::NotAuthorized,
        Rejection::Quota if *qos == QoS::AtMostOnce => Skip::Invalid,
        _ if link.take_skip(&name_of(topic)) => Skip::Operator,
        Rejection::NotAuthorized | Rejection::Quota => {
            let user = &link.caller.principal;
            let reason = format!("the local {user} cannot publish to {topic}: {rejection}");
            return Err(Failure::blocked_at(name_of(topic), reason).naming(topic));
        }
    };
    arrival.content = Err((why, topic.clone()));
    Ok(())
}
