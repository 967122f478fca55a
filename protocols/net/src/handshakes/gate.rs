//! Makes a handshake of either TLS provider wait for its turns.
//!
//! A provider works only when it reads bytes. The gate lies between the socket and the provider,
//! and withholds the bytes that arrive until the handshake has a turn. Meanwhile it keeps reading,
//! so it notices a peer that leaves before the node has signed anything for it.

use std::{
    future::poll_fn,
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use mainstem_env::{AdmissionClass, Env, MemoryKind, MemoryLease};
use parking_lot::Mutex;
use tokio::io::ReadBuf;

use super::HandshakeQueue;

/// The maximum number of bytes that are withheld, and so the most that one step processes.
const STEP_BYTES_MAX: usize = 4 << 10;
/// The size of a TLS record's header, which ends with the length of the record's body.
const HEADER_BYTES: usize = 5;
/// The number of a handshake's steps that may overtake new handshakes. A peer that sends its bytes
/// one by one uses them up.
const BEGUN_STEPS_MAX: usize = 32;
/// The bytes that a peer may send in an unfinished handshake without drawing on the memory for
/// logins. The limit on pending logins bounds their sum.
const UNCHARGED_BYTES: usize = 8 << 10;

/// The gate of one handshake. The socket and the task that runs the handshake each have a clone.
#[derive(Clone, Default)]
pub(crate) struct HandshakeGate(Arc<Mutex<Withheld>>);

#[derive(Default)]
struct Withheld {
    /// The bytes that the provider has not read yet.
    bytes: Vec<u8>,
    /// The number of bytes that have arrived in all.
    received: usize,
    /// True if the provider may read `bytes`.
    is_released: bool,
    /// True if the provider has asked for `bytes`, and waits for a turn.
    wants_turn: bool,
    /// True once the node has answered the ClientHello.
    is_answered: bool,
    is_finished: bool,
}

/// Counts a handshake that has had a turn and ends unfinished as a failure of its address.
struct Progress<'a> {
    queue: &'a HandshakeQueue,
    env: &'a Env,
    address: IpAddr,
    steps: usize,
    is_complete: bool,
}

// === impl HandshakeGate ===

impl HandshakeGate {
    /// Runs `handshake`, which must read its socket through this gate.
    ///
    /// # Errors
    /// The handshake's error, or `OutOfMemory` if the handshake is large and the memory for logins
    /// is short.
    pub(crate) async fn run<T>(
        &self,
        queue: &HandshakeQueue,
        env: &Env,
        class: AdmissionClass,
        address: IpAddr,
        mut handshake: Pin<&mut impl Future<Output = io::Result<T>>>,
    ) -> io::Result<T> {
        let mut memory = env.memory().share(MemoryKind::Login).lease();
        let mut progress = Progress {
            queue,
            env,
            address,
            steps: 0,
            is_complete: false,
        };

        let result = loop {
            let is_begun = progress.steps < BEGUN_STEPS_MAX && self.0.lock().is_answered;
            let class = if is_begun {
                AdmissionClass::Begun
            } else {
                class
            };
            let turn = async {
                self.wants_turn().await;
                queue.turn(env, class, address).await
            };
            // The handshake is polled first, so that a closed peer or a timeout wins over a turn.
            let turn = tokio::select! {
                biased;
                result = handshake.as_mut() => break result,
                turn = turn => turn,
            };

            progress.steps += 1;
            let received = self.release();
            let step = poll_fn(|task| Poll::Ready(handshake.as_mut().poll(task)));
            if let Poll::Ready(result) = turn.run(step).await {
                break result;
            }

            charge(&mut memory, received.saturating_sub(UNCHARGED_BYTES))?;
        };

        self.0.lock().is_finished = true;
        progress.is_complete = result.is_ok();
        result
    }

    /// Completes once bytes wait for a turn. No waker is needed, because only a poll of the
    /// handshake withholds bytes, and the same task polls this future next.
    async fn wants_turn(&self) {
        let poll = |_: &mut Context<'_>| {
            if self.0.lock().wants_turn {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        };
        poll_fn(poll).await;
    }

    /// Lets the provider read the withheld bytes. Returns the number of bytes that have arrived.
    fn release(&self) -> usize {
        let mut withheld = self.0.lock();
        withheld.is_released = true;
        withheld.wants_turn = false;
        withheld.received
    }

    /// Records that the node has sent bytes to the peer.
    pub(crate) fn note_sent(&self) {
        self.0.lock().is_answered = true;
    }

    /// Whether the handshake has finished, and the gate holds no more bytes.
    pub(crate) fn is_spent(&self) -> bool {
        let withheld = self.0.lock();
        withheld.is_finished && withheld.bytes.is_empty()
    }

    /// Reads from `socket` on behalf of the provider.
    pub(crate) fn poll_read(
        &self,
        mut socket: impl FnMut(&mut ReadBuf<'_>) -> Poll<io::Result<()>>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut withheld = self.0.lock();
        if withheld.is_released || withheld.is_finished {
            let count = withheld.bytes.len().min(output.remaining());
            output.put_slice(withheld.bytes.drain(..count).as_slice());
            withheld.is_released = !withheld.bytes.is_empty();
            return Poll::Ready(Ok(()));
        }
        // After the node's answer, the peer may finish the handshake, publish and close. So only a
        // peer that closes before that answer has left for certain.
        while withheld.bytes.is_empty()
            || (!withheld.is_answered && withheld.bytes.len() < STEP_BYTES_MAX)
        {
            let mut scratch = [std::mem::MaybeUninit::uninit(); STEP_BYTES_MAX];
            let mut read = ReadBuf::uninit(&mut scratch[..withheld.read_size()]);
            ready!(socket(&mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            withheld.bytes.extend_from_slice(read.filled());
            withheld.received += read.filled().len();
            withheld.wants_turn = true;
        }
        Poll::Pending
    }
}

/// Makes `lease` hold `bytes`. Handshakes leave half of the share free, so that peers which fall
/// silent in a large handshake cannot keep others from logging in.
fn charge(lease: &mut MemoryLease, bytes: usize) -> io::Result<()> {
    let more = bytes.saturating_sub(lease.bytes());
    let share = lease.share();
    if more > 0 && share.free() < share.bytes_max() / 2 + more {
        return Err(io::ErrorKind::OutOfMemory.into());
    }
    lease.set(bytes);
    Ok(())
}

// === impl Withheld ===

impl Withheld {
    /// Returns the size of the next read. The first record is read in its exact parts, because after
    /// a short read the runtime hides the end of a new socket until its next poll for events.
    fn read_size(&self) -> usize {
        let held = self.bytes.len();
        let part_end = match self.bytes[..] {
            [_, _, _, high, low, ..] => HEADER_BYTES + usize::from(u16::from_be_bytes([high, low])),
            _ => HEADER_BYTES,
        };
        if self.received == held && held < part_end {
            part_end.min(STEP_BYTES_MAX) - held
        } else {
            STEP_BYTES_MAX - held
        }
    }
}

// === impl Progress ===

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        if self.steps > 0 && !self.is_complete {
            self.queue.note_failure(self.address, self.env.now());
        }
    }
}
