use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
};

use mainstem_env::{BoxFuture, Memory, MemoryKind};
use tokio::io::{AsyncRead, AsyncWriteExt, DuplexStream, ReadBuf};

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// A handshake that ends once its provider has read a number of bytes, and its peer.
struct Handshake {
    peer: DuplexStream,
    gate: HandshakeGate,
    read: Arc<Mutex<Vec<u8>>>,
    running: BoxFuture<'static, io::Result<()>>,
}

impl Handshake {
    async fn start(queue: &HandshakeQueue, env: &Env, wanted: usize, sent: &[u8]) -> Self {
        let (mut peer, mut socket) = tokio::io::duplex(1 << 20);
        peer.write_all(sent).await.expect("write");
        let gate = HandshakeGate::default();
        let read = Arc::<Mutex<Vec<u8>>>::default();
        let (own_gate, own_read) = (gate.clone(), read.clone());
        let provider = poll_fn(move |task| {
            while own_read.lock().len() < wanted {
                let mut bytes = [0; 1024];
                let mut buffer = ReadBuf::new(&mut bytes);
                let from_socket =
                    |into: &mut ReadBuf<'_>| Pin::new(&mut socket).poll_read(task, into);
                std::task::ready!(own_gate.poll_read(from_socket, &mut buffer))?;
                if buffer.filled().is_empty() {
                    return Poll::Ready(Err(io::Error::from(io::ErrorKind::UnexpectedEof)));
                }
                own_read.lock().extend_from_slice(buffer.filled());
            }
            Poll::Ready(Ok(()))
        });
        let (own_gate, queue, env) = (gate.clone(), queue.clone(), env.clone());
        let running = Box::pin(async move {
            let class = AdmissionClass::Client;
            let provider = pin!(provider);
            own_gate.run(&queue, &env, class, ADDRESS, provider).await
        });
        Self {
            peer,
            gate,
            read,
            running,
        }
    }

    /// Runs the handshake as far as it gets.
    fn advance(&mut self) -> Poll<Result<(), io::ErrorKind>> {
        let mut task = Context::from_waker(Waker::noop());
        let mut polls = (0..20).map(|_| self.running.as_mut().poll(&mut task));
        let result = polls.find(Poll::is_ready).unwrap_or(Poll::Pending);
        result.map_err(|error| error.kind())
    }
}

/// Takes the only turn of a new queue with one worker.
async fn occupy<'a>(queue: &'a HandshakeQueue, env: &'a Env) -> Turn<'a> {
    queue.turn(env, AdmissionClass::Client, ADDRESS).await
}

fn given_and_waiting(queue: &HandshakeQueue) -> (usize, i64) {
    let turns = queue.0.lock();
    (turns.given, turns.length.get())
}

fn has_failed(queue: &HandshakeQueue, env: &Env) -> bool {
    queue.0.lock().waiting.load.has_failed(ADDRESS, env.now())
}

#[tokio::test]
async fn a_peer_that_closes_while_it_waits_gets_no_work_and_is_no_failure() {
    let (queue, env) = (HandshakeQueue::new(1), Env::real());
    let turn = occupy(&queue, &env).await;
    let mut handshake = Handshake::start(&queue, &env, 5, b"hello").await;
    assert!(handshake.advance().is_pending());
    assert_eq!(given_and_waiting(&queue), (1, 1));
    handshake.peer.shutdown().await.expect("closed");
    drop(turn);
    let closed = Poll::Ready(Err(io::ErrorKind::UnexpectedEof));
    assert_eq!(handshake.advance(), closed);
    assert!(handshake.read.lock().is_empty());
    assert_eq!(given_and_waiting(&queue), (0, 0));
    assert!(!has_failed(&queue, &env));
}

#[tokio::test]
async fn an_answered_peer_comes_first_and_is_served_after_it_has_closed() {
    let (queue, env) = (HandshakeQueue::new(1), Env::real());
    let turn = occupy(&queue, &env).await;
    let mut new = Handshake::start(&queue, &env, 5, b"hello").await;
    let mut begun = Handshake::start(&queue, &env, 4, b"done").await;
    begun.gate.note_sent();
    begun.peer.shutdown().await.expect("closed");
    assert!(new.advance().is_pending() && begun.advance().is_pending());
    drop(turn);
    assert!(new.advance().is_pending());
    assert_eq!(begun.advance(), Poll::Ready(Ok(())));
    assert_eq!(new.advance(), Poll::Ready(Ok(())));
    assert!(!has_failed(&queue, &env));
}

#[tokio::test]
async fn a_silent_peer_holds_no_place_and_fails_if_it_has_had_a_turn() {
    let (queue, env) = (HandshakeQueue::new(1), Env::real());
    for (sent, is_failure) in [(&b""[..], false), (b"hello", true)] {
        let mut handshake = Handshake::start(&queue, &env, 100, sent).await;
        assert!(handshake.advance().is_pending());
        assert_eq!(*handshake.read.lock(), sent);
        assert_eq!(given_and_waiting(&queue), (0, 0));
        drop(handshake);
        assert_eq!(has_failed(&queue, &env), is_failure);
    }
}

#[tokio::test]
async fn large_handshakes_take_at_most_half_of_the_memory_for_logins() {
    let env = Env::real().with_memory(Memory::new(1 << 20));
    let (queue, share) = (
        HandshakeQueue::new(1),
        env.memory().share(MemoryKind::Login),
    );
    let large = vec![0; (8 << 10) + share.bytes_max() / 2];
    let mut first = Handshake::start(&queue, &env, usize::MAX, &large).await;
    assert!(first.advance().is_pending());
    assert_eq!(share.used(), share.bytes_max() / 2);
    let mut second = Handshake::start(&queue, &env, usize::MAX, &large).await;
    let rejected = Poll::Ready(Err(io::ErrorKind::OutOfMemory));
    assert_eq!(second.advance(), rejected);
    let mut usual = Handshake::start(&queue, &env, 8 << 10, &large).await;
    assert_eq!(usual.advance(), Poll::Ready(Ok(())));
    drop(first);
    assert_eq!(share.used(), 0);
}

#[test]
fn slow_steps_get_half_of_the_cores_that_do_not_hash() {
    let queue = HandshakeQueue::new(4);
    let load = AdmissionLoad::default();
    queue.share_load(load.clone());
    let turns_max = |step: Duration| {
        let mut turns = queue.0.lock();
        (turns.step, turns.given) = (step, 0);
        while turns.has_room() {
            turns.given += 1;
        }
        turns.given
    };
    assert_eq!(
        [SLOW_STEP * 2, SLOW_STEP / 4, Duration::ZERO].map(turns_max),
        [2, 32, 128]
    );
    load.count_hash(|| assert_eq!(turns_max(SLOW_STEP), 1));
}
