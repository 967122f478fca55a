//! The topic aliases that a connection sets for its client (MQTT 5.0 section 3.3.2.3.4).
//!
//! The first topics get an alias and keep it, as in Mosquitto. Once a client has more topics than
//! aliases, replacing aliases would cost every message three bytes and its own encoding.
//!
//! An alias is set when its packet enters the output. So the client always learns an alias before
//! its use, and a message that is resent on a later connection carries its topic again.

use std::{collections::HashMap, num::NonZeroU16};

use bytes::BytesMut;

use crate::codec::{Peer, PublishOut};

/// The limit on the total length of the aliased topics of one connection. Further topics get no
/// alias.
const TOPIC_BYTES_MAX: usize = 1 << 20;

/// The aliases of one connection.
#[derive(Debug)]
pub(crate) struct Aliases {
    by_topic: HashMap<Box<str>, NonZeroU16>,
    max: u16,
    topic_bytes: usize,
}

// === impl Aliases ===

impl Aliases {
    /// Creates a table for up to `max` aliases, or returns `None` if `max` is 0.
    pub(crate) fn up_to(max: u16) -> Option<Box<Self>> {
        (max > 0).then(|| {
            Box::new(Self {
                by_topic: HashMap::new(),
                max,
                topic_bytes: 0,
            })
        })
    }

    /// Appends the head of `publish` with an alias. Appends nothing and returns `false` if no alias is
    /// left, or if the packet would exceed the client's Maximum Packet Size with it.
    pub(crate) fn encode_head(
        &mut self,
        publish: &PublishOut<'_>,
        peer: &Peer,
        out: &mut BytesMut,
    ) -> bool {
        let mut encode = |topic, alias| {
            let aliased = PublishOut {
                topic,
                topic_alias: Some(alias),
                ..*publish
            };
            aliased.encode_head(peer, out).is_ok()
        };
        let topic = publish.topic;
        if let Some(&alias) = self.by_topic.get(topic) {
            return encode("", alias);
        }
        let Some(alias) = self.next(topic).filter(|&alias| encode(topic, alias)) else {
            return false;
        };
        self.topic_bytes += topic.len();
        self.by_topic.insert(topic.into(), alias);
        true
    }

    fn next(&self, topic: &str) -> Option<NonZeroU16> {
        let alias = u16::try_from(self.by_topic.len() + 1).ok()?;
        if alias > self.max || self.topic_bytes + topic.len() > TOPIC_BYTES_MAX {
            return None;
        }

        NonZeroU16::new(alias)
    }
}
