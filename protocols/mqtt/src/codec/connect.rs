//! CONNECT (3.1): decoding.

use std::fmt;

use bytes::Bytes;
use mainstem_broker::has_control_character;

use super::{
    DecodeError, Limits, Peer, Properties, PropertyId, PropertyWriter, QoS, ReasonCode, TopicName,
    Utf8Str, Version,
    properties::{Allowed, Budget},
    read::Reader,
};

/// The top bit of the protocol level, by which Mosquitto and other brokers announce a bridge.
pub(super) const BRIDGE: u8 = 0x80;

const CLEAN_START: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_QOS_SHIFT: u8 = 3;
const WILL_RETAIN: u8 = 0x20;
const PASSWORD: u8 = 0x40;
const USER_NAME: u8 = 0x80;

/// A client's first packet.
#[derive(Clone, PartialEq, Eq)]
pub struct Connect {
    pub version: Version,
    /// Whether the client is another broker. Always false in version 5, where bridges use
    /// subscription options instead.
    pub is_bridge: bool,
    /// Clean Start, or Clean Session before version 5.
    pub clean_start: bool,
    /// The keep alive in seconds. 0 disables it.
    pub keep_alive_secs: u16,
    /// The client identifier. If it is empty, the server must assign one.
    pub client_id: Utf8Str,
    pub will: Option<Will>,
    /// The user name, which may be present and empty.
    pub username: Option<Utf8Str>,
    /// The binary password, which may be present and empty.
    pub password: Option<Bytes>,
    /// Empty before version 5.
    pub properties: Properties,
}

/// The message that the server publishes on behalf of a client whose connection has ended (3.1.3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Will {
    pub topic: TopicName,
    pub payload: Bytes,
    pub qos: QoS,
    pub retain: bool,
    /// The will properties, including the delay. Empty before version 5.
    pub properties: Properties,
}

impl Will {
    /// The delay in seconds between the loss of the connection and the publication of the will.
    pub fn delay_secs(&self) -> u32 {
        self.properties
            .u32(PropertyId::WillDelayInterval)
            .unwrap_or(0)
    }

    /// Message expiry interval in seconds, if any.
    pub fn expiry_secs(&self) -> Option<u32> {
        self.properties.u32(PropertyId::MessageExpiryInterval)
    }

    /// Whether the payload matches its Payload Format Indicator.
    pub fn is_payload_format_kept(&self) -> bool {
        super::publish::is_payload_format_kept(&self.properties, &self.payload)
    }
}

/// Omits the password.
impl fmt::Debug for Connect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connect")
            .field("version", &self.version)
            .field("is_bridge", &self.is_bridge)
            .field("clean_start", &self.clean_start)
            .field("keep_alive_secs", &self.keep_alive_secs)
            .field("client_id", &self.client_id)
            .field("will", &self.will.is_some())
            .field("username", &self.username)
            .field("password", &self.password.is_some())
            .finish_non_exhaustive()
    }
}

impl Connect {
    /// Decodes the body of a CONNECT.
    ///
    /// # Errors
    /// Unsupported protocol version (0x84), client identifier not valid (0x85), bad user name
    /// (0x86), malformed (0x81), protocol error (0x82), a limit of ours (0x90, 0x97).
    pub fn decode(body: Bytes, limits: &Limits) -> Result<Connect, DecodeError> {
        let mut reader = Reader::new(body);
        let name = reader.binary()?;
        let level = reader.u8()?;
        let version = version(&name, level).ok_or(DecodeError::new(
            ReasonCode::UNSUPPORTED_PROTOCOL_VERSION,
            "unsupported protocol name or level",
        ))?;

        let flags = reader.u8()?;
        let will_qos = check_flags(flags, version)?;
        let keep_alive_secs = reader.u16()?;

        let mut budget = Budget::new(limits);
        let properties = if version.is_v5() {
            Properties::decode(&mut reader, Allowed::CONNECT, &mut budget)?
        } else {
            Properties::EMPTY
        };
        if properties.has(PropertyId::AuthenticationData)
            && !properties.has(PropertyId::AuthenticationMethod)
        {
            return Err(DecodeError::protocol(
                "authentication data without an authentication method",
            ));
        }

        let client_id = reader.text()?;
        let clean_start = flags & CLEAN_START != 0;
        check_client_id(&client_id, clean_start, version)?;

        let will = if flags & WILL != 0 {
            let properties = if version.is_v5() {
                Properties::decode(&mut reader, Allowed::WILL, &mut budget)?
            } else {
                Properties::EMPTY
            };
            let topic = reader.text()?;
            if topic.is_empty() {
                return Err(DecodeError::protocol("the will topic is empty"));
            }
            let topic = limits.topic_name(topic)?;
            let payload = reader.binary()?;
            let retain = flags & WILL_RETAIN != 0;
            Some(Will {
                topic,
                payload,
                qos: will_qos,
                retain,
                properties,
            })
        } else {
            None
        };

        let username = if is_present(flags, USER_NAME, &reader, version) {
            Some(user_name(reader.text()?)?)
        } else {
            None
        };
        let password = if is_present(flags, PASSWORD, &reader, version) {
            Some(reader.binary()?)
        } else {
            None
        };
        reader.finish()?;

        Ok(Connect {
            version,
            is_bridge: level & BRIDGE != 0 && !version.is_v5(),
            clean_start,
            keep_alive_secs,
            client_id,
            will,
            username,
            password,
            properties,
        })
    }

    /// Splits the packet into its will and the settings that a session needs. The latter leave out
    /// the credentials and the user properties, and share no memory with the packet.
    pub(crate) fn after_login(self) -> (Connect, Option<Will>) {
        let unused = PropertyId::AuthenticationData.bit() | PropertyId::UserProperty.bit();
        let properties = PropertyWriter::after(&self.properties.without(unused)).finish();

        let settings = Connect {
            client_id: self.client_id.detached(),
            will: None,
            username: self.username.as_ref().map(Utf8Str::detached),
            password: None,
            properties,
            ..self
        };
        (settings, self.will)
    }

    /// The number of seconds that the session outlives the connection. `u32::MAX` means forever.
    /// Before version 5, Clean Session selects either 0 or forever.
    pub fn session_expiry_secs(&self) -> u32 {
        match self.version {
            Version::V5 => self
                .properties
                .u32(PropertyId::SessionExpiryInterval)
                .unwrap_or(0),
            Version::V31 | Version::V311 if self.clean_start => 0,
            Version::V31 | Version::V311 => u32::MAX,
        }
    }

    /// The number of unacknowledged QoS 1 and 2 messages that the client accepts, by default
    /// 65,535.
    pub fn receive_maximum(&self) -> u16 {
        self.properties
            .u16(PropertyId::ReceiveMaximum)
            .unwrap_or(u16::MAX)
    }

    /// The number of topic aliases that the client accepts, by default 0.
    pub fn topic_alias_maximum(&self) -> u16 {
        self.properties
            .u16(PropertyId::TopicAliasMaximum)
            .unwrap_or(0)
    }

    /// The method of enhanced authentication, if the client requests one.
    pub fn authentication_method(&self) -> Option<Utf8Str> {
        self.properties.text(PropertyId::AuthenticationMethod)
    }

    /// Returns the client's settings that affect encoding.
    pub fn peer(&self) -> Peer {
        Peer {
            version: self.version,
            packet_bytes_max: self
                .properties
                .u32(PropertyId::MaximumPacketSize)
                .unwrap_or(u32::MAX),
            problem_information: self.properties.byte(PropertyId::RequestProblemInformation)
                != Some(0),
        }
    }
}

/// Returns the version in which to answer a CONNECT that cannot be decoded, judging by the first
/// bytes.
///
/// `None` means that the protocol name is not MQTT's, and the connection is closed without an
/// answer. A level above 5 is answered as version 5, and any other unknown level as 3.1.1, whose
/// clients read return code 1.
pub fn answer_version(body: &Bytes) -> Option<Version> {
    let mut reader = Reader::new(body.clone());
    let name = reader.binary().ok()?;
    let level = reader.u8().ok()?;
    version(&name, level).or(match (&name[..], level) {
        (b"MQTT", 6..=0x7F) => Some(Version::V5),
        (b"MQTT" | b"MQIsdp", _) => Some(Version::V311),
        _ => None,
    })
}

/// Returns the unchecked client identifier of a CONNECT that cannot be decoded, for logging only.
pub fn claimed_client_id(body: &Bytes) -> Option<Bytes> {
    let mut reader = Reader::new(body.clone());
    let version = version(&reader.binary().ok()?, reader.u8().ok()?)?;
    // These bytes are the flags and the keep alive.
    reader.take(3).ok()?;
    if version.is_v5() {
        let properties = reader.varint().ok()?;
        reader.take(properties as usize).ok()?;
    }
    reader.binary().ok()
}

fn version(name: &[u8], level: u8) -> Option<Version> {
    match (name, level & !BRIDGE) {
        (b"MQIsdp", 3) => Some(Version::V31),
        (b"MQTT", 4) => Some(Version::V311),
        (b"MQTT", 5) => Some(Version::V5),
        _ => None,
    }
}

/// Checks the connect flags (3.1.2.3 to 3.1.2.9), and returns the QoS of the will.
fn check_flags(flags: u8, version: Version) -> Result<QoS, DecodeError> {
    // MQTT 3.1 calls bit 0 unused.
    if flags & 0x01 != 0 && version != Version::V31 {
        return Err(DecodeError::malformed("reserved connect flag is set"));
    }
    let will_qos = QoS::from_bits((flags >> WILL_QOS_SHIFT) & 0b11)
        .ok_or(DecodeError::malformed("invalid will QoS 3"))?;
    if flags & WILL == 0 && (will_qos != QoS::AtMostOnce || flags & WILL_RETAIN != 0) {
        return Err(DecodeError::malformed(
            "will QoS or will retain is set without the will flag",
        ));
    }
    if !version.is_v5() && flags & (USER_NAME | PASSWORD) == PASSWORD {
        return Err(DecodeError::malformed("password without user name"));
    }
    Ok(will_qos)
}

/// Checks the client identifier. MQTT 3.1.1 allows an empty identifier only with a clean session,
/// and 3.1 does not allow one. We apply the rule of 3.1.1 to both, because some 3.1 clients follow
/// it.
fn check_client_id(id: &Utf8Str, clean_start: bool, version: Version) -> Result<(), DecodeError> {
    if id.is_empty() && !version.is_v5() && !clean_start {
        return Err(DecodeError::new(
            ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
            "empty client identifier with a persistent session",
        ));
    }
    if has_control_character(id.as_bytes()) {
        return Err(DecodeError::new(
            ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
            "client identifier contains a control character",
        ));
    }
    Ok(())
}

fn user_name(name: Utf8Str) -> Result<Utf8Str, DecodeError> {
    if has_control_character(name.as_bytes()) {
        return Err(DecodeError::new(
            ReasonCode::BAD_USER_NAME_OR_PASSWORD,
            "user name contains a control character",
        ));
    }
    Ok(name)
}

/// Whether the user name or password is present. In MQTT 3.1 the remaining length overrides the
/// flags (3.1 specification, 3.1): a flag without its field means that the field is absent.
fn is_present(flags: u8, flag: u8, reader: &Reader, version: Version) -> bool {
    flags & flag != 0 && !(version == Version::V31 && reader.is_empty())
}
