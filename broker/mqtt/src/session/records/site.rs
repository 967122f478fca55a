//! The stored form of a site's report.
//!
//! ```text
//! format | time of arrival (i64) | condition (u8) | the report's JSON, as the link has sent it (bytes)
//! ```

use bytes::Bytes;
use mainstem_admin_types::mqtt::SiteCondition;
use mainstem_broker_core::codec::Writer;

use super::{FORMAT, open};

pub(crate) struct SiteRecord<'a> {
    pub(crate) received_ms: i64,
    pub(crate) condition: SiteCondition,
    pub(crate) json: &'a [u8],
}

impl<'a> SiteRecord<'a> {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer
            .i64(self.received_ms)
            .u8(self.condition as u8)
            .bytes(self.json);
        writer.finish()
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = open(bytes)?;
        Some(Self {
            received_ms: reader.i64()?,
            condition: SiteCondition::from_code(reader.u8()?)?,
            json: reader.bytes()?,
        })
    }
}
