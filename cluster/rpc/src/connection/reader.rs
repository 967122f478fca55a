//! Reads the frames of a connection and dispatches them to callers, streams and handlers.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use mainstem_env::Stream;
use tokio::io::{AsyncReadExt, ReadHalf};

use super::{Connection, Ended, Server, Side, progress::RECEIPT_INTERVAL};
use crate::{
    CallError, StreamEnd,
    frame::{Failure, HEADER_BYTES, Header, Kind, decode_credit, decode_rejection},
};

/// The least buffer space that is allocated for a read.
const READ_BYTES: usize = 64 << 10;
/// The most buffer space that is allocated on the word of a frame header: enough for 1 MiB of
/// batches and their framing. For a longer frame, the buffer grows only by as much as has already
/// arrived.
const ANNOUNCED_BYTES_MAX: usize = (1 << 20) + READ_BYTES;

/// The most used buffers that are kept for reuse, although their frames may still be in use. Fresh
/// memory causes page faults, which are more than half of the cost of reading. Buffers longer than
/// [`ANNOUNCED_BYTES_MAX`] are not kept.
const SPARES_MAX: usize = 8;

/// Splits the bytes of a connection into frames.
struct FrameReader<'a> {
    connection: &'a Connection,
    read: ReadHalf<Box<dyn Stream>>,
    buffer: BytesMut,
    /// True if the buffer grew for a long frame.
    is_long: bool,
    /// Earlier buffers for reuse, oldest first.
    spares: Vec<BytesMut>,
    /// The time of the next receipt. `None` while no frame is partly received.
    receipt_due: Option<Duration>,
}

/// Reads until the connection ends.
pub(super) async fn run(
    connection: &Arc<Connection>,
    read: ReadHalf<Box<dyn Stream>>,
    server: &Arc<Server>,
) -> Ended {
    let mut input = FrameReader {
        connection,
        read,
        buffer: BytesMut::new(),
        is_long: false,
        spares: Vec::new(),
        receipt_due: None,
    };
    loop {
        let (header, payload) = match input.next().await {
            Ok(frame) => frame,
            Err(ended) => return ended,
        };
        let result = match connection.side {
            Side::Dialled => connection.take_answer(&header, payload),
            Side::Accepted => connection.take_request(server, &header, payload).await,
        };
        if let Err(ended) = result {
            return ended;
        }
    }
}

// === impl FrameReader ===

impl FrameReader<'_> {
    async fn next(&mut self) -> Result<(Header, Bytes), Ended> {
        if self.buffer.is_empty() {
            self.receipt_due = None;
        }
        self.fill(HEADER_BYTES).await?;
        let bytes = self.buffer.split_to(HEADER_BYTES);
        let header = bytes
            .first_chunk()
            .expect("HEADER_BYTES bytes were split off");
        let header = Header::decode(header, self.connection.version)?;
        self.fill(header.payload_bytes).await?;
        let payload = self.buffer.split_to(header.payload_bytes).freeze();
        header.check(&payload)?;
        Ok((header, payload))
    }

    /// Reads until the buffer has `bytes`.
    async fn fill(&mut self, bytes: usize) -> Result<(), Ended> {
        while self.buffer.len() < bytes {
            // A frame that will not fit moves to a new buffer at once, because more bytes would
            // have to be copied later.
            let is_short = bytes <= ANNOUNCED_BYTES_MAX && self.buffer.capacity() < bytes;
            if is_short || self.buffer.capacity() == self.buffer.len() {
                self.make_room(bytes);
            }
            // The read stops close to the end of a long frame, because the next frame would have to
            // move if it did not fit.
            let wanted = READ_BYTES.max(bytes - self.buffer.len());
            let mut room = (&mut self.buffer).limit(wanted);
            let read = self.read.read_buf(&mut room).await;
            let count = read.map_err(read_failed)?;
            if count == 0 {
                return Err(Ended::Eof);
            }
            self.connection.metrics.received.inc_by(count as u64);
            self.connection
                .received
                .fetch_add(count as u64, Ordering::Relaxed);
            self.connection.heard();
            self.send_receipt_if_due();
        }
        Ok(())
    }

    fn send_receipt_if_due(&mut self) {
        let now = self.connection.heard_at();
        let due = self.receipt_due.get_or_insert(now + RECEIPT_INTERVAL);
        if now >= *due {
            *due = now + RECEIPT_INTERVAL;
            self.connection.send_receipt();
        }
    }

    /// Makes room after the buffered bytes, for a header or payload of `bytes` in all.
    fn make_room(&mut self, bytes: usize) {
        let held = self.buffer.len();
        let missing = bytes - held;
        if bytes > ANNOUNCED_BYTES_MAX {
            let room = missing.min(held.max(ANNOUNCED_BYTES_MAX));
            self.buffer.reserve(room.max(READ_BYTES));
            self.is_long = true;
            return;
        }

        let room = if missing > READ_BYTES {
            ANNOUNCED_BYTES_MAX
        } else {
            READ_BYTES
        };
        // The latest buffer is the most likely to be in the processor's cache.
        let free = self
            .spares
            .iter_mut()
            .rposition(|spare| spare.try_reclaim(bytes));
        let mut next = match free {
            Some(at) => self.spares.remove(at),
            None => BytesMut::with_capacity(held + room),
        };

        next.extend_from_slice(&self.buffer);
        let mut used = std::mem::replace(&mut self.buffer, next);
        used.clear();
        if !std::mem::take(&mut self.is_long) {
            self.spares.push(used);
        }
        if self.spares.len() > SPARES_MAX {
            self.spares.remove(0);
        }
    }
}

// === impl Connection ===

impl Connection {
    /// Handles a frame from the listener.
    fn take_answer(&self, header: &Header, payload: Bytes) -> Result<(), Ended> {
        let id = header.id;
        match header.kind {
            Kind::Answer | Kind::Opened => self.answer(id, Ok(payload)),
            Kind::Reject => {
                let rejection = decode_rejection(Kind::Reject, &payload)?;
                if let Some(stream) = self.stream(id) {
                    stream.finish(&StreamEnd::Rejected(rejection));
                    return Ok(());
                }
                let code = rejection.code;
                let text = rejection.text;
                self.answer(id, Err(CallError::Rejected { code, text }))
            }
            Kind::Fail => {
                let failure = Failure::decode(&payload)?;
                if let Some(stream) = self.stream(id) {
                    stream.never_opened();
                }
                self.answer(
                    id,
                    Err(match failure {
                        Failure::NoService => CallError::NoService,
                        Failure::Busy => CallError::Busy,
                    }),
                )
            }
            _ => self.take_common(header, payload),
        }
    }

    fn answer(&self, id: u64, answer: Result<Bytes, CallError>) -> Result<(), Ended> {
        let request = {
            let mut table = self.table.lock();
            if id >= table.next_id {
                return Err(violation("response to a request that was never sent"));
            }
            table.unanswered.remove(&id)
        };
        if let Some(request) = request {
            self.places.note_answer();
            // The caller may be gone.
            let _ = request.answer.send(answer);
        }
        Ok(())
    }

    /// Handles a frame from the dialler.
    async fn take_request(
        self: &Arc<Self>,
        server: &Arc<Server>,
        header: &Header,
        payload: Bytes,
    ) -> Result<(), Ended> {
        if !matches!(header.kind, Kind::Call | Kind::Open) {
            return self.take_common(header, payload);
        }

        {
            let mut table = self.table.lock();
            if header.id < table.next_id || header.id == u64::MAX {
                return Err(violation("request id is not increasing or is out of range"));
            }
            table.next_id = header.id + 1;
        }

        let failure = match header.kind {
            Kind::Call => self.serve_call(server, header, payload),
            _ => self.serve_stream(server, header, payload).await,
        };
        let Err(failure) = failure else { return Ok(()) };

        match failure {
            Failure::NoService => self.metrics.failed.inc(),
            Failure::Busy => self.metrics.busy.inc(),
        }
        let frame = self.outbox.frame(Kind::Fail, header.id, failure.encode());
        // Reading pauses here if the peer sends requests but does not read the answers.
        if let Some(room) = self.outbox.reserve_reply(HEADER_BYTES).await {
            self.outbox.push(frame, room);
        }
        Ok(())
    }

    /// Handles the frames that either side may send.
    fn take_common(&self, header: &Header, payload: Bytes) -> Result<(), Ended> {
        let id = header.id;
        match header.kind {
            Kind::Ping => {
                self.take_ping(id);
                return Ok(());
            }
            Kind::Pong => {
                self.take_pong(id);
                return Ok(());
            }
            Kind::Close => return Err(Ended::There(decode_rejection(Kind::Close, &payload)?)),
            Kind::Data | Kind::End | Kind::Stop | Kind::Credit => {}
            kind => {
                return Err(violation(&format!(
                    "unexpected {kind:?} frame from this side of the connection"
                )));
            }
        }

        let Some(stream) = self.stream(id) else {
            // The final control frames of the two sides may cross. Data never does, because data
            // ends before the stream is removed.
            let is_known = id < self.table.lock().next_id && header.kind != Kind::Data;
            return if is_known {
                Ok(())
            } else {
                Err(violation("frame for a stream that is not open"))
            };
        };

        let result = match header.kind {
            Kind::Data => stream.received(payload),
            Kind::Credit => stream.credited(decode_credit(&payload)?),
            Kind::Stop => {
                stream.stopped();
                Ok(())
            }
            _ => {
                stream.ended();
                Ok(())
            }
        };
        result.map_err(violation)
    }
}

fn read_failed(error: io::Error) -> Ended {
    match error.kind() {
        // TLS ended without close_notify. Frames have a length, so no truncation goes unnoticed.
        io::ErrorKind::UnexpectedEof => Ended::Eof,
        io::ErrorKind::InvalidData => Ended::Violation(format!("invalid TLS record: {error}")),
        _ => Ended::Io(error),
    }
}

fn violation(what: &str) -> Ended {
    Ended::Violation(what.to_owned())
}
