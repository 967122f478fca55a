//! Frames: a big-endian 32-bit length and that many bytes.
//!
//! A length is only a claim. Memory is taken from the node's budget, and then from the allocator,
//! in steps as bytes arrive. So a claim of 100 MiB whose bytes never arrive costs one small step.

use std::{io, time::Duration};

use bytes::{BufMut, Bytes};
use mainstem_broker_kafka::charge_work;
use mainstem_env::{Env, MemoryKind, MemoryLease, Timer};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::{
    memory::{ConnectionMemory, MemoryPool, OWN_BYTES, RequestMemory},
    prompt_acks::AckWish,
};

/// Bytes of the length before each frame.
pub(crate) const LENGTH_BYTES: usize = 4;
/// The smallest frame: API key, version and correlation id.
const FRAME_BYTES_MIN: usize = 8;
/// The size of a read before the next frame's length is known. Smaller requests arrive together
/// with their length in one system call, often several at a time.
const AHEAD_BYTES: usize = 4096;
/// The first allocation for a frame, made before any of the frame's bytes is seen. A connection
/// has that much of its own, so a mere claim takes no shared memory.
const STEP_BYTES: usize = OWN_BYTES;
/// Each further allocation is at most this many times the bytes that have arrived.
const STEP_FACTOR: usize = 3;
/// The most bytes of the previous frame that count as having arrived. So a producer's requests of 1
/// MiB are read into one allocation, instead of being moved twice as they grow.
const EARNED_BYTES_MAX: usize = 384 << 10;
/// The earned bytes are also at most one part in this many of the pool, so that a few claims cannot
/// fill a small pool.
const EARNED_POOL_DIVISOR: usize = 64;
/// The largest frame whose first part is acknowledged at once. A larger one usually arrives in full
/// segments, which the sender does not hold back.
const PROMPT_BYTES_MAX: usize = 48 << 10;
/// The longest pause within a frame, whose memory is held meanwhile.
const STALL_MAX: Duration = Duration::from_secs(30);

/// One frame without its length.
pub(crate) struct Frame {
    /// Header and body of a request.
    pub(crate) bytes: Bytes,
    /// The frame's reservation in the memory budget.
    pub(crate) memory: RequestMemory,
}

/// The reason why there is no further frame.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    /// The client closed between frames.
    #[error("the client closed the connection")]
    Closed,
    /// The client closed within a frame.
    #[error("connection closed in the middle of a request")]
    Truncated,
    /// The length is out of range for a request.
    #[error("invalid request size: {0} bytes is too short or exceeds socket.request.max.bytes")]
    Length(i32),
    /// The length is out of range for a login frame.
    #[error("invalid request size before login: {0} bytes exceeds sasl.server.max.receive.size")]
    LoginLength(i32),
    /// No request arrived within the idle timeout.
    #[error("connection idle timeout")]
    Idle,
    /// The rest of a request did not arrive in time.
    #[error("timed out reading the rest of a request")]
    Stalled,
    /// The socket failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The limits on a connection's frames.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameLimits {
    /// `socket.request.max.bytes`.
    pub(crate) frame_bytes_max: usize,
    /// `connections.max.idle.ms`.
    pub(crate) idle: Duration,
}

/// Takes frames from a byte stream.
pub(crate) struct FrameReader<R> {
    env: Env,
    stream: R,
    timer: Timer,
    limits: FrameLimits,
    memory: ConnectionMemory,
    /// Bytes that were read and not yet taken.
    ahead: Box<[u8; AHEAD_BYTES]>,
    start: usize,
    end: usize,
    /// See [`EARNED_BYTES_MAX`]. The value is 0 until the first request after the login.
    earned: usize,
    earned_max: usize,
    /// The memory of the last frame of a first login, held until the next frame is asked for.
    login: MemoryLease,
    /// The same for a re-authentication.
    renewal: Option<RequestMemory>,
    ack_wish: AckWish,
}

// === impl FrameReader ===

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader that takes the memory of frames from `pool`.
    pub(crate) fn new(env: Env, stream: R, limits: FrameLimits, pool: &MemoryPool) -> Self {
        Self {
            login: env.memory().share(MemoryKind::Login).lease(),
            renewal: None,
            ack_wish: AckWish::default(),
            env,
            stream,
            timer: Timer::default(),
            limits,
            memory: pool.connection(),
            ahead: Box::new([0; AHEAD_BYTES]),
            start: 0,
            end: 0,
            earned: 0,
            earned_max: (pool.bytes_max() / EARNED_POOL_DIVISOR).clamp(1, EARNED_BYTES_MAX),
        }
    }

    /// Sets `ack_wish` while the rest of a short request is awaited.
    pub(crate) fn with_ack_wish(self, ack_wish: AckWish) -> Self {
        Self { ack_wish, ..self }
    }

    /// Returns an empty memory reservation.
    pub(crate) fn empty_memory(&self) -> RequestMemory {
        self.memory.request(0)
    }

    /// Reads the next frame. Not cancel-safe within a frame: after a cancelled call the connection
    /// must be closed.
    pub(crate) async fn next(&mut self) -> Result<Frame, FrameError> {
        self.release_login_frame();
        let claimed = self.length().await?;
        let length = usize::try_from(claimed)
            .ok()
            .filter(|length| (FRAME_BYTES_MIN..=self.limits.frame_bytes_max).contains(length))
            .ok_or(FrameError::Length(claimed))?;

        let mut memory = self.memory.request(length);
        self.ack_wish.set(length <= PROMPT_BYTES_MAX);
        let mut body: Vec<u8> = Vec::new();
        while body.len() < length {
            if body.len() == body.capacity() {
                let step = step_bytes(length - body.len(), body.len().max(self.earned));
                memory.grow(step).await;
                body.reserve_exact(step);
            }
            // The capacity may exceed the requested size, but the read must not go past the frame.
            let room = body.capacity().min(length) - body.len();
            self.fill(&mut body, room).await?;
        }

        self.ack_wish.set(false);
        self.earned = length.min(self.earned_max);
        Ok(Frame {
            bytes: Bytes::from(body),
            memory,
        })
    }

    /// Reads the next frame of a login: a request, or a raw SASL token, which may be empty. A first
    /// login takes no memory from the pool, so that unauthenticated clients cannot hold up
    /// authenticated ones.
    pub(crate) async fn next_of_login(&mut self, bytes_max: usize) -> Result<Bytes, FrameError> {
        self.release_login_frame();
        let claimed = self.length().await?;
        let length = usize::try_from(claimed)
            .ok()
            .filter(|length| *length <= bytes_max)
            .ok_or(FrameError::LoginLength(claimed))?;

        let mut body: Vec<u8> = Vec::new();
        while body.len() < length {
            if body.len() == body.capacity() {
                // The rest is asked for only when the first step has arrived.
                let capacity = if body.is_empty() {
                    length.min(STEP_BYTES)
                } else {
                    length
                };
                self.reserve_login_frame(capacity).await;
                body.reserve_exact(capacity - body.len());
            }
            let room = body.capacity().min(length) - body.len();
            self.fill(&mut body, room).await?;
        }

        Ok(Bytes::from(body))
    }

    /// Replaces the memory of the login's frame by `bytes`. The first step never waits.
    async fn reserve_login_frame(&mut self, bytes: usize) {
        self.release_login_frame();
        if self.earned > 0 {
            let memory = self.renewal.insert(self.memory.request(bytes));
            memory.grow(bytes).await;
        } else if bytes <= STEP_BYTES {
            self.login.set(bytes);
        } else {
            let granted = self.login.share().take(bytes);
            self.login = granted.await;
        }
    }

    fn release_login_frame(&mut self) {
        self.login.set(0);
        self.renewal = None;
    }

    /// Returns when the client has closed the connection with no further request. Cancel-safe.
    pub(crate) async fn closed(&mut self) {
        if self.continues().await {
            std::future::pending().await
        }
    }

    /// Returns true when a further request begins, or false when the client closes the connection.
    /// Cancel-safe.
    pub(crate) async fn continues(&mut self) -> bool {
        if self.start == self.end {
            match self.stream.read(&mut self.ahead[..]).await {
                Ok(0) | Err(_) => return false,
                Ok(read) => (self.start, self.end) = (0, read),
            }
        }
        true
    }

    async fn length(&mut self) -> Result<i32, FrameError> {
        while self.end - self.start < LENGTH_BYTES {
            self.ahead.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;

            let begun = self.end > 0;
            let (limit, late) = if begun {
                (self.stall(), FrameError::Stalled)
            } else {
                (self.limits.idle, FrameError::Idle)
            };
            let read = self.stream.read(&mut self.ahead[self.end..]);
            match self.timer.timeout(&self.env, limit, read).await {
                Err(_) => return Err(late),
                Ok(Ok(0)) if begun => return Err(FrameError::Truncated),
                Ok(Ok(0)) => return Err(FrameError::Closed),
                Ok(read) => self.end += read?,
            }
        }

        let mut bytes = [0; LENGTH_BYTES];
        bytes.copy_from_slice(&self.ahead[self.start..self.start + LENGTH_BYTES]);
        self.start += LENGTH_BYTES;
        Ok(i32::from_be_bytes(bytes))
    }

    /// Appends between 1 and `room` bytes to `body`.
    async fn fill(&mut self, body: &mut Vec<u8>, room: usize) -> Result<(), FrameError> {
        let ready = (self.end - self.start).min(room);
        if ready > 0 {
            body.extend_from_slice(&self.ahead[self.start..self.start + ready]);
            self.start += ready;
            return Ok(());
        }
        let limit = self.stall();
        let mut window = body.limit(room);
        let read = self.stream.read_buf(&mut window);
        match self.timer.timeout(&self.env, limit, read).await {
            Err(_) => Err(FrameError::Stalled),
            Ok(Ok(0)) => Err(FrameError::Truncated),
            Ok(Ok(count)) => {
                charge_work(count).await;
                Ok(())
            }
            Ok(Err(error)) => Err(error.into()),
        }
    }

    fn stall(&self) -> Duration {
        self.limits.idle.min(STALL_MAX)
    }
}

/// The size of the next allocation for a frame that has no room for its `missing` bytes.
fn step_bytes(missing: usize, arrived: usize) -> usize {
    arrived
        .saturating_mul(STEP_FACTOR)
        .max(STEP_BYTES)
        .min(missing)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mainstem_env::Memory;
    use tokio::io::AsyncWriteExt;

    use super::*;

    const LIMITS: FrameLimits = FrameLimits {
        frame_bytes_max: 100 << 20,
        idle: Duration::from_secs(600),
    };

    fn reader<R: AsyncRead + Unpin>(stream: R, bytes_max: usize) -> FrameReader<R> {
        FrameReader::new(
            Env::real(),
            stream,
            LIMITS,
            &MemoryPool::new(&Env::real(), bytes_max),
        )
    }

    fn framed(body: &[u8]) -> Vec<u8> {
        let mut bytes = (body.len() as i32).to_be_bytes().to_vec();
        bytes.extend_from_slice(body);
        bytes
    }

    #[tokio::test]
    async fn only_a_short_request_that_is_incomplete_asks_for_an_acknowledgement() {
        for (length, sent, is_wished) in [(100, 54, true), (100, 104, false), (1 << 20, 54, false)]
        {
            let (mut client, server) = tokio::io::duplex(4096);
            let bytes = framed(&vec![0; length]);
            client.write_all(&bytes[..sent]).await.expect("write");
            let wish = AckWish::default();
            let mut frames = reader(server, 4 << 20).with_ack_wish(wish.clone());
            let frame = futures_util::FutureExt::now_or_never(frames.next());
            assert_eq!(frame.is_some(), sent == bytes.len());
            assert_eq!(wish.take(), is_wished);
        }
    }

    #[tokio::test]
    async fn frames_of_all_sizes_come_back_whole_however_they_are_cut() {
        let sizes = [8, 9, 100, 4092, 4093, 65_536, 65_537, 300_000, 8];
        let bodies: Vec<Vec<u8>> = sizes
            .iter()
            .map(|size| (0..*size).map(|at| (at * 7 % 251) as u8).collect())
            .collect();
        for cut in [3, 4096, 1 << 20] {
            let (mut client, server) = tokio::io::duplex(1 << 20);
            let stream: Vec<u8> = bodies.iter().flat_map(|body| framed(body)).collect();
            let send = async {
                for piece in stream.chunks(cut) {
                    client.write_all(piece).await.expect("write");
                }
                drop(client);
            };
            let receive = async {
                let mut frames = reader(server, 1 << 20);
                for body in &bodies {
                    let frame = frames.next().await.expect("frame");
                    assert_eq!(frame.bytes, body[..]);
                }
                assert!(matches!(frames.next().await, Err(FrameError::Closed)));
            };
            tokio::join!(send, receive);
        }
    }

    #[tokio::test]
    async fn lengths_out_of_bounds_are_refused() {
        for length in [i32::MIN, -1, 0, 7, (100 << 20) + 1, i32::MAX] {
            let bytes = length.to_be_bytes();
            let error = reader(&bytes[..], 1 << 20).next().await.err();
            assert!(
                matches!(error, Some(FrameError::Length(found)) if found == length),
                "{length}"
            );
        }
    }

    #[tokio::test]
    async fn an_end_within_a_frame_is_told_apart_from_a_clean_one() {
        let bytes = framed(&[1; 20]);
        for end in 1..bytes.len() {
            let error = reader(&bytes[..end], 1 << 20).next().await.err();
            assert!(matches!(error, Some(FrameError::Truncated)), "{end}");
        }
    }

    #[tokio::test]
    async fn a_claimed_length_takes_no_more_than_a_step() {
        for (before, step) in [(8, STEP_BYTES), (900_000, STEP_FACTOR * EARNED_BYTES_MAX)] {
            let env = Env::real().with_memory(Memory::new(2 << 30));
            let pool = MemoryPool::new(&env, 256 << 20);
            let (mut client, server) = tokio::io::duplex(1 << 20);
            let mut frames = FrameReader::new(Env::real(), server, LIMITS, &pool);
            client
                .write_all(&framed(&vec![0; before]))
                .await
                .expect("write");
            frames.next().await.expect("frame");
            client
                .write_all(&(100i32 << 20).to_be_bytes())
                .await
                .expect("write");
            client.write_all(&[0; 10]).await.expect("write");
            // A new turn, so that the reader does not yield before it has taken its step.
            tokio::task::yield_now().await;
            let mut next = Box::pin(frames.next());
            tokio::select! {
                biased;
                _ = &mut next => panic!("the frame is not there"),
                () = tokio::task::yield_now() => {}
            }
            assert!((step..step + step / 8).contains(&env.memory().used()));
            drop(next);
            assert_eq!(env.memory().used(), 0);
        }
    }

    #[tokio::test]
    async fn frames_that_wait_for_each_other_still_come_through() {
        let pool = MemoryPool::new(&Env::real(), 300_000);
        let body = vec![7; 250_000];
        let bytes = framed(&body);
        // Each takes a part of the budget; together they need more than there is.
        let tasks = (0..4).map(|_| {
            let mut frames = FrameReader::new(Env::real(), &bytes[..], LIMITS, &pool);
            async move { frames.next().await.map(|frame| frame.bytes.len()) }
        });
        for task in tasks {
            assert_eq!(task.await.expect("frame"), body.len());
        }
        let mut held = Vec::new();
        for _ in 0..3 {
            let mut memory = pool.connection().request(90_000);
            memory.grow(90_000).await;
            held.push(memory);
        }
        let mut late = FrameReader::new(Env::real(), &bytes[..], LIMITS, &pool);
        let frame = late.next().await.expect("the overdraft carries one frame");
        assert_eq!(frame.bytes.len(), body.len());
    }

    #[tokio::test]
    async fn frames_of_a_login_are_bounded_and_need_no_memory_of_the_pool() {
        let env = Env::real().with_memory(Memory::new(1 << 20));
        let pool = MemoryPool::new(&env, 100);
        let mut overdraft = pool.connection().request(1 << 20);
        overdraft.grow(1 << 20).await;
        let logins = env.memory().share(MemoryKind::Login);
        let bodies = [vec![], vec![1], vec![7; 10_000], vec![7; 10_001]];
        let bytes: Vec<u8> = bodies.iter().flat_map(|body| framed(body)).collect();
        let mut frames = FrameReader::new(env, &bytes[..], LIMITS, &pool);
        for body in &bodies[..3] {
            assert_eq!(frames.next_of_login(10_000).await.expect("frame"), body[..]);
            assert_eq!(logins.used(), body.len());
        }
        let error = frames.next_of_login(10_000).await.err();
        assert!(matches!(error, Some(FrameError::LoginLength(10_001))));
    }

    /// A clock on which every wait is over at once.
    struct Impatient;

    impl mainstem_env::Clock for Impatient {
        fn now(&self) -> Duration {
            Duration::ZERO
        }

        fn wall_ms(&self) -> i64 {
            0
        }

        fn sleep(&self, _: Duration) -> mainstem_env::BoxFuture<'static, ()> {
            Box::pin(std::future::ready(()))
        }
    }

    #[tokio::test]
    async fn silence_between_frames_and_within_them_has_its_end() {
        let pool = MemoryPool::new(&Env::real(), 1 << 20);
        let bytes = framed(&[1; 20]);
        for sent in [0, 2, 4, 23, 24] {
            let (mut client, server) = tokio::io::duplex(1 << 10);
            let env = Env {
                clock: Arc::new(Impatient),
                ..Env::real()
            };
            let mut frames = FrameReader::new(env, server, LIMITS, &pool);
            client.write_all(&bytes[..sent]).await.expect("write");
            match (sent, frames.next().await) {
                (0, Err(FrameError::Idle)) => {}
                (2..=23, Err(FrameError::Stalled)) => {}
                (24, Ok(frame)) => assert_eq!(frame.bytes, [1; 20][..]),
                (sent, result) => panic!("{sent} bytes: {:?}", result.map(|frame| frame.bytes)),
            }
        }
    }

    #[test]
    fn steps_are_in_proportion_and_end_at_the_length() {
        for length in [8, 4096, 65_536, 1 << 20, 100 << 20] {
            let mut have = 0;
            while have < length {
                let step = step_bytes(length - have, have);
                assert!(step > 0 && step <= STEP_BYTES.max(STEP_FACTOR * have));
                have += step;
            }
            assert_eq!(have, length);
        }
    }
}
