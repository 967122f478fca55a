//! Conversions between the codec's types and the broker's types.

use std::str;

use bytes::Bytes;
use mainstem_broker as broker;

use crate::codec::{
    self, Properties, PropertyId, PropertyWriter, SubscribeOptions, properties::Value,
};

/// Converts a packet's QoS to the broker's type.
pub fn qos_up(qos: codec::QoS) -> broker::QoS {
    match qos {
        codec::QoS::AtMostOnce => broker::QoS::AtMostOnce,
        codec::QoS::AtLeastOnce => broker::QoS::AtLeastOnce,
        codec::QoS::ExactlyOnce => broker::QoS::ExactlyOnce,
    }
}

pub(crate) fn qos_down(qos: broker::QoS) -> codec::QoS {
    match qos {
        broker::QoS::AtMostOnce => codec::QoS::AtMostOnce,
        broker::QoS::AtLeastOnce => codec::QoS::AtLeastOnce,
        broker::QoS::ExactlyOnce => codec::QoS::ExactlyOnce,
    }
}

/// Extracts the properties that are forwarded with a message. Correlation data remains a slice of
/// the frame.
pub fn properties_up(properties: &Properties) -> broker::MessageProperties {
    let mut up = broker::MessageProperties::default();
    for property in properties.iter() {
        match (property.id, property.value) {
            (PropertyId::PayloadFormatIndicator, Value::Byte(value)) => {
                up.payload_format = Some(value);
            }
            (PropertyId::MessageExpiryInterval, Value::U32(value)) => up.expiry_s = Some(value),
            (PropertyId::ContentType, Value::Text(value)) => up.content_type = Some(text(value)),
            (PropertyId::ResponseTopic, Value::Text(value)) => {
                up.response_topic = Some(text(value));
            }
            (PropertyId::CorrelationData, Value::Binary(_)) => {
                up.correlation_data = properties.binary(PropertyId::CorrelationData);
            }
            (PropertyId::UserProperty, Value::Pair(name, value)) => {
                up.user.push((text(name), text(value)));
            }
            _ => {}
        }
    }
    up
}

/// Copies a string that the codec has already validated as UTF-8.
fn text(bytes: &[u8]) -> String {
    str::from_utf8(bytes).unwrap_or_default().to_owned()
}

/// Encodes the PUBLISH properties that are the same for all receivers.
///
/// Invalid values and values with a control character are omitted, because retained messages bypass
/// the checks that records from the log get.
pub fn properties_down(message: &broker::MessageProperties) -> Properties {
    let mut block = PropertyWriter::new();
    if let Some(format) = message.payload_format {
        block.byte(PropertyId::PayloadFormatIndicator, format);
    }
    let is_safe = |text: &&String| !broker::has_control_character(text.as_bytes());
    if let Some(kind) = message.content_type.as_ref().filter(is_safe) {
        // A failed call writes nothing, so the property is just omitted.
        let _ = block.text_bytes(PropertyId::ContentType, kind.as_bytes());
    }
    if let Some(topic) = message.response_topic.as_ref().filter(is_safe) {
        let _ = block.text_bytes(PropertyId::ResponseTopic, topic.as_bytes());
    }
    if let Some(data) = &message.correlation_data {
        let _ = block.binary(PropertyId::CorrelationData, data);
    }
    for (name, value) in &message.user {
        if is_safe(&name) && is_safe(&value) {
            let _ = block.user(name.as_bytes(), value.as_bytes());
        }
    }
    block.finish()
}

/// Converts a subscription. A bridge gets none of its own messages back, and sees retain flags as
/// published. Both are set as subscription options, so a persistent session keeps them.
pub(crate) fn filter_up(
    subscription: &codec::Subscription,
    subscription_id: Option<u32>,
    is_bridge: bool,
) -> broker::SubscribeFilter {
    let SubscribeOptions {
        qos,
        no_local,
        retain_as_published,
        retain_handling,
    } = subscription.options;
    broker::SubscribeFilter {
        filter: subscription.filter.as_str().to_owned(),
        qos: qos_up(qos),
        no_local: no_local || (is_bridge && !subscription.filter.is_shared()),
        retain_as_published: retain_as_published || is_bridge,
        retain_handling: match retain_handling {
            codec::RetainHandling::Send => 0,
            codec::RetainHandling::SendIfNew => 1,
            codec::RetainHandling::DoNotSend => 2,
        },
        subscription_id,
    }
}

/// Converts a will. The bytes are copied, because the will lasts as long as the connection and must
/// not keep the CONNECT in memory.
pub(crate) fn will_up(will: &codec::Will) -> broker::Will {
    let mut properties = properties_up(&will.properties);
    properties.correlation_data = properties
        .correlation_data
        .map(|data| Bytes::copy_from_slice(&data));
    broker::Will {
        topic: will.topic.as_str().to_owned(),
        payload: Bytes::copy_from_slice(&will.payload),
        qos: qos_up(will.qos),
        retain: will.retain,
        delay_s: will.delay_secs(),
        properties,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_come_back_as_they_were() {
        let message = broker::MessageProperties {
            payload_format: Some(1),
            expiry_s: None,
            content_type: Some("text/plain".to_owned()),
            response_topic: Some("answers/1".to_owned()),
            correlation_data: Some(Bytes::from_static(&[0, 1, 255])),
            user: vec![
                ("a".to_owned(), "1".to_owned()),
                ("a".to_owned(), String::new()),
            ],
            ..broker::MessageProperties::default()
        };
        assert_eq!(properties_up(&properties_down(&message)), message);
        assert_eq!(
            properties_up(&Properties::EMPTY),
            broker::MessageProperties::default()
        );
    }

    #[test]
    fn illegal_text_is_left_out_and_the_rest_kept() {
        let message = broker::MessageProperties {
            content_type: Some("nul\0".to_owned()),
            user: vec![
                ("nul\0".to_owned(), "1".to_owned()),
                ("line\nfeed".to_owned(), "1".to_owned()),
                ("value".to_owned(), "\u{85}".to_owned()),
                ("kept".to_owned(), "2".to_owned()),
            ],
            response_topic: Some("a\tb".to_owned()),
            ..broker::MessageProperties::default()
        };
        let up = properties_up(&properties_down(&message));
        assert_eq!((up.content_type, up.response_topic), (None, None));
        assert_eq!(up.user, [("kept".to_owned(), "2".to_owned())]);
    }
}
