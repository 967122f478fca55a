//! Stores the remote's messages in order of arrival, and issues a receipt for each message that may
//! be acknowledged (I-LINK-3).

use std::time::Duration;

use mainstem_broker::{
    AppendOrder, Publish, PublishError, QoS, Rejection, Sender, USER_PROPERTIES_MAX,
};
use mainstem_broker_core::routing::wire::Guard;
use mainstem_broker_mapping::topic;
use mainstem_mqtt::{
    codec::{self, AckKind, PacketId},
    properties_up, qos_up,
};
use tokio::sync::mpsc;

use super::{conflicts, login::version, rename, two_way::Contests};
use crate::{
    failure::Failure,
    loops::{MARK_PROPERTY, Passed, Way},
    metrics::Skip,
    running::Running,
};

/// The most messages that are read and not yet acknowledged.
pub(super) const QUEUE_MAX: usize = 1024;
/// The pause before messages are appended again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After this long without storing a message, the link reports the error and reconnects.
const RETRY_FOR: Duration = Duration::from_secs(20);

/// The acknowledgement that is due once a message is stored or skipped.
#[derive(Clone, Copy)]
pub(super) struct Receipt {
    pub(super) ack: Option<(AckKind, PacketId)>,
    /// The memory that the message took.
    pub(super) bytes: usize,
}

pub(super) enum Content {
    Message(Publish),
    /// The reason for which a message to this topic is not stored.
    Skipped(Skip, String),
    /// The remote has returned a message of the link.
    Echo,
}

pub(super) struct Arrival {
    pub(super) receipt: Receipt,
    pub(super) content: Content,
    /// The result of [`Contests::begin`] for a retained message or a last value on a two-way topic,
    /// until the conflict is resolved.
    pub(super) contest: Option<u64>,
    /// The site's last value, which is stored again behind the message.
    pub(super) restore: Option<Box<Publish>>,
    /// True if a conflict has taken RETAIN from the message. An empty message is still a deletion.
    pub(super) has_lost_retain: bool,
}

impl Arrival {
    pub(super) fn new(
        qos: codec::QoS,
        packet_id: Option<PacketId>,
        content: Content,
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
            contest: None,
            restore: None,
            has_lost_retain: false,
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
        Self::new(
            publish.qos,
            publish.packet_id,
            Content::Message(message),
            bytes,
        )
    }

    /// Renames the message to the local topic, and in MQTT 5 adds the link's mark.
    pub(super) fn localize(&mut self, link: &Running, filters: &[String]) {
        let (Content::Message(publish), spec) = (&mut self.content, &link.remote.spec) else {
            return;
        };

        // The remote's session may have subscriptions that the link does not.
        let is_wanted = filters
            .iter()
            .any(|filter| topic::matches(filter, &publish.topic));
        let local = rename(&publish.topic, &spec.remote_prefix, &spec.local_prefix);
        if !is_wanted || !topic::is_safe_name(&local) || topic::is_reserved(&local) {
            self.content = Content::Skipped(Skip::Invalid, std::mem::take(&mut publish.topic));
            return;
        }

        if version(spec).is_v5() {
            let mark = link.marker.mark(Way::In, &local, &[], &publish.payload);
            let user = &mut publish.properties.user;
            match mark.in_properties(user) {
                Passed::SameWay => return self.content = Content::Skipped(Skip::Loop, local),
                Passed::OtherWay if link.selection.sends(&local) => {
                    return self.content = Content::Echo;
                }
                Passed::OtherWay | Passed::Never => {}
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

/// Stores arriving messages until one cannot be stored.
pub(super) async fn store(
    link: &Running,
    contests: &Contests,
    mut arrivals: mpsc::Receiver<Arrival>,
    receipts: mpsc::Sender<Receipt>,
) -> Failure {
    let env = &link.remote.env;
    let mut batch: Vec<Arrival> = Vec::new();
    while arrivals.recv_many(&mut batch, QUEUE_MAX).await > 0 {
        let mut progress_at = env.now();
        // This counts the messages at the front of `batch` that the rate limits have admitted.
        let mut admitted = 0;
        // This holds the lock on two-way topics until the admitted messages are stored.
        let mut two_way = None;
        while !batch.is_empty() {
            if admitted == 0 {
                two_way = None;
                link.pace.ready().await;
                let sizes = batch.iter().map(|arrival| arrival.receipt.bytes);
                admitted = sizes.take_while(|bytes| link.pace.admit(*bytes)).count();
                progress_at = env.now();
            }

            let part = &mut batch[..admitted];
            if two_way.is_none() && part.iter().any(|arrival| arrival.contest.is_some()) {
                two_way = Some(link.conflicts.lock().await);
            }
            let resolved = match &mut two_way {
                Some(state) => Box::pin(conflicts::resolve(link, contests, state, part)).await,
                None => Ok(false),
            };

            // The other addresses must get a deletion even if this node fails right after
            // acknowledging the deletion.
            if matches!(resolved, Ok(true))
                && let Err(failure) = Box::pin(link.save()).await
            {
                return failure;
            }

            let guard = match link.admit_appends().await {
                Ok(guard) => guard,
                Err(failure) => return failure,
            };
            let (done, error) = match resolved {
                Ok(_) => Box::pin(append(link, guard.as_ref(), part)).await,
                Err(error) => (0, Some(error)),
            };

            admitted -= done;
            for Arrival {
                receipt, content, ..
            } in batch.drain(..done)
            {
                match content {
                    Content::Message(_) => link.received(1),
                    Content::Skipped(why, topic) => link.skipped(why, 1, &name_of(&topic)),
                    Content::Echo => {}
                }
                // The channel has room for each arrival, and a closed connection needs no receipt.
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

/// Appends `batch` and waits for every append. Returns the number of leading messages that are
/// done, and the error of the next one.
pub(super) async fn append(
    link: &Running,
    guard: Option<&Guard>,
    batch: &[Arrival],
) -> (usize, Option<PublishError>) {
    let mut sender = Sender {
        caller: &link.caller,
        user_id: None,
        meter: None,
        must_keep_retain: true,
        empty_is_tombstone: false,
    };
    let mut order = AppendOrder::default();
    let mut tickets = Vec::new();
    let mut failed = None;
    let mut publishes = Vec::new();
    for (index, arrival) in batch.iter().enumerate() {
        if let Content::Message(publish) = &arrival.content {
            publishes.push((index, publish));
            publishes.extend(arrival.restore.as_deref().map(|restore| (index, restore)));
        }
    }

    for (index, publish) in publishes {
        let publisher = link.broker.mqtt().publisher();
        sender.empty_is_tombstone = batch[index].has_lost_retain;
        match publisher
            .append_guarded(guard, &mut order, sender, publish.clone())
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

/// Marks a rejected message as skipped. Fails instead if an operator can fix the cause and the
/// remote will resend the message.
fn reject(link: &Running, arrival: &mut Arrival, rejection: Rejection) -> Result<(), Failure> {
    let Content::Message(Publish { topic, qos, .. }) = &arrival.content else {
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
    arrival.content = Content::Skipped(why, topic.clone());
    Ok(())
}
