//! Tracks the last record of each client in one partition of `mqtt.presence`, and decides which
//! records follow. The ledger does no I/O.
//!
//! Events may repeat or be missing, because appends are retried and nodes die. Records still
//! alternate between connected and disconnected (I-MQTT-11): a repeat is skipped, and a connection
//! without an end gets one before the next connection begins.

use std::collections::{BTreeMap, btree_map::Entry};

use mainstem_admin_types::mqtt::{Presence, PresenceEvent};
use mainstem_record::Member;

use super::records::{ConnectionId, Event};

/// The disconnect reason of a connection whose node has not reported the end.
const NODE_LOST: &str = "node_lost";

/// The estimated bytes, beyond the client id, that each offline client counts against
/// `mqtt.presence.max.bytes`.
const CLIENT_OVERHEAD_BYTES: usize = 64;

/// A client's presence record or tombstone that waits to be appended to `mqtt.presence`.
#[derive(Debug)]
pub(super) struct PresenceOutput {
    pub(super) client: String,
    pub(super) id: ConnectionId,
    /// The JSON value of the presence record to append. `None` for a tombstone, which removes the
    /// client from `mqtt.presence`.
    pub(super) value: Option<Vec<u8>>,
}

/// A summary of a client's latest record in `mqtt.presence`: the connection, the time, and whether
/// the client is still connected.
struct LastRecord {
    id: ConnectionId,
    /// The time at which the client's latest presence record was appended, in milliseconds since
    /// the Unix epoch.
    at_ms: i64,
    /// The client's `connected` presence record while the connection is open. `None` after a
    /// disconnect.
    open: Option<Box<Presence>>,
}

#[derive(Default)]
pub(super) struct Ledger {
    clients: BTreeMap<String, LastRecord>,
    /// The number of clients that this partition of `mqtt.presence` shows as connected, by node.
    open: BTreeMap<Member, usize>,
    /// The bytes that the offline clients count against `mqtt.presence.max.bytes`.
    offline_bytes: usize,
    /// The offset of the next record in the `mqtt.presence` partition, which is also that record's
    /// `seq`.
    pub(super) next_seq: i64,
    outputs: Vec<PresenceOutput>,
    output_bytes: usize,
    /// True if presence records use EMQX's words for disconnect reasons (`mqtt.emqx.reasons`).
    has_emqx_reasons: bool,
}

/// Pairs of a disconnect reason and EMQX's word for the reason.
const EMQX_REASONS: [(&str, &str); 14] = [
    ("client", "normal"),
    ("client_with_will", "disconnect_with_will_message"),
    ("connection_lost", "tcp_closed"),
    ("keep_alive", "keepalive_timeout"),
    ("taken_over", "takenover"),
    ("not_authorized", "not_authorized"),
    ("user_removed", "not_authorized"),
    ("password_changed", "not_authorized"),
    ("token_expired", "not_authorized"),
    ("malformed", "frame_error"),
    ("packet_too_large", "frame_too_large"),
    ("receive_maximum", "receive_maximum_exceeded"),
    ("topic_alias", "topic_alias_invalid"),
    ("internal", "internal_error"),
];

/// Returns EMQX's word for a disconnect reason, or `None` if the reason needs no translation.
fn emqx_reason(reason: &str) -> Option<&'static str> {
    let found = EMQX_REASONS.iter().find(|(own, _)| *own == reason);
    found.map(|(_, word)| *word)
}

/// Returns the first disconnect reason that the word in a presence record stands for.
pub(super) fn own_reason(word: &str) -> &str {
    let found = EMQX_REASONS.iter().find(|(_, of_emqx)| *of_emqx == word);
    found.map_or(word, |(own, _)| own)
}

impl Ledger {
    pub(super) fn new(has_emqx_reasons: bool) -> Self {
        Self {
            has_emqx_reasons,
            ..Self::default()
        }
    }

    /// Notes a record that is already in `mqtt.presence` as the client's latest, without emitting a
    /// record. A `value` of `None` is a tombstone.
    pub(super) fn load(
        &mut self,
        client: &str,
        id: ConnectionId,
        value: Option<&[u8]>,
        at_ms: i64,
    ) {
        let last = value.map(|value| {
            let open = if Presence::is_connected(value) {
                Presence::from_json(value).map(Box::new)
            } else {
                None
            };
            LastRecord { id, at_ms, open }
        });
        self.set(client, last);
    }

    /// Turns a connect or disconnect event from `__mqtt_sessions` into presence records. A repeated
    /// event is skipped, and the client's earlier connection is closed first.
    pub(super) fn apply(&mut self, Event { id, record }: Event, now_ms: i64) {
        let last = self
            .clients
            .get(&record.clientid)
            .map(|last| (last.id, last.open.is_some()));
        let is_known = |last: ConnectionId| last.owner == id.owner && last.number >= id.number;
        if !last.is_some_and(|(last, _)| is_known(last)) {
            let reason = if last.is_some_and(|(last, _)| last.owner == id.owner) {
                "taken_over"
            } else {
                NODE_LOST
            };
            self.close(&record.clientid, reason, record.connected_at, now_ms);
            self.push(id, record.beginning(), now_ms);
        } else if last != Some((id, true)) {
            return;
        }

        if record.event == PresenceEvent::Disconnected {
            self.push(id, record.ending(), now_ms);
        }
    }

    /// Applies a claim: from `at_ms` on, the client's session has this `owner`, or has ended. No
    /// other node can report on the client any more, so a connection at another node is closed.
    pub(super) fn claimed(&mut self, client: &str, owner: Option<Member>, at_ms: i64, now_ms: i64) {
        let last = self.clients.get(client);
        if last.is_some_and(|last| Some(last.id.owner) != owner) {
            self.close(client, NODE_LOST, at_ms, now_ms);
        }
    }

    /// Emits a `disconnected` presence record with the reason `node_lost`, for a client whose node
    /// will not report the end.
    pub(super) fn lose(&mut self, client: &str, now_ms: i64) {
        self.close(client, NODE_LOST, now_ms, now_ms);
    }

    /// Emits a tombstone that removes a client from `mqtt.presence`.
    pub(super) fn forget(&mut self, client: String) {
        if let Some(LastRecord { id, .. }) = self.set(&client, None) {
            self.output(client, id, None);
        }
    }

    /// Returns the nodes at which this partition of `mqtt.presence` shows a client as connected.
    pub(super) fn owners(&self) -> impl Iterator<Item = Member> {
        self.open.keys().copied()
    }

    /// Returns the clients that this partition of `mqtt.presence` shows as connected, each with its
    /// node.
    pub(super) fn connected(&self) -> impl Iterator<Item = (&str, Member)> {
        let open = self.clients.iter().filter(|(_, last)| last.open.is_some());
        open.map(|(client, last)| (client.as_str(), last.id.owner))
    }

    /// The clients that have been offline since `at_ms` or longer.
    pub(super) fn offline_since(&self, at_ms: i64) -> Vec<String> {
        self.clients
            .iter()
            .filter(|(_, last)| last.open.is_none() && last.at_ms <= at_ms)
            .map(|(client, _)| client.clone())
            .collect()
    }

    /// Returns the clients to evict if the offline clients take more than `bytes_max`. The clients
    /// that have been offline longest are chosen, enough to cover the excess plus a tenth of the
    /// limit.
    pub(super) fn offline_beyond(&self, bytes_max: usize) -> Vec<String> {
        if self.offline_bytes <= bytes_max {
            return Vec::new();
        }
        let offline = self.clients.iter().filter(|(_, last)| last.open.is_none());
        let mut offline: Vec<_> = offline.map(|(client, last)| (last.at_ms, client)).collect();
        offline.sort_unstable();
        let mut excess = self.offline_bytes - bytes_max + bytes_max / 10;
        let oldest = offline.into_iter().take_while(|(_, client)| {
            let is_needed = excess > 0;
            excess = excess.saturating_sub(client.len() + CLIENT_OVERHEAD_BYTES);
            is_needed
        });
        oldest.map(|(_, client)| client.clone()).collect()
    }

    /// Returns the size in bytes of the presence records that wait to be appended.
    pub(super) fn output_bytes(&self) -> usize {
        self.output_bytes
    }

    /// Removes and returns the presence records that wait to be appended to `mqtt.presence`. If the
    /// append fails, the ledger is ahead of the partition and must be loaded again.
    pub(super) fn take(&mut self) -> Vec<PresenceOutput> {
        self.output_bytes = 0;
        std::mem::take(&mut self.outputs)
    }

    /// Emits a `disconnected` presence record for the client's open connection, if the client has
    /// one.
    fn close(&mut self, client: &str, reason: &str, at_ms: i64, now_ms: i64) {
        let last = self.clients.get(client);
        if let Some((id, mut record)) = last.and_then(|last| Some((last.id, last.open.clone()?))) {
            record.end(reason, at_ms);
            self.push(id, record.ending(), now_ms);
        }
    }

    fn push(&mut self, id: ConnectionId, mut record: Presence, at_ms: i64) {
        record.seq = self.next_seq;
        if self.has_emqx_reasons
            && let Some(word) = record.reason.as_deref().and_then(emqx_reason)
        {
            record.reason = Some(word.to_owned());
        }

        let client = record.clientid.clone();
        let value = record.to_json();
        let open = (record.event == PresenceEvent::Connected).then(|| Box::new(record));
        self.set(&client, Some(LastRecord { id, at_ms, open }));
        self.output(client, id, Some(value));
    }

    fn output(&mut self, client: String, id: ConnectionId, value: Option<Vec<u8>>) {
        self.next_seq += 1;
        self.output_bytes +=
            size_of::<PresenceOutput>() + client.len() + value.as_ref().map_or(0, Vec::len);
        self.outputs.push(PresenceOutput { client, id, value });
    }

    /// Replaces or removes a client's latest presence record in memory, updates the counts of
    /// connected and offline clients, and returns the former record.
    fn set(&mut self, client: &str, last: Option<LastRecord>) -> Option<LastRecord> {
        let bytes = client.len() + CLIENT_OVERHEAD_BYTES;
        match &last {
            Some(last) if last.open.is_some() => *self.open.entry(last.id.owner).or_default() += 1,
            Some(_) => self.offline_bytes += bytes,
            None => {}
        }
        let former = match (last, self.clients.get_mut(client)) {
            (Some(last), Some(known)) => std::mem::replace(known, last),
            (Some(last), None) => self.clients.insert(client.to_owned(), last)?,
            (None, _) => self.clients.remove(client)?,
        };
        if former.open.is_none() {
            self.offline_bytes -= bytes;
        } else if let Entry::Occupied(mut count) = self.open.entry(former.id.owner) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(former)
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{BrokerId, Incarnation};

    use super::*;

    fn node(number: i32) -> Member {
        Member::new(BrokerId(number), Incarnation(1))
    }

    /// An event of the client `d`, through its format. The connection's number is its time too.
    fn event(at: i32, number: u64, reason: Option<&str>) -> Event {
        let json = format!(
            r#"{{"event":"connected","node":{at},"seq":0,"ts":{number},"clientid":"d","username":null,
            "ipaddress":"10.0.0.1","proto_ver":5,"connected_at":{number},"keepalive":60}}"#
        );
        let mut record = Presence::from_json(json.as_bytes()).expect("valid");
        if let Some(reason) = reason {
            record.end(reason, 100);
        }
        let owner = node(at);
        let id = ConnectionId { owner, number };
        let value = Event { id, record }.encode().value.expect("a value");
        Event::decode(&value).expect("valid")
    }

    fn describe(outputs: &[PresenceOutput]) -> Vec<String> {
        let describe = |output: &PresenceOutput| {
            let record = output.value.as_deref().and_then(Presence::from_json);
            record.map_or_else(String::new, |it| {
                let what = it.reason.as_deref().unwrap_or("connected");
                format!("{} {what} {}", it.seq, it.connected_at)
            })
        };
        outputs.iter().map(describe).collect()
    }

    #[test]
    fn retried_events_are_skipped_also_by_the_next_leader() {
        let events = [
            event(1, 1, None),
            event(1, 1, Some("client")),
            event(1, 2, None),
        ];
        let (mut ledger, mut next) = (Ledger::default(), Ledger::default());
        for event in events.iter().chain(&events) {
            ledger.apply(event.clone(), 0);
        }
        let outputs = ledger.take();
        let expected = ["0 connected 1", "1 client 1", "2 connected 2"];
        assert_eq!(describe(&outputs), expected);
        for output in outputs {
            next.load(&output.client, output.id, output.value.as_deref(), 0);
        }
        for event in events {
            next.apply(event, 0);
        }
        assert!(next.take().is_empty());
        assert_eq!(next.connected().collect::<Vec<_>>(), [("d", node(1))]);
    }

    #[test]
    fn missing_beginnings_and_ends_are_added() {
        let mut ledger = Ledger::default();
        ledger.apply(event(1, 7, None), 0);
        ledger.claimed("d", Some(node(1)), 0, 0);
        ledger.apply(event(1, 8, None), 0);
        ledger.apply(event(2, 3, Some("kicked")), 0);
        ledger.apply(event(2, 4, None), 0);
        ledger.claimed("d", Some(node(3)), 0, 0);
        ledger.claimed("d", None, 0, 0);
        let expected = [
            "0 connected 7",
            "1 taken_over 7",
            "2 connected 8",
            "3 node_lost 8",
            "4 connected 3",
            "5 kicked 3",
            "6 connected 4",
            "7 node_lost 4",
        ];
        assert_eq!(describe(&ledger.take()), expected);
        assert_eq!(ledger.owners().count(), 0);
    }

    #[test]
    fn only_an_offline_client_expires() {
        let mut ledger = Ledger::default();
        ledger.apply(event(1, 1, None), 10);
        assert!(ledger.offline_since(1000).is_empty());
        ledger.lose("d", 20);
        assert!(ledger.offline_since(19).is_empty());
        for client in ledger.offline_since(20) {
            ledger.forget(client);
        }
        let expected = ["0 connected 1", "1 node_lost 1", ""];
        assert_eq!(describe(&ledger.take()), expected);
    }
}
