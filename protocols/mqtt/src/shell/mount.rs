//! Applies a connection's [`MountPoint`] to the packets. Topic aliases need nothing here: an
//! incoming alias is resolved before the prefix is added, and an outgoing one is set after the
//! prefix is stripped.

use mainstem_broker::{Caller, Message, MountError, MountPoint, Session};

use super::{Context, convert};
use crate::{
    codec::{
        DecodeError, Properties, PropertyId, PropertyWriter, ReasonCode, TopicFilter, TopicName,
        Utf8Str,
    },
    machine::InboundPublish,
};

/// The most bytes that the prefixes may add to the filters of one packet. A long client id would
/// otherwise turn a packet of short filters into hundreds of megabytes.
const ADDED_BYTES_MAX: usize = 4 << 20;

/// The end of a client whose packet fails [`has_too_many_filters`].
pub(super) const TOO_MANY_FILTERS: DecodeError = DecodeError::new(
    ReasonCode::QUOTA_EXCEEDED,
    "the mount point adds more than 4 MiB to the filters of one packet",
);

/// Whether the session's prefix is too long for a SUBSCRIBE or UNSUBSCRIBE with `count` filters.
pub(super) fn has_too_many_filters(session: &Session, count: usize) -> bool {
    let mount_point = session.mount_point();
    mount_point.is_some_and(|own| own.prefix().len().saturating_mul(count) > ADDED_BYTES_MAX)
}

/// Returns the mount point of a client that has logged in, or the error for its CONNACK.
pub(super) fn of_client(
    context: &Context,
    template: &str,
    caller: &Caller,
) -> Result<MountPoint, DecodeError> {
    MountPoint::new(template, caller, &context.config.mqtt).map_err(|error| match error {
        MountError::User => DecodeError::new(
            ReasonCode::NOT_AUTHORIZED,
            "the mount point needs a user whose name can be a topic level",
        ),
        MountError::ClientId => DecodeError::new(
            ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
            "the mount point needs a client id that can be a topic level",
        ),
    })
}

/// Returns a filter with the prefix, if the client has a mount point.
pub(super) fn full_filter(mount_point: Option<&MountPoint>, filter: &TopicFilter) -> String {
    match mount_point {
        Some(mount_point) => mount_point.filter(filter.as_str()),
        None => filter.as_str().to_owned(),
    }
}

/// Gives a publish its full topic and response topic. Returns `None`, and changes nothing, if either
/// is then too long.
pub(super) fn add_prefix(mount_point: &MountPoint, publish: &mut InboundPublish) -> Option<()> {
    let text = |full: String| Utf8Str::from_bytes(full.into()).ok();
    let topic = TopicName::parse(text(mount_point.topic(publish.topic.as_str()))?).ok()?;
    let id = PropertyId::ResponseTopic;
    if let Some(name) = publish.properties.text(id) {
        let full = text(mount_point.response_topic(name.as_str()))?;
        let mut block = PropertyWriter::after(&publish.properties.without(id.bit()));
        block.text(id, &full);
        publish.properties = block.finish();
    }
    publish.topic = topic;
    Some(())
}

/// Encodes the properties of a message for one mounted client, without a response topic that is
/// outside the mount point. Returns `None` if the properties that all receivers share will do.
pub(super) fn own_properties(mount_point: &MountPoint, message: &Message) -> Option<Properties> {
    let full = message.properties.response_topic.as_deref()?;
    let mut properties = message.properties.clone();
    properties.response_topic = mount_point.strip(full).map(str::to_owned);
    Some(convert::properties_down(&properties))
}
