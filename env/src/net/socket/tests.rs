#![allow(clippy::disallowed_methods, reason = "these are real sockets")]

use std::{cell::Cell, future::poll_fn, io::Read, sync::Arc};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::{BoxFuture, CpuLoad, Env, RealTasks, Tasks};

/// No pass comes during a test.
const NEVER: Duration = Duration::from_secs(3600);

/// Tasks whose load the test sets.
struct LoadedTasks(Mutex<CpuLoad>);

impl Tasks for LoadedTasks {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        RealTasks.spawn(name, future);
    }

    fn blocking(&self, name: &'static str, work: Box<dyn FnOnce() + Send>) {
        RealTasks.blocking(name, work);
    }

    fn cpu_load(&self) -> CpuLoad {
        *self.0.lock()
    }
}

fn pacer_at(load: CpuLoad) -> (Pacer, Arc<LoadedTasks>) {
    let tasks = Arc::new(LoadedTasks(Mutex::new(load)));
    let env = Env {
        tasks: tasks.clone(),
        ..Env::real()
    };
    (Pacer::start(&env, NEVER).expect("a pacer"), tasks)
}

fn is_paced(socket: &Socket) -> bool {
    matches!(socket.state, SocketMode::Paced(..))
}

async fn connect(pacer: &Pacer) -> (TcpStream, Socket) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
    let listener = listener.expect("a port");
    let client = TcpStream::connect(listener.local_addr().expect("an address"));
    let client = client.expect("a connection");
    client.set_nodelay(true).expect("an option");
    let mut socket = Socket::new(listener.accept().await.expect("a connection").0);
    socket.pace(pacer);
    (client, socket)
}

/// Sends and reads a byte, as if it came after a pause or without one.
async fn exchange(client: &mut TcpStream, socket: &mut Socket, after_pause: bool) {
    let now = Instant::now();
    socket.read_at = Some(if after_pause {
        now - PAUSE
    } else {
        now + NEVER
    });
    client.write_all(b"x").expect("room");
    assert_eq!(socket.read(&mut [0; 8]).await.expect("a byte"), 1);
}

async fn paced(pacer: &Pacer) -> (TcpStream, Socket) {
    let (mut client, mut socket) = connect(pacer).await;
    for _ in 0..PAUSES_MIN {
        assert!(!is_paced(&socket));
        exchange(&mut client, &mut socket, true).await;
    }
    assert!(is_paced(&socket));
    (client, socket)
}

async fn is_readable(socket: &mut Socket) -> bool {
    let mut bytes = [0; 8];
    let mut buffer = ReadBuf::new(&mut bytes);
    poll_fn(|context| {
        Poll::Ready(
            Pin::new(&mut *socket)
                .poll_read(context, &mut buffer)
                .is_ready(),
        )
    })
    .await
}

fn pacer(period: Duration) -> Pacer {
    Pacer::start(&Env::real(), period).expect("a pacer")
}

#[tokio::test]
async fn a_lone_packet_is_read_at_once_and_a_hurried_client_is_not_paced() {
    let (mut client, mut socket) = paced(&pacer(NEVER)).await;
    exchange(&mut client, &mut socket, true).await;
    assert!(is_paced(&socket));
    exchange(&mut client, &mut socket, false).await;
    assert!(!is_paced(&socket));
    for _ in 0..100 {
        exchange(&mut client, &mut socket, false).await;
    }
}

#[tokio::test]
async fn under_load_packets_wait_for_a_pass_and_others_do_not() {
    let pacer = pacer(NEVER);
    let (mut client, mut socket) = paced(&pacer).await;
    assert_eq!(pacer.busy_period(), None);
    for _ in 0..4 {
        exchange(&mut client, &mut socket, true).await;
    }
    client.write_all(b"x").expect("room");
    let (mut other_client, mut other) = connect(&pacer).await;
    exchange(&mut other_client, &mut other, false).await;
    Env::real().sleep(Duration::from_millis(20)).await;
    assert!(!is_readable(&mut socket).await);
    assert_eq!(pacer.busy_period(), Some(NEVER));
    pacer.pass();
    assert!(is_readable(&mut socket).await);
}

#[tokio::test]
async fn a_pacer_that_follows_the_load_keeps_quiet_sockets_but_runs_passes_only_on_a_busy_node() {
    let (pacer, tasks) = pacer_at(CpuLoad::Light);
    pacer.follow_load();
    let (mut client, mut socket) = paced(&pacer).await;
    for _ in 0..20 {
        exchange(&mut client, &mut socket, true).await;
        assert!(is_paced(&socket));
        assert_eq!(pacer.busy_period(), None);
    }

    *tasks.0.lock() = CpuLoad::Busy;
    pacer.stretch(3);
    while pacer.busy_period().is_none() {
        exchange(&mut client, &mut socket, true).await;
    }
    assert!(is_paced(&socket));
    assert!(pacer.busy_period() <= Some(NEVER));

    // The prompt stands in for the timer of the next pass.
    *tasks.0.lock() = CpuLoad::Light;
    pacer.prompt();
    exchange(&mut client, &mut socket, true).await;
    assert_eq!(pacer.busy_period(), None);
    assert!(is_paced(&socket));
}

#[tokio::test]
async fn a_pacer_with_a_fixed_period_ignores_the_load() {
    let (pacer, _) = pacer_at(CpuLoad::Light);
    let (mut client, mut socket) = paced(&pacer).await;
    for _ in 0..4 {
        exchange(&mut client, &mut socket, true).await;
    }
    assert_eq!(pacer.busy_period(), Some(NEVER));
}

#[tokio::test]
async fn no_packet_is_missed_while_passes_begin_and_end() {
    let (mut client, mut socket) = paced(&pacer(Duration::from_millis(2))).await;
    for round in 0..200 {
        exchange(&mut client, &mut socket, true).await;
        if round % 7 == 0 {
            Env::real().sleep(Duration::from_millis(round % 6)).await;
        }
    }
    assert!(is_paced(&socket));
}

#[tokio::test]
async fn a_paced_socket_is_read_to_its_end() {
    for length in [0, 1, READ_BYTES_MAX, 2 * READ_BYTES_MAX + 1] {
        let (mut client, mut socket) = paced(&pacer(Duration::from_millis(1))).await;
        socket.read_at = Some(Instant::now() - PAUSE);
        client.write_all(&vec![7; length]).expect("room");
        drop(client);
        let mut read = Vec::with_capacity(1 << 20);
        socket.read_to_end(&mut read).await.expect("the end");
        assert_eq!(read, vec![7; length]);
    }
}

#[tokio::test]
async fn a_paced_socket_waits_for_room() {
    let (mut client, mut socket) = paced(&pacer(NEVER)).await;
    let sent: Vec<u8> = (0..32u32 << 20).map(|n| (n % 251) as u8).collect();
    let (is_full, mut written) = (Cell::new(false), 0);
    while !is_full.get() {
        let write = |context: &mut Context<'_>| match Pin::new(&mut socket)
            .poll_write(context, &sent[written..])
        {
            Poll::Ready(count) => Poll::Ready(count.expect("a write")),
            Poll::Pending => {
                is_full.set(true);
                Poll::Ready(0)
            }
        };
        written += poll_fn(write).await;
    }
    let reader = std::thread::spawn(move || {
        let mut read = Vec::new();
        client.read_to_end(&mut read).map(|_| read)
    });
    socket.write_all(&sent[written..]).await.expect("a reader");
    socket.shutdown().await.expect("an open socket");
    assert!(reader.join().expect("no panic").expect("the end") == sent);
}
