//! Stores the remote's messages in order of arrival, and issues a receipt for each message that may
//! be acknowledged (I-LINK-3). [`super::unfit`] handles the messages that this cluster rejects.

use std::time::Duration;

use bytes::Bytes;
use mainstem_broker::{
    AppendOrder, MessageProperties, Publish, PublishError, Sender, USER_PROPERTIES_MAX,
};
use mainstem_broker_core::routing::wire::Guard;
use mainstem_broker_mapping::topic;
use mainstem_mqtt::{
    codec::{self, AckKind, PacketId},
    link::{self, Origin},
    qos_up,
};
use tokio::sync::mpsc;

use super::{
    conflicts,
    frames::Flaw,
    login::version,
    rename, response_topic,
    two_way::Contests,
    unfit::{self, Unfit},
};
use crate::{
    failure::Failure,
    loops::{MARK_PROPERTY, Passed, Way},
    metrics::Skip,
    running::Running,
    set_aside::InboundWriter,
    spec::OnReject,
};

/// The most messages that are read and not yet acknowledged.
pub(super) const QUEUE_MAX: usize = 1024;
/// The pause before messages are appended again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// After this long without storing a message, the link reports the error and reconnects.
const RETRY_FOR: Duration = Duration::from_secs(20);
/// The time for which `--out` goes on after `--in` is blocked, before the link reconnects.
const BLOCKED_PAUSE: Duration = Duration::from_secs(15);

/// The acknowledgement that is due once a message is stored, set aside or skipped.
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
    /// For a retried message, the time from which a value of the site has crossed the message.
    pub(super) crossed_from_ms: Option<i64>,
    /// The reason for which this cluster does not take the message, once that is known.
    pub(super) unfit: Option<Box<Unfit>>,
    /// True if the message goes to the set-aside messages, and not to its topic.
    pub(super) is_set_aside: bool,
    /// The time at which the Message Expiry Interval ends, by the monotonic clock.
    pub(super) expires_at: Option<Duration>,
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
            crossed_from_ms: None,
            unfit: None,
            is_set_aside: false,
            expires_at: None,
        }
    }

    pub(super) fn of(publish: codec::Publish, topic: String, origin: Option<Origin>) -> Self {
        let bytes = topic.len() + publish.properties.raw().len() + publish.payload.len();
        let message = Publish {
            topic,
            payload: publish.payload,
            qos: qos_up(publish.qos),
            retain: publish.retain,
            packet_id: 0,
            properties: link::unstamped(&publish.properties, origin),
        };
        Self::new(
            publish.qos,
            publish.packet_id,
            Content::Message(message),
            bytes,
        )
    }

    /// Creates the arrival of a PUBLISH of which only the header is decoded.
    pub(super) fn of_unfit(
        flaw: Flaw,
        topic: String,
        qos: codec::QoS,
        packet_id: Option<PacketId>,
    ) -> Self {
        let bytes = match &flaw {
            Flaw::TooLarge { .. } => topic.len(),
            Flaw::Malformed { body, .. } => body.len(),
        };
        let header = Publish {
            topic,
            payload: Bytes::new(),
            qos: qos_up(qos),
            retain: false,
            packet_id: 0,
            properties: MessageProperties::default(),
        };
        Self {
            unfit: Some(Box::new(Unfit::Undecoded(flaw))),
            ..Self::new(qos, packet_id, Content::Message(header), bytes)
        }
    }

    /// Gives the topic and the response topic their local names, and in MQTT 5 adds the link's mark.
    pub(super) fn localize(&mut self, link: &Running, filters: &[String]) {
        let (Content::Message(publish), spec) = (&mut self.content, &link.remote.spec) else {
            return;
        };

        // The remote's session may have subscriptions that the link does not. And `#` below the
        // remote's prefix also matches the prefix alone, which is no topic of `--in`.
        let is_wanted = filters
            .iter()
            .any(|filter| topic::matches(filter, &publish.topic));
        let local = rename(&publish.topic, &spec.remote_prefix, &spec.local_prefix);
        if !is_wanted || local.is_empty() {
            self.content = Content::Skipped(Skip::Invalid, std::mem::take(&mut publish.topic));
            return;
        }

        if self.unfit.is_none() && (!topic::is_safe_name(&local) || topic::is_reserved(&local)) {
            self.unfit = Some(Box::new(Unfit::TopicName));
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

        if let Some(name) = &mut publish.properties.response_topic
            && let Some(translated) = response_topic::to_local(link, name)
        {
            *name = translated;
        }
        if let Some(expiry_s) = publish.properties.expiry_s {
            self.expires_at = Some(link.remote.env.now() + Duration::from_secs(expiry_s.into()));
        }
        publish.topic = local;
    }

    /// Reduces the Message Expiry Interval to the seconds that are left, and skips the message if
    /// none are. A message can wait long for a rate limit or a disk. It can also arrive expired,
    /// because a remote resends what was in flight when the line broke.
    fn update_expiry(&mut self, now: Duration) {
        let (Content::Message(publish), Some(expires_at)) = (&mut self.content, self.expires_at)
        else {
            return;
        };

        let left_s = expires_at.saturating_sub(now).as_millis().div_ceil(1000);
        publish.properties.expiry_s = Some(u32::try_from(left_s).unwrap_or(u32::MAX));

        // An expired retained message still ends the older value, as it has done at the remote.
        let is_value = publish.retain || self.contest.is_some() || self.restore.is_some();
        if left_s == 0 && !is_value {
            self.content = Content::Skipped(Skip::Expired, std::mem::take(&mut publish.topic));
        }
    }

    /// Counts a message that is done, as received or as skipped.
    pub(super) fn count(&self, link: &Running) {
        match &self.content {
            Content::Message(_) if !self.is_set_aside => link.received(1),
            Content::Skipped(why, topic) => link.skipped(*why, 1, &name_of(topic)),
            Content::Message(_) | Content::Echo => {}
        }
    }
}

pub(super) fn name_of(topic: &str) -> String {
    format!("the inbound message to {topic}")
}

/// Stores arriving messages until one cannot be stored.
pub(super) async fn store(
    link: &Running,
    contests: &Contests,
    mut arrivals: mpsc::Receiver<Arrival>,
    receipts: mpsc::Sender<Receipt>,
) -> Failure {
    let mut batch: Vec<Arrival> = Vec::new();
    while arrivals.recv_many(&mut batch, QUEUE_MAX).await > 0 {
        while !batch.is_empty() {
            link.pace.ready().await;
            let sizes = batch.iter().map(|arrival| arrival.receipt.bytes);
            let count = sizes.take_while(|bytes| link.pace.admit(*bytes)).count();

            let mut admitted = batch.drain(..count).collect();
            let Err(failure) = store_admitted(link, contests, &mut admitted, &receipts).await
            else {
                continue;
            };
            if failure.record.is_none() || link.remote.spec.out.is_empty() {
                return failure;
            }

            admitted.append(&mut batch);
            return Box::pin(stay_blocked(link, failure, admitted, arrivals, receipts)).await;
        }
    }
    Failure::retry("the connection has ended")
}

/// Keeps the connection open for `--out` while `--in` is blocked at a message. Closing at once would
/// lose the acknowledgements of outbound messages, which each attempt would then send again. The
/// inbound messages get no acknowledgement, so the remote resends them on the next connection.
async fn stay_blocked(
    link: &Running,
    failure: Failure,
    mut unstored: Vec<Arrival>,
    mut arrivals: mpsc::Receiver<Arrival>,
    receipts: mpsc::Sender<Receipt>,
) -> Failure {
    let discard = async {
        loop {
            for Arrival { receipt, .. } in unstored.drain(..) {
                let _ = receipts.try_send(Receipt {
                    ack: None,
                    ..receipt
                });
            }
            if arrivals.recv_many(&mut unstored, QUEUE_MAX).await == 0 {
                return;
            }
        }
    };

    link.note_denial(Some(failure.clone()));
    tokio::select! {
        biased;
        is_skipped = link.rest(BLOCKED_PAUSE) => {
            if is_skipped {
                return Failure::retry("an operator has skipped a message");
            }
        }
        () = discard => {}
    }
    failure
}

/// Stores the messages that the rate limits have admitted, and issues their receipts. After a
/// failure, `batch` holds the messages that have no receipt.
async fn store_admitted(
    link: &Running,
    contests: &Contests,
    batch: &mut Vec<Arrival>,
    receipts: &mpsc::Sender<Receipt>,
) -> Result<(), Failure> {
    let env = &link.remote.env;
    let mut set_aside = link.set_aside.inbound.writer().await?;
    // This holds the lock on two-way topics until the messages are stored.
    let mut two_way = None;
    if batch.iter().any(|arrival| arrival.contest.is_some()) {
        two_way = Some(link.conflicts.lock().await);
    }

    let mut progress_at = env.now();
    while !batch.is_empty() {
        let now = env.now();
        for arrival in batch.iter_mut() {
            arrival.update_expiry(now);
        }

        let resolved = match &mut two_way {
            Some(state) => Box::pin(conflicts::resolve(link, contests, state, batch)).await,
            None => Ok(false),
        };
        // The other addresses must get a deletion even if this node fails right after
        // acknowledging the deletion.
        if matches!(resolved, Ok(true)) {
            Box::pin(link.save()).await?;
        }

        let (done, error) = match resolved {
            Ok(_) => Box::pin(append_or_set_aside(link, &mut set_aside, batch)).await?,
            Err(error) => (0, Some(error)),
        };
        for arrival in batch.drain(..done) {
            arrival.count(link);
            // The channel has room for each arrival, and a closed connection needs no receipt.
            let _ = receipts.try_send(arrival.receipt);
            progress_at = env.now();
        }

        match (error, batch.first_mut()) {
            (Some(PublishError::Rejected(why)), Some(first)) => unfit::reject(link, first, why)?,
            (Some(error), Some(first)) if error.is_no_space() && is_flood(link, first) => {
                first.unfit = Some(Box::new(Unfit::Flood));
            }
            (Some(error), _) if env.now() > progress_at + RETRY_FOR => {
                let reason = format!("failed to store an inbound message: {error}");
                return Err(Failure::retry(reason));
            }
            (Some(_), _) => env.sleep(RETRY_PAUSE).await,
            (None, _) => {}
        }
    }
    Ok(())
}

/// Notes that the disk has no room for a message. Returns whether the message is to be set aside, so
/// that the quiet topics go on.
fn is_flood(link: &Running, arrival: &Arrival) -> bool {
    let Content::Message(publish) = &arrival.content else {
        return false;
    };

    let now_ms = link.remote.env.wall_ms();
    link.topic_rates.note_no_space(&publish.topic, now_ms) && link.on_reject() == OnReject::Continue
}

/// Like [`append`], but sets aside the messages that are unfit or follow such a message. Stops
/// before a message that cannot be set aside, and blocks the link if that message is the first.
async fn append_or_set_aside(
    link: &Running,
    set_aside: &mut InboundWriter<'_>,
    batch: &mut [Arrival],
) -> Result<(usize, Option<PublishError>), Failure> {
    let guard = link.admit_appends().await?;

    let mut end = batch.len();
    for (index, arrival) in batch.iter_mut().enumerate() {
        match unfit::divert(link, set_aside, arrival) {
            Ok(()) => {}
            Err(reason) if index == 0 => unfit::block(link, arrival, &reason)?,
            Err(_) => {
                end = index;
                break;
            }
        }
    }

    let (done, error) = append(link, &guard, &batch[..end]).await;
    let diverted = batch[..done].iter().filter(|arrival| arrival.is_set_aside);
    set_aside.flush_first(diverted.count()).await?;
    Ok((done, error))
}

/// Appends `batch` and waits for every append. Returns the number of leading messages that are
/// done, and the error of the next one.
pub(super) async fn append(
    link: &Running,
    guard: &Guard,
    batch: &[Arrival],
) -> (usize, Option<PublishError>) {
    let mut sender = Sender {
        caller: &link.caller,
        user_id: None,
        meter: None,
        must_keep_retain: true,
        empty_is_tombstone: false,
        is_quiet: false,
    };
    let now_ms = link.remote.env.wall_ms();
    let mut order = AppendOrder::default();
    let mut tickets = Vec::new();
    let mut failed = None;
    let mut publishes = Vec::new();
    for (index, arrival) in batch.iter().enumerate() {
        if let Content::Message(publish) = &arrival.content
            && !arrival.is_set_aside
        {
            publishes.push((index, publish));
            publishes.extend(arrival.restore.as_deref().map(|restore| (index, restore)));
        }
    }

    for (index, publish) in publishes {
        let publisher = link.broker.mqtt().publisher();
        sender.empty_is_tombstone = batch[index].has_lost_retain;
        let bytes = publish.topic.len() + publish.payload.len();
        sender.is_quiet = link.topic_rates.charge(&publish.topic, bytes, now_ms);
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
