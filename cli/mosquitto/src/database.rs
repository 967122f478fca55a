//! Parses `mosquitto.db`, in the versions 5 (Mosquitto 1.6) and 6 (2.0 and 2.1).
//!
//! ```text
//! file   15 bytes of magic, an unused u32, the version u32, chunks
//! chunk  kind u32, length u32, a C struct with its padding, its texts, perhaps MQTT 5 properties
//! ```
//!
//! Numbers are big-endian, except 64-bit numbers, which have the byte order of the writing machine
//! and are read as little-endian. The file has no checksum.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem_broker::{MessageProperties, QoS, SubscribeFilter};

const MAGIC: &[u8] = b"\0\xb5\0mosquitto db";
const VERSION_AT: usize = MAGIC.len() + 4;
const CHUNKS_AT: usize = VERSION_AT + 4;

/// The messages and sessions that Mosquitto has saved.
#[derive(Debug, Default)]
pub struct Database {
    /// Whether Mosquitto was still running when the file was saved.
    pub is_snapshot: bool,
    /// The messages by id. Ids increase with time. Every id in `retained` and `sessions` is
    /// present.
    pub messages: BTreeMap<u64, SavedMessage>,
    /// The ids of the retained messages.
    pub retained: Vec<u64>,
    /// The persistent sessions, by client id.
    pub sessions: BTreeMap<String, SavedSession>,
}

/// A message that is retained or queued.
#[derive(Debug)]
pub struct SavedMessage {
    /// The publisher's client id, or empty if the broker published the message.
    pub client_id: String,
    /// The publisher's user name, or empty if the publisher was anonymous.
    pub user: String,
    pub topic: String,
    pub payload: Bytes,
    /// The QoS of the original publish.
    pub qos: QoS,
    /// The RETAIN flag of the original publish.
    pub retain: bool,
    /// The expiry time in seconds since the Unix epoch, or 0 for none.
    pub expires_s: i64,
    /// The MQTT 5 properties, without the expiry.
    pub properties: MessageProperties,
}

/// A persistent session.
#[derive(Debug, Default)]
pub struct SavedSession {
    /// The user name. Empty for an anonymous session, and always in version 5.
    pub user: String,
    /// True if the file is ambiguous, so that the client may be anonymous or a user other than
    /// `user`.
    pub is_user_unsure: bool,
    /// The Session Expiry Interval, in seconds.
    pub expiry_s: u32,
    /// The expiry time in seconds since the Unix epoch, or 0 if the client was connected.
    pub expires_s: i64,
    /// The subscriptions, all set to request no retained messages.
    pub subscriptions: Vec<SubscribeFilter>,
    /// The messages that are in flight or queued, in order.
    pub exchanges: Vec<Exchange>,
}

/// A message that is queued or in flight, to or from a client.
#[derive(Debug, Clone, Copy)]
pub struct Exchange {
    /// The id of the message.
    pub message: u64,
    /// The packet id, or 0 for QoS 0.
    pub packet_id: u16,
    pub qos: QoS,
    /// The RETAIN flag to send.
    pub retain: bool,
    pub stage: Stage,
    /// The identifier of the subscription that matched.
    pub subscription_id: Option<u32>,
}

/// The direction and progress of an [`Exchange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// A QoS 2 message from the client, which Mosquitto forwards only after PUBREL.
    Inbound,
    /// A message to the client that is not acknowledged yet.
    Outbound,
    /// A message to the client, for which PUBREC has arrived.
    Released,
}

/// The error for a database that cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("offset {offset}: {text}")]
pub struct BadDatabase {
    /// The byte offset of the bad field or chunk.
    pub offset: usize,
    pub text: String,
}

struct ChunkReader<'a>(&'a [u8]);

/// The last user name that a session chunk contained.
///
/// Mosquitto 2.0.11 writes that name for each following anonymous session, and swaps the bytes of
/// the length each time. The first such session therefore gets the name, a NUL and whatever follows
/// in memory. The second gets only the name, exactly like a real session of that user.
#[derive(Default)]
struct LastUser {
    name: String,
    /// True if the length of the previous session's user name had its two bytes swapped.
    was_swapped: bool,
}

/// Parses a database. As in Mosquitto, an empty file is an empty database, and a chunk that refers
/// to a missing message or session is skipped.
///
/// # Errors
/// The file is corrupt, or has an unsupported version.
pub fn parse_database(file: &[u8]) -> Result<Database, BadDatabase> {
    let bad = |offset, text: &str| BadDatabase {
        offset,
        text: text.to_owned(),
    };
    let mut database = Database::default();
    if file.is_empty() {
        return Ok(database);
    }

    if !file.starts_with(MAGIC) || file.len() < CHUNKS_AT {
        return Err(bad(0, "this is not a Mosquitto database"));
    }
    let mut input = ChunkReader(&file[VERSION_AT..]);
    let version = input.u32().unwrap_or(0);
    if !matches!(version, 5 | 6) {
        let text = format!(
            "unknown database version {version}: expected 5 or 6, which Mosquitto 1.6 to 2.1 write"
        );
        return Err(bad(VERSION_AT, &text));
    }

    let mut last_user = LastUser::default();
    while !input.0.is_empty() {
        let offset = file.len() - input.0.len();
        let (kind, chunk) = input
            .chunk()
            .ok_or_else(|| bad(offset, "the file ends inside this chunk"))?;
        let (name, read) = match kind {
            1 => ("header", database.header(chunk)),
            2 => ("message", database.message(chunk)),
            3 => ("queue entry", database.exchange(chunk)),
            4 => ("retained message", database.retain(chunk)),
            5 => ("subscription", database.subscription(chunk)),
            6 => ("session", database.session(chunk, version, &mut last_user)),
            _ => return Err(bad(offset, &format!("unknown kind of chunk {kind}"))),
        };
        read.ok_or_else(|| bad(offset, &format!("this {name} is damaged")))?;
    }

    Ok(database)
}

// === impl Database ===

impl Database {
    fn header(&mut self, mut chunk: ChunkReader<'_>) -> Option<()> {
        let _last_id = chunk.id()?;
        let at_shutdown = chunk.u8()?;
        let id_bytes = chunk.u8()?;
        self.is_snapshot = at_shutdown == 0;
        (id_bytes == 8).then_some(())
    }

    fn message(&mut self, mut chunk: ChunkReader<'_>) -> Option<()> {
        let id = chunk.id()?;
        let expires_s = chunk.time()?;
        let payload_bytes = chunk.u32()?;
        let _packet_id = chunk.u16()?;
        let id_bytes = chunk.u16()?;
        let user_bytes = chunk.u16()?;
        let topic_bytes = chunk.u16()?;
        let _port = chunk.u16()?;
        let qos = chunk.qos()?;
        let retain = chunk.u8()? != 0;
        let message = SavedMessage {
            client_id: chunk.text(id_bytes)?,
            user: chunk.text(user_bytes)?,
            topic: chunk.text(topic_bytes)?,
            payload: Bytes::copy_from_slice(chunk.take(payload_bytes as usize)?),
            qos,
            retain,
            expires_s,
            properties: chunk.properties()?.0,
        };
        self.messages.insert(id, message).is_none().then_some(())
    }

    fn exchange(&mut self, mut chunk: ChunkReader<'_>) -> Option<()> {
        let message = chunk.id()?;
        let packet_id = chunk.u16()?;
        let id_bytes = chunk.u16()?;
        let qos = chunk.qos()?;
        let state = chunk.u8()?;
        let retain_and_dup = chunk.u8()?;
        let stage = match (chunk.u8()?, state) {
            (0, _) => Stage::Inbound,
            // In these states, Mosquitto must resend PUBREL or is waiting for PUBCOMP.
            (1, 6 | 9) => Stage::Released,
            (1, _) => Stage::Outbound,
            _ => return None,
        };
        let client_id = chunk.text(id_bytes)?;

        let exchange = Exchange {
            message,
            packet_id,
            qos,
            retain: retain_and_dup >> 4 != 0,
            stage,
            subscription_id: chunk.properties()?.1,
        };

        if let Some(session) = self.sessions.get_mut(&client_id)
            && self.messages.contains_key(&message)
        {
            session.exchanges.push(exchange);
        }
        Some(())
    }

    fn retain(&mut self, mut chunk: ChunkReader<'_>) -> Option<()> {
        let id = chunk.id()?;
        if self.messages.contains_key(&id) {
            self.retained.push(id);
        }
        chunk.0.is_empty().then_some(())
    }

    fn subscription(&mut self, mut chunk: ChunkReader<'_>) -> Option<()> {
        let identifier = chunk.u32()?;
        let id_bytes = chunk.u16()?;
        let filter_bytes = chunk.u16()?;
        let qos = chunk.qos()?;
        let options = chunk.u8()?;
        chunk.skip_padding(id_bytes, filter_bytes)?;
        let client_id = chunk.text(id_bytes)?;
        let filter = chunk.text(filter_bytes)?;
        if let Some(session) = self.sessions.get_mut(&client_id) {
            session.subscriptions.push(SubscribeFilter {
                filter,
                qos,
                no_local: options & 4 != 0,
                retain_as_published: options & 8 != 0,
                retain_handling: 2,
                subscription_id: (identifier != 0).then_some(identifier),
            });
        }
        Some(())
    }

    fn session(
        &mut self,
        mut chunk: ChunkReader<'_>,
        version: u32,
        last: &mut LastUser,
    ) -> Option<()> {
        let expires_s = chunk.time()?;
        let expiry_s = chunk.u32()?;
        let _last_packet_id = chunk.u16()?;
        let id_bytes = chunk.u16()?;
        let (_port, user_bytes) = match version {
            5 => (0, 0),
            _ => (chunk.u16()?, chunk.u16()?),
        };
        chunk.skip_padding(id_bytes, user_bytes)?;
        let client_id = chunk.text(id_bytes)?;
        let (user, is_unsure) = last.read(chunk, user_bytes)?;
        if !client_id.is_empty() {
            let session = self.sessions.entry(client_id).or_default();
            (session.user, session.expiry_s, session.expires_s) = (user, expiry_s, expires_s);
            session.is_user_unsure = is_unsure || version == 5;
        }
        Some(())
    }
}

// === impl LastUser ===

impl LastUser {
    /// Reads the user name at the end of a session chunk. The flag is true if the session may
    /// nevertheless be anonymous.
    fn read(&mut self, mut rest: ChunkReader<'_>, bytes: u16) -> Option<(String, bool)> {
        let in_memory = self.name.bytes().chain([0]);
        let is_swapped = usize::from(bytes.swap_bytes()) == self.name.len()
            && bytes != bytes.swap_bytes()
            && in_memory.zip(rest.0).all(|(old, new)| old == *new);
        let follows_swapped = std::mem::replace(&mut self.was_swapped, is_swapped);
        if is_swapped {
            return Some((String::new(), false));
        }
        let name = rest.text(bytes)?;
        let is_unsure = follows_swapped && name == self.name;
        self.name.clone_from(&name);
        Some((name, is_unsure))
    }
}

// === impl ChunkReader ===

impl<'a> ChunkReader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn id(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn time(&mut self) -> Option<i64> {
        self.array().map(i64::from_le_bytes)
    }

    fn qos(&mut self) -> Option<QoS> {
        QoS::from_bits(self.u8()?)
    }

    fn varint(&mut self) -> Option<u32> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.u8()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn text(&mut self, bytes: u16) -> Option<String> {
        let text = std::str::from_utf8(self.take(bytes.into())?).ok()?;
        (!text.contains('\0')).then(|| text.to_owned())
    }

    fn sized_text(&mut self) -> Option<String> {
        let bytes = self.u16()?;
        self.text(bytes)
    }

    /// Skips to the two strings that end a chunk. The size of the padding depends on the machine.
    fn skip_padding(&mut self, first: u16, second: u16) -> Option<()> {
        let texts = usize::from(first) + usize::from(second);
        let padding = self
            .0
            .len()
            .checked_sub(texts)
            .filter(|bytes| *bytes <= 4)?;
        self.take(padding).map(|_| ())
    }

    fn chunk(&mut self) -> Option<(u32, Self)> {
        let kind = self.u32()?;
        let bytes = self.u32()?;
        Some((kind, Self(self.take(bytes as usize)?)))
    }

    /// Parses the rest of the chunk into the properties of a PUBLISH and the subscription
    /// identifier.
    fn properties(&mut self) -> Option<(MessageProperties, Option<u32>)> {
        let mut found = MessageProperties::default();
        let mut subscription_id = None;
        if !self.0.is_empty() && self.varint()? as usize != self.0.len() {
            return None;
        }

        while let Some(property) = self.u8() {
            match property {
                0x01 => found.payload_format = Some(self.u8()?),
                0x03 => found.content_type = Some(self.sized_text()?),
                0x08 => found.response_topic = Some(self.sized_text()?),
                0x09 => {
                    let bytes = self.u16()?;
                    found.correlation_data = Some(Bytes::copy_from_slice(self.take(bytes.into())?));
                }
                0x0b => subscription_id = Some(self.varint()?),
                0x26 => found.user.push((self.sized_text()?, self.sized_text()?)),
                // The original expiry interval and the topic alias are skipped.
                0x02 => _ = self.u32()?,
                0x23 => _ = self.u16()?,
                _ => return None,
            }
        }

        Some((found, subscription_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saved by Mosquitto 2.0.11: a retained message, and a session with two queued messages.
    const SAVED: &[u8] = include_bytes!("../../../tests/fixtures/mosquitto-2.0.db");

    #[test]
    fn a_real_database_is_read() {
        let database = parse_database(SAVED).expect("a good file");
        let [retained] = database.retained[..] else {
            panic!("one retained message");
        };
        let retained = &database.messages[&retained];
        assert_eq!((&*retained.topic, &*retained.user), ("state", "ann"));
        assert_eq!(retained.properties.user, [("k".to_owned(), "v".to_owned())]);
        let session = &database.sessions["away"];
        assert_eq!((&*session.user, session.expiry_s), ("bob", 3600));
        assert_eq!(session.subscriptions[0].filter, "q/#");
        let queue = session.exchanges.iter();
        let queue = queue.map(|it| (&database.messages[&it.message].payload[..], it.qos as u8));
        assert_eq!(
            queue.collect::<Vec<_>>(),
            [(&b"one"[..], 1), (&b"two"[..], 2)]
        );
        assert_eq!(session.exchanges[0].subscription_id, Some(7));
    }

    #[test]
    fn a_session_of_version_5_has_no_user() {
        let chunk = b"\0\0\0\x06\0\0\0\x11\0\0\0\0\0\0\0\0\0\0\0\x09\0\0\0\x01c";
        let file = [MAGIC, b"\0\0\0\0\0\0\0\x05", chunk].concat();
        let database = parse_database(&file).expect("a good file");
        let session = &database.sessions["c"];
        assert_eq!((&*session.user, session.expiry_s), ("", 9));
    }

    #[test]
    fn a_user_that_is_left_over_from_the_previous_session_is_none() {
        let mut left_over = b"ann\0".to_vec();
        left_over.resize(0x300, 0xff);
        let read = |users: &[&[u8]]| {
            let mut file = [MAGIC, b"\0\0\0\0\0\0\0\x06"].concat();
            for (id, user) in (b'a'..=b'z').zip(users) {
                let bytes = u16::try_from(user.len()).expect("a short name");
                file.extend([0, 0, 0, 6, 0, 0]);
                file.extend((bytes + 25).to_be_bytes());
                file.extend([0; 14]);
                file.extend([0, 1, 0, 0]);
                file.extend(bytes.to_be_bytes());
                file.extend([0, 0, 0, 0, id]);
                file.extend_from_slice(user);
            }
            parse_database(&file)
        };
        let database =
            read(&[b"ann", &left_over, b"ann", &left_over, b"bob"]).expect("a good file");
        let users = database.sessions.values();
        let users: Vec<_> = users.map(|it| (&*it.user, it.is_user_unsure)).collect();
        let anonymous = ("", false);
        assert_eq!(
            users,
            [
                ("ann", false),
                anonymous,
                ("ann", true),
                anonymous,
                ("bob", false)
            ]
        );
        read(&[b"bob", &left_over]).expect_err("damage");
    }

    #[test]
    fn damage_and_an_unknown_version_are_named_with_their_offsets() {
        let offset = |file: &[u8]| parse_database(file).expect_err("a bad file").offset;
        assert_eq!(offset(&SAVED[..CHUNKS_AT + 9]), CHUNKS_AT);
        assert_eq!(offset(&SAVED[1..]), 0);
        assert_eq!(offset(&[MAGIC, b"\0\0\0\0\0\0\0\x07"].concat()), VERSION_AT);
    }
}
