//! The mark of a record whose value begins with a schema registry's prefix that MQTT readers must
//! not get.
//!
//! A value's bytes cannot tell whether it has a prefix, and a topic's schema can change. So the
//! record itself says so, in its last header. Only the broker writes that header: it escapes MQTT
//! user properties of that name, and removes the header from a producer's records.

use crate::records::{Headers, RecordView};

/// The length of a value's prefix, as the two decimal digits that the mark holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameMark([u8; 2]);

impl FrameMark {
    /// The name of the header.
    pub const NAME: &'static [u8; 11] = b"mqtt.framed";

    /// Returns the mark of a prefix, or `None` if the prefix has more than 99 bytes.
    #[must_use]
    pub fn new(prefix_bytes: usize) -> Option<Self> {
        let length = u8::try_from(prefix_bytes).ok()?;
        (length < 100).then(|| Self([b'0' + length / 10, b'0' + length % 10]))
    }

    /// Returns the name and the value of the header, which must be the record's last.
    #[must_use]
    pub fn header(&self) -> (&[u8], Option<&[u8]>) {
        (Self::NAME, Some(&self.0))
    }

    /// Whether `headers` may end with a mark. This comparison spares other records the parsing of
    /// their headers.
    #[inline]
    pub(crate) fn may_end(headers: &Headers<'_>) -> bool {
        matches!(headers.as_bytes(), [rest @ .., _, _, _] if rest.last_chunk() == Some(Self::NAME))
    }

    fn length_in(headers: &Headers<'_>) -> Option<usize> {
        let (name, value) = headers.iter().last()?;
        if name != Self::NAME {
            return None;
        }

        let &[tens @ b'0'..=b'9', ones @ b'0'..=b'9'] = value? else {
            return None;
        };
        Some(usize::from((tens - b'0') * 10 + (ones - b'0')))
    }
}

impl<'a> RecordView<'a> {
    /// Returns the length of the value's prefix, or 0 if the record has no [`FrameMark`].
    #[inline]
    #[must_use]
    pub fn prefix_len(&self) -> usize {
        if !FrameMark::may_end(&self.headers) {
            return 0;
        }
        FrameMark::length_in(&self.headers).unwrap_or(0)
    }

    /// Returns the payload that MQTT readers get: the value without a marked prefix.
    #[inline]
    #[must_use]
    pub fn bare_value(&self) -> &'a [u8] {
        let value = self.value.unwrap_or_default();
        value.get(self.prefix_len()..).unwrap_or(value)
    }
}
