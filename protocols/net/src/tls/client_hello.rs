//! Finds a client's request for small records: `max_fragment_length` (RFC 6066) or
//! `record_size_limit` (RFC 8449).
//!
//! rustls neither honours nor reports these extensions, and OpenSSL knows only the first. So the
//! node reads the `ClientHello` itself, and then passes the same bytes to the provider. A malformed
//! hello has no request, and the provider rejects it.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The number of bytes in which a `ClientHello` must end. That of a small device is far shorter.
const RECEIVED_BYTES_MAX: usize = 16 << 10;
const READ_BYTES: usize = 4 << 10;

/// The plain text of a full record, at which a request limits nothing.
const FULL_RECORD_BYTES: u16 = 16 << 10;
/// The smallest valid `record_size_limit`.
const RECORD_SIZE_LIMIT_MIN: u16 = 64;

/// The content type and the major version of a handshake record.
const HANDSHAKE_RECORD: [u8; 2] = [22, 3];
const CLIENT_HELLO: usize = 1;
const MAX_FRAGMENT_LENGTH: usize = 1;
const RECORD_SIZE_LIMIT: usize = 28;

/// The start of a connection.
#[derive(Default)]
pub(super) struct ClientHello {
    /// The bytes that were read from the socket, which the provider must get first.
    pub(super) received: Vec<u8>,
    /// The most plain text that the client wants in one record. `None` without a valid request.
    pub(super) record_bytes_max: Option<u16>,
}

/// Joins the leading handshake records, because a `ClientHello` may span several.
#[derive(Default)]
struct Joiner {
    messages: Vec<u8>,
    /// The size of the records whose contents are in `messages`.
    joined_bytes: usize,
}

/// The unread rest of a TLS structure. A read beyond its end returns `None`.
struct Fields<'a>(&'a [u8]);

// === impl ClientHello ===

impl ClientHello {
    /// Reads until the hello is complete, the stream ends, or the bytes cannot be a small hello.
    pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut received = Vec::new();
        let mut joiner = Joiner::default();
        while received.len() < RECEIVED_BYTES_MAX && joiner.needs_more(&received) {
            received.reserve(READ_BYTES);
            if stream.read_buf(&mut received).await? == 0 {
                break;
            }
        }

        Ok(Self {
            received,
            record_bytes_max: smallest_request(&joiner.messages),
        })
    }
}

// === impl Joiner ===

impl Joiner {
    /// Joins the new complete records of `received`, and returns whether more bytes may complete the
    /// hello.
    fn needs_more(&mut self, received: &[u8]) -> bool {
        while is_incomplete_hello(&self.messages) {
            let rest = received.get(self.joined_bytes..).unwrap_or_default();
            if rest.iter().zip(HANDSHAKE_RECORD).any(|(a, b)| *a != b) {
                return false;
            }

            let mut record = Fields(rest);
            let Some(length) = record.bytes(3).and_then(|_| record.number(2)) else {
                return true;
            };
            if length == 0 || length > RECEIVED_BYTES_MAX {
                return false;
            }
            let Some(fragment) = record.bytes(length) else {
                return true;
            };

            self.messages.extend_from_slice(fragment);
            self.joined_bytes = received.len() - record.0.len();
        }
        false
    }
}

fn is_incomplete_hello(messages: &[u8]) -> bool {
    let mut message = Fields(messages);
    if message.number(1).is_some_and(|kind| kind != CLIENT_HELLO) {
        return false;
    }

    message
        .number(3)
        .is_none_or(|length| length <= RECEIVED_BYTES_MAX && message.0.len() < length)
}

/// The node confirms neither extension with rustls, so a client that sends both may rely on either.
fn smallest_request(messages: &[u8]) -> Option<u16> {
    let mut extensions = hello_extensions(Fields(messages))?;

    std::iter::from_fn(|| Some((extensions.number(2)?, extensions.vector(2)?)))
        .filter_map(|(extension_type, Fields(data))| request(extension_type, data))
        .min()
}

fn request(extension_type: usize, data: &[u8]) -> Option<u16> {
    match (extension_type, data) {
        (MAX_FRAGMENT_LENGTH, &[code @ 1..=4]) => Some(256 << code),
        (RECORD_SIZE_LIMIT, &[high, low]) => {
            let limit = u16::from_be_bytes([high, low]);
            if !(RECORD_SIZE_LIMIT_MIN..=FULL_RECORD_BYTES).contains(&limit) {
                return None;
            }

            // In TLS 1.3, the limit includes the byte of the content type.
            Some(limit - 1)
        }
        _ => None,
    }
}

fn hello_extensions(mut messages: Fields<'_>) -> Option<Fields<'_>> {
    if messages.number(1)? != CLIENT_HELLO {
        return None;
    }

    let mut hello = messages.vector(3)?;
    let _version_and_random = hello.bytes(2 + 32)?;
    let _session_id = hello.vector(1)?;
    let _cipher_suites = hello.vector(2)?;
    let _compression_methods = hello.vector(1)?;
    hello.vector(2)
}

// === impl Fields ===

impl<'a> Fields<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(bytes)
    }

    /// Reads a big-endian number of `width` bytes.
    fn number(&mut self, width: usize) -> Option<usize> {
        let number = self
            .bytes(width)?
            .iter()
            .fold(0, |number, byte| (number << 8) | usize::from(*byte));
        Some(number)
    }

    /// Reads a length of `width` bytes, and then that many bytes.
    fn vector(&mut self, width: usize) -> Option<Self> {
        let length = self.number(width)?;
        self.bytes(length).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const PADDING: u8 = 21;

    fn vector(width: usize, bytes: &[u8]) -> Vec<u8> {
        let length = bytes.len().to_be_bytes();
        [&length[length.len() - width..], bytes].concat()
    }

    /// A `ClientHello` in records of `record_bytes`. Each extension is a type and its data.
    fn hello(extensions: &[(u8, &[u8])], record_bytes: usize) -> Vec<u8> {
        let extensions: Vec<u8> = extensions
            .iter()
            .flat_map(|(kind, data)| [vec![0, *kind], vector(2, data)].concat())
            .collect();
        let body = [
            vec![3; 2 + 32],
            vector(1, &[7; 32]),
            vector(2, &[0xc0, 0x2b]),
            vector(1, &[0]),
            vector(2, &extensions),
        ];

        [vec![1], vector(3, &body.concat())]
            .concat()
            .chunks(record_bytes)
            .flat_map(|fragment| [vec![22, 3, 1], vector(2, fragment)].concat())
            .collect()
    }

    /// Passes `sent` through a pipe that holds `read_bytes`, and leaves the pipe open if `stays`.
    fn read(sent: &[u8], read_bytes: usize, stays: bool) -> ClientHello {
        let (mut near, mut far) = tokio::io::duplex(read_bytes);
        let send = async {
            near.write_all(sent).await.expect("write");
            if !stays {
                near.shutdown().await.expect("shutdown");
            }
            std::future::pending().await
        };

        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let hello = runtime.expect("a runtime").block_on(async {
            tokio::select! {
                hello = ClientHello::read(&mut far) => hello.expect("read"),
                never = send => never,
            }
        });

        assert!(sent.starts_with(&hello.received));
        hello
    }

    fn requested(sent: &[u8], read_bytes: usize) -> Option<u16> {
        read(sent, read_bytes, false).record_bytes_max
    }

    #[test]
    fn a_record_size_limit_leaves_room_for_the_content_type() {
        for (limit, expected) in [
            (63_u16, None),
            (64, Some(63)),
            (1501, Some(1500)),
            (16_384, Some(16_383)),
            (16_385, None),
        ] {
            let hello = hello(&[(28, &limit.to_be_bytes())], 512);
            assert_eq!(requested(&hello, 512), expected);
        }

        let both = hello(&[(28, &[8, 1]), (1, &[2])], 512);
        assert_eq!(requested(&both, 512), Some(1024));
    }

    #[test]
    fn nothing_is_awaited_behind_a_hello_or_behind_other_bytes() {
        for sent in [
            &hello(&[], 7)[..],
            b"G",
            &[22, 9],
            &[22, 3, 1, 0, 0],
            &[22, 3, 1, 255, 255],
            &[22, 3, 1, 0, 1, 2],
            &[22, 3, 1, 0, 4, 1, 255, 255, 255],
        ] {
            assert_eq!(read(sent, 1, true).received, sent);
        }
    }

    #[test]
    fn only_the_four_defined_sizes_are_requests() {
        for (data, expected) in [
            (&[1][..], Some(512)),
            (&[2], Some(1024)),
            (&[3], Some(2048)),
            (&[4], Some(4096)),
            (&[0], None),
            (&[5], None),
            (&[255], None),
            (&[], None),
            (&[1, 1], None),
        ] {
            assert_eq!(requested(&hello(&[(1, data)], 512), 512), expected);
        }

        let lookalike = hello(&[(PADDING, &[0, 1, 0, 1, 1])], 512);
        assert_eq!(requested(&lookalike, 512), None);
    }

    #[test]
    fn a_truncated_or_oversized_hello_has_no_request() {
        let whole = hello(&[(1, &[1])], 50);
        for length in 0..whole.len() {
            assert_eq!(requested(&whole[..length], 512), None);
        }

        let oversized = hello(&[(PADDING, &vec![0; RECEIVED_BYTES_MAX]), (1, &[1])], 512);
        assert_eq!(requested(&oversized, 1000), None);
    }

    proptest! {
        #[test]
        fn a_request_is_found_across_records_and_reads(
            record_bytes in 1..700_usize,
            read_bytes in 1..700_usize,
            later in any::<Vec<u8>>(),
        ) {
            let hello = hello(&[(PADDING, &[0; 500]), (1, &[2])], record_bytes);
            prop_assert_eq!(requested(&[hello, later].concat(), read_bytes), Some(1024));
        }

        #[test]
        fn a_corrupt_hello_gives_a_valid_size_or_none(
            changes in any::<[(prop::sample::Index, u8); 3]>(),
        ) {
            let mut hello = hello(&[(PADDING, &[0; 4]), (1, &[1])], 50);
            for (index, byte) in changes {
                *index.get_mut(&mut hello) = byte;
            }

            let size = requested(&hello, 512);
            prop_assert!(size.is_none_or(|size| (63..FULL_RECORD_BYTES).contains(&size)));
        }
    }
}
