//! The messages of a tunnel, as specified in `docs/internals/rpc.md`.

use std::{io::IoSlice, sync::Arc};

use bytes::{BufMut, Bytes};

use super::Origin;
use crate::{
    Caller, LoginRights, Principal, Protocol,
    codec::{self, Input, Output, Reader, Writer, layout},
};

const VERSION: u8 = 1;

const OPEN: u8 = 1;
const DATA: u8 = 2;
const CREDIT: u8 = 3;
const CLOSE: u8 = 4;

/// The size of a message's kind and channel id.
const HEADER_BYTES: usize = 9;

/// The first message of a stream, which the gateway sends.
pub(super) struct Hello {
    pub(super) has_security: bool,
}

/// One message about a channel.
pub(super) enum Message {
    Open(Caller, Option<Origin>),
    Data(Bytes),
    Credit(usize),
    Close,
}

layout! {
    struct Hello { has_security }
    struct Origin { gateway, listener, generation }
}

// === impl Hello ===

impl Hello {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(VERSION, bytes)
    }
}

fn header(kind: u8, channel: u64) -> Writer {
    let mut writer = Writer::new(kind);
    writer.u64(channel);
    writer
}

/// Encodes an OPEN message. The client id is omitted, because every request carries one.
pub(super) fn open(channel: u64, caller: &Caller, origin: Option<&Origin>) -> Bytes {
    let mut writer = header(OPEN, channel);
    let address = caller.address.to_string();
    writer.text(&caller.principal.0).text(&address);
    if let Some(origin) = origin {
        writer.put(origin).put(&caller.user_id);
        LoginRights::write_trailing(caller.login_rights.as_deref(), &mut writer);
    }
    writer.finish()
}

/// Encodes a DATA message with the first `bytes` bytes of `pieces`.
pub(super) fn data(channel: u64, pieces: &[IoSlice<'_>], bytes: usize) -> Bytes {
    let end = HEADER_BYTES + bytes;
    let mut out = Vec::with_capacity(end);
    out.put_u8(DATA);
    out.put_u64(channel);
    for piece in pieces {
        out.extend_from_slice(&piece[..piece.len().min(end - out.len())]);
    }
    out.into()
}

pub(super) fn credit(channel: u64, bytes: usize) -> Bytes {
    let mut writer = header(CREDIT, channel);
    writer.varint(bytes as u64);
    writer.finish()
}

pub(super) fn close(channel: u64) -> Bytes {
    header(CLOSE, channel).finish()
}

/// Decodes a message and the message's channel id. Returns `None` if the input is malformed.
pub(super) fn decode(bytes: &Bytes) -> Option<(u64, Message)> {
    let mut reader = Reader::new(bytes);
    let kind = reader.u8()?;
    let channel = reader.u64()?;

    let message = match kind {
        OPEN => {
            let mut caller = Caller {
                principal: Principal(Arc::from(reader.text()?)),
                protocol: Protocol::Kafka,
                address: reader.text()?.parse().ok()?,
                client_id: Arc::from(""),
                login_rights: None,
                user_id: None,
            };
            let mut origin = None;
            if !reader.rest().is_empty() {
                origin = Some(reader.get()?);
                caller.user_id = reader.get()?;
            }
            caller.login_rights = LoginRights::read_trailing(&mut reader)?;
            Message::Open(caller, origin)
        }
        DATA if !reader.rest().is_empty() => Message::Data(bytes.slice(HEADER_BYTES..)),
        CREDIT => Message::Credit(usize::try_from(reader.varint()?).ok()?),
        CLOSE => Message::Close,
        _ => return None,
    };

    Some((channel, message))
}
