//! The client requests and errors that all parts of the engine handle.

use bytes::Bytes;
use mainstem_broker_mapping::{MessageProperties, QoS};
use mainstem_log::AppendError;

/// One PUBLISH of a client.
#[derive(Debug, Clone)]
pub struct Publish {
    /// The topic name, aliases resolved.
    pub topic: String,
    pub payload: Bytes,
    pub qos: QoS,
    /// The RETAIN flag.
    pub retain: bool,
    /// The packet id; 0 for QoS 0.
    pub packet_id: u16,
    pub properties: MessageProperties,
}

/// A permanent rejection of a publish. The client gets the reason code and need not send again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[repr(u8)]
pub enum Rejection {
    /// A user property, the content type or the response topic has a control character, so
    /// subscribers would not get that property.
    #[error("a property has a control character")]
    Property = 0x83,
    /// The client may not publish to this topic.
    #[error("not authorized")]
    NotAuthorized = 0x87,
    /// The topic name is legal but not accepted.
    #[error("topic name invalid")]
    TopicNameInvalid = 0x90,
    /// The message exceeds the size limit of the topic.
    #[error("message too large")]
    TooLarge = 0x95,
    /// A quota is exceeded.
    #[error("quota exceeded")]
    Quota = 0x97,
    /// The payload format indicator says UTF-8, but the payload is not valid UTF-8.
    #[error("payload format invalid")]
    PayloadFormat = 0x99,
}

/// The error of a publish or another call on a session.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The failure is permanent, so a negative acknowledgement may be sent.
    #[error("publish rejected: {0}")]
    Rejected(#[from] Rejection),
    /// The failure may be temporary. The caller withholds the acknowledgement and then closes the
    /// connection, but never sends a negative acknowledgement.
    #[error("temporarily unavailable: {0}")]
    Transient(String),
    /// A newer connection owns the session.
    #[error("session taken over by another connection")]
    Fenced,
}

/// One filter of a SUBSCRIBE. The codec has checked everything but the quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscribeFilter {
    /// The filter, `$share/{group}/` included.
    pub filter: String,
    /// The maximum QoS that the client requests.
    pub qos: QoS,
    /// True if the client must not receive its own publishes.
    pub no_local: bool,
    /// True if deliveries keep the RETAIN flag as published.
    pub retain_as_published: bool,
    /// The Retain Handling option: 0 sends retained messages, 1 sends them only for a new
    /// subscription, and 2 sends none.
    pub retain_handling: u8,
    /// The identifier that is sent with each message that this subscription matches.
    pub subscription_id: Option<u32>,
}

/// Converts the error of an append into the error that the publisher gets.
pub fn append_error(error: &AppendError) -> PublishError {
    match error {
        AppendError::BatchTooLarge | AppendError::InvalidBatch => Rejection::TooLarge.into(),
        AppendError::InvalidProducerEpoch => PublishError::Fenced,
        _ => PublishError::Transient(error.to_string()),
    }
}

// === impl PublishError ===

impl PublishError {
    /// Whether the append has failed because the disk is full, or nearly full and the topic held.
    pub fn is_no_space(&self) -> bool {
        *self == append_error(&AppendError::NoSpace)
    }
}

// === impl Rejection ===

impl Rejection {
    /// All rejections, so that their counters can be registered at the start.
    pub const ALL: [Self; 6] = [
        Self::Property,
        Self::NotAuthorized,
        Self::TopicNameInvalid,
        Self::TooLarge,
        Self::Quota,
        Self::PayloadFormat,
    ];

    /// The reason in metrics and in the log.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Property => "property",
            Self::NotAuthorized => "not_authorized",
            Self::TopicNameInvalid => "topic",
            Self::TooLarge => "too_large",
            Self::Quota => "quota",
            Self::PayloadFormat => "payload_format",
        }
    }
}
