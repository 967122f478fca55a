//! Derives Sparkplug certificates, which show a late host the present births.
//!
//! A birth is appended like a retained publish, although its record lacks RETAIN. So the
//! partition's mark covers the birth, and a crash cannot separate it from its certificate. The
//! certificate is an entry under `$sparkplug/certificates/` that has the place of the birth. A birth
//! that gets no certificate deletes the former one, whose aliases may be wrong by now.
//!
//! In the index, a client's retained message at a certificate's topic wins over the certificate. With
//! security, the later of the two must win instead. The leaders see to that when they write entries,
//! so that the index stays the same on the nodes of every release.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_mapping::{Author, QoS, sparkplug};
use mainstem_broker_mqtt_base::{
    PublishError, drops::Dropped, is_guarded_certificate, scan::Scanned,
};
use mainstem_record::{Offset, PartitionId, TimestampMs};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Place, Retained, RetainedEntry, index::replaces, records::Entry, store::Writes};

/// The certificates for the latest births of one read, by topic.
pub(super) type Births = BTreeMap<Arc<str>, RetainedEntry>;

/// The partition and the offset of each certificate's birth, by the certificate's topic.
type BirthOffsets = BTreeMap<Arc<str>, (PartitionId, Offset)>;

/// The topics of the certificates that this node has applied and not yet sent to its subscribers.
#[derive(Default)]
pub(super) struct NewCertificates {
    topics: Mutex<BirthOffsets>,
    added: Notify,
}

/// Returns the certificate of a birth, which has no location yet. The certificate names the birth's
/// publisher if the record does.
pub(super) fn certificate_of(partition: PartitionId, birth: &Scanned<'_>) -> RetainedEntry {
    let (publisher, author) = if let Some(user) = birth.view.user() {
        let client_id = birth.view.publisher().unwrap_or_default();
        let publisher = Arc::<str>::from(String::from_utf8_lossy(client_id));
        let mut author = Author::new(user, publisher.clone());
        author.login_rights = birth.view.login_rights().map(Arc::new);
        (publisher, Some(Box::new(author)))
    } else {
        (Arc::<str>::from(""), None)
    };

    let mut message = birth.message("");
    message.topic = sparkplug::certificate_of(birth.topic);
    message.qos = QoS::AtMostOnce;
    message.is_certificate = true;
    message.author = author;

    RetainedEntry {
        topic: message.topic.as_str().into(),
        message: Arc::new(message),
        publisher,
        partition,
        offset: birth.offset,
        timestamp: birth.arrival,
        location: Offset::ZERO,
    }
}

impl NewCertificates {
    pub(super) fn add(&self, topic: &str, place: Place) {
        self.topics
            .lock()
            .insert(topic.into(), (place.partition, place.offset));
        self.added.notify_one();
    }
}

impl Retained {
    /// Whether a publish to `topic` is a birth that sets or deletes a certificate.
    #[inline]
    pub(super) fn certifies(&self, topic: &str) -> bool {
        sparkplug::is_birth(topic)
            && (self.core.config.mqtt.sparkplug_certificates
                || self.certified_birth(topic).is_some())
    }

    /// Returns the partition and the time of the birth at `topic` that has the present certificate.
    pub fn certified_birth(&self, topic: &str) -> Option<(PartitionId, TimestampMs)> {
        let place = self
            .index
            .read()
            .get(&sparkplug::certificate_of(topic))?
            .place;
        place
            .is_certificate
            .then_some((place.partition, place.timestamp))
    }

    /// Whether a client's message at `place` is older than the certificate that has its `topic`, and
    /// must therefore get no entry. A scan after a crash finds such messages again.
    pub(super) fn precedes_certificate(&self, topic: &str, place: Place) -> bool {
        is_guarded_certificate(&self.core, topic)
            && self
                .index
                .read()
                .get(topic)
                .is_some_and(|slot| slot.place.is_certificate && !place.is_after(&slot.place))
    }

    /// Whether `entry` is still the message of its topic.
    pub fn is_present(&self, entry: &RetainedEntry) -> bool {
        let slot = self.index.read().get(&entry.topic);
        slot.is_some_and(|slot| slot.place == entry.place())
    }

    /// Waits for new certificates, and returns their topics. Cancelling the call loses none.
    pub async fn new_certificates(&self) -> BirthOffsets {
        self.new_certificates.added.notified().await;
        std::mem::take(&mut *self.new_certificates.topics.lock())
    }

    /// Waits for the new certificates whose births precede one of `taken`, and returns them. They
    /// can arrive later, through other partitions of `__mqtt_retained`.
    pub async fn certificates_before(self: &Arc<Self>, taken: &BirthOffsets) -> BirthOffsets {
        let mut ends = BTreeMap::new();
        for (partition, offset) in taken.values().copied() {
            let end = ends.entry(partition).or_insert(offset);
            *end = offset.max(*end);
        }
        let filter = sparkplug::certificate_of("#");
        let partitions: BTreeSet<_> = ends.keys().copied().collect();
        if self.join_with(&[&filter], &[], partitions).await {
            self.catch_up(&[&filter]).await;
        }
        let mut topics = self.new_certificates.topics.lock();
        let (earlier, later) = std::mem::take(&mut *topics)
            .into_iter()
            .partition(|(_, (partition, offset))| Some(offset) < ends.get(partition));
        *topics = later;
        earlier
    }

    /// Waits until the metadata has the Kafka topics of all applied entries.
    pub async fn learn_kafka_topics(&self) {
        self.find_deleted_topics().await;
    }

    /// Deletes a certificate, unless a later birth has replaced it.
    pub async fn clear_certificate(&self, certificate: &RetainedEntry) -> Result<(), PublishError> {
        self.remove(std::slice::from_ref(certificate)).await
    }

    /// Stores certificates, and waits until the index counts them.
    pub(super) async fn store_certificates(&self, births: Births) -> Result<(), PublishError> {
        let config = &self.core.config.mqtt;
        let mut count = self.index.read().certificates();
        let mut writes = Writes::default();
        for (topic, certificate) in &births {
            let mut entry = Entry::of(certificate);
            if !config.sparkplug_certificates {
                entry = Entry::deletion(entry.place);
            }

            let index = self.index.read();
            let mut present = index.get(topic).map(|slot| slot.place);
            // A scan after a crash must not attach a kept certificate to its removed user again.
            let is_stored = present == Some(entry.place) && !entry.is_deletion();
            let store_index = self.store.index_of(topic);
            if is_stored || self.store.check(store_index).is_err() {
                continue;
            }

            let of_client = present.take_if(|known| {
                !known.is_certificate
                    && !entry.is_deletion()
                    && entry.place.is_after(known)
                    && is_guarded_certificate(&self.core, topic)
            });
            let is_present = present.is_some();
            let is_superseded = |latest| !replaces(&entry, &latest, is_present);
            if let Some(place) = of_client {
                writes.push(store_index, Entry::deletion(place.removal()).records(topic));
            } else if index.latest(topic).is_some_and(is_superseded) {
                continue;
            }

            if !is_present && !entry.is_deletion() {
                if count >= config.sparkplug_certificates_max {
                    self.drops.record(Dropped::RetainedLimit, "", 1, topic);
                    continue;
                }
                count += 1;
            }
            writes.push(store_index, entry.records(topic));
        }

        self.write_and_apply(writes).await
    }
}
