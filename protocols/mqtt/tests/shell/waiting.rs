//! CONNECTs that wait in the broker's queue after their login.

use std::{
    io,
    net::SocketAddr,
    path::Path,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use mainstem_broker::{
    Caller, ConnectRequest, Principal, Protocol,
    security::{BanTarget, NewPassword, Security},
};
use mainstem_config::Config;
use mainstem_env::{BoxFuture, Env, Fs, MemFs, MemoryKind, Stream};
use mainstem_mqtt::Transport;
use mainstem_net::{Bound, Connection, ListenerOptions, NetMetrics, PendingLimit, PendingLogin};
use mainstem_simulation::metric_sum;
use mainstem_tests::mqtt::{connect, packet, publish, string};
use prometheus::Registry;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};

use super::{Buffered, Client, World};

const TOKEN_KEY: &[u8] = b"the key of this test, and of nothing else";

/// An HS256 token of the user `ann`, which expires in the year 2100.
const TOKEN: &str = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4iLCJleHAiOjQxMDI0NDQ4MDB9.EHeUalwpl-oYnCNLvxBDsaEt3lVPVZIWH9-Pt3V6R40";

const PINGREQ: [u8; 2] = [0xC0, 0];

/// A stream that fails as that of TLS does once a CRL names the client's certificate.
struct Revocable {
    stream: DuplexStream,
    is_revoked: Arc<AtomicBool>,
}

impl Revocable {
    fn stream(&mut self) -> io::Result<Pin<&mut DuplexStream>> {
        if self.is_revoked.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl Stream for Revocable {}

impl AsyncRead for Revocable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(task, buffer)
    }
}

impl AsyncWrite for Revocable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(task, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(task)
    }
}

fn admin() -> Caller {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    Caller {
        principal: Principal::user("admin"),
        ..Caller::anonymous(Protocol::Admin, address, "")
    }
}

/// Begins a CONNECT of `client_id` that never advances, so that later CONNECTs of that id wait
/// until the result is dropped.
fn block(world: &World, client_id: &str) -> BoxFuture<'static, ()> {
    let request = ConnectRequest {
        client_id: client_id.to_owned(),
        // The CONNECT of a resumed session yields before it touches the session.
        clean_start: false,
        session_expiry_s: 60,
        v5: true,
        hands_over: false,
        will: None,
        receive_maximum: 1,
    };
    let mqtt = world.broker.mqtt().clone();
    let mut connecting = Box::pin(async move { drop(mqtt.connect(&admin(), request).await) });

    let mut task = Context::from_waker(Waker::noop());
    assert!(connecting.as_mut().poll(&mut task).is_pending());
    connecting
}

async fn until_waiting(world: &World, count: u32) {
    // The world's clock may run ahead.
    let (env, registry) = (Env::real(), &world.registry);
    let reached = async {
        while metric_sum(registry, "mainstem_mqtt_connect_queue", None) != Some(count.into()) {
            env.sleep(Duration::from_millis(5)).await;
        }
    };
    let reached = env.timeout(Duration::from_secs(20), reached).await;
    reached.expect("so many CONNECTs wait");
}

/// A disk with the secrets of a node with security.
fn secrets() -> Arc<MemFs> {
    let disk = MemFs::new();
    disk.create_dir_all(Path::new("/etc")).unwrap();
    disk.write_atomic(Path::new("/etc/admin"), b"the password of admin")
        .unwrap();
    disk.write_atomic(Path::new("/etc/key"), TOKEN_KEY).unwrap();
    Arc::new(disk)
}

fn secure(config: &mut Config) {
    config.security.enable = true;
    config.security.bootstrap_password_file = Some("/etc/admin".into());
    config.security.jwt_secret_file = Some("/etc/key".into());
}

/// An MQTT 5 CONNECT of the client `device` for the user `ann`.
fn login(password: &str) -> Vec<u8> {
    let mut body = string(b"MQTT");
    body.extend([5, 0xC2, 0, 60, 0]);
    for field in ["device", "ann", password] {
        body.extend(string(field.as_bytes()));
    }
    packet(0x10, &body)
}

/// Lets `client` log in and wait, runs `deny`, ends the wait, and returns the code of the CONNACK.
async fn code_after(
    world: &World,
    mut client: Client,
    password: &str,
    deny: impl AsyncFnOnce(&Security),
) -> u8 {
    let blocking = block(world, "device");
    client.send(&login(password)).await;
    until_waiting(world, 1).await;

    deny(world.broker.security().unwrap()).await;
    drop(blocking);

    let (first, body) = client.packet().await;
    assert_eq!(first, 0x20, "CONNACK");
    body[1]
}

#[tokio::test]
async fn a_login_that_still_holds_after_the_wait_gets_in() {
    let world = World::on(secrets(), 1, secure).await;
    let code = code_after(&world, world.dial(), TOKEN, async |_| {}).await;
    assert_eq!(code, 0);
}

#[tokio::test]
async fn a_waiting_connect_holds_no_memory_for_logins() {
    let world = World::short_of_memory(|config| config.mqtt.connect_timeout_ms = 3_600_000).await;
    let blocking = block(&world, "device");
    let mut client = world.dial();
    client.send(&login(&"t".repeat(8000))).await;
    until_waiting(&world, 1).await;

    assert_eq!(world.env.memory().share(MemoryKind::Login).used(), 0);

    drop(blocking);
    let (first, body) = client.packet().await;
    assert_eq!((first, body[1]), (0x20, 0));
}

#[tokio::test]
async fn a_client_that_is_banned_during_the_wait_is_rejected() {
    let world = World::on(secrets(), 1, secure).await;
    let ban = async |security: &Security| {
        let target = BanTarget::Client("device".to_owned());
        security.bans().add(&admin(), target, None).await.unwrap();
    };
    assert_eq!(code_after(&world, world.dial(), TOKEN, ban).await, 0x8A);
}

#[tokio::test]
async fn a_user_that_is_removed_during_the_wait_is_rejected() {
    let world = World::on(secrets(), 1, secure).await;
    let (admin, users) = (admin(), world.broker.security().unwrap().users());
    let added = users.add(&admin, "ann", NewPassword::Generate, Vec::new());
    let password = added.await.unwrap().unwrap();

    let remove = async |_: &Security| users.remove(&admin, "ann").await.unwrap();
    let code = code_after(&world, world.dial(), &password, remove).await;
    assert_eq!(code, 0x86);
}

#[tokio::test]
async fn a_token_that_expires_during_the_wait_is_rejected() {
    let world = World::on(secrets(), 1, secure).await;
    // No timer fires, so only the check at the end of the wait can notice.
    let expire = async |_: &Security| {
        let century_ms = 100 * 366 * 86_400_000;
        world.wall_step_ms.store(century_ms, Ordering::SeqCst);
    };
    assert_eq!(code_after(&world, world.dial(), TOKEN, expire).await, 0x86);
}

#[tokio::test]
async fn a_certificate_whose_name_is_revoked_during_the_wait_is_rejected() {
    let world = World::on(secrets(), 1, secure).await;
    let (ours, theirs) = tokio::io::duplex(4096);
    let mut pending = PendingLogin::default();
    pending.certificate_names = vec![("ann".to_owned(), None)];
    let connection = Connection {
        stream: Box::new(Buffered::new(theirs)),
        peer: admin().address,
        id: 1,
        drain: world.drain.clone(),
        pending,
    };
    let serving = world.protocol.handler(Transport::Tcp)(connection);
    world.env.spawn("connection under test", serving);

    let revoke = async |security: &Security| {
        let revocations = security.revocations();
        revocations.revoke(&admin(), "ann").await.unwrap();
    };
    let code = code_after(&world, Client::new(ours), TOKEN, revoke).await;
    assert_eq!(code, 0x87);
}

#[tokio::test]
async fn a_client_that_a_crl_names_during_the_wait_takes_no_session_over() {
    let world = World::new().await;
    let mut owner = world.dial().enter(5, "device").await;
    let (ours, stream) = tokio::io::duplex(4096);
    let is_revoked = Arc::new(AtomicBool::new(false));
    let revocable = Revocable {
        stream,
        is_revoked: is_revoked.clone(),
    };
    world.serve(Transport::Tcp, Box::new(revocable));

    let blocking = block(&world, "device");
    let mut client = Client::new(ours);
    client
        .send(&[&connect("device", 5)[..], &PINGREQ].concat())
        .await;
    until_waiting(&world, 1).await;
    is_revoked.store(true, Ordering::SeqCst);
    drop(blocking);

    assert!(client.rest().await.is_empty());
    owner.ping().await;
}

#[tokio::test]
async fn the_wait_does_not_count_against_the_connect_timeout() {
    let world = World::with(|config| config.mqtt.connect_timeout_ms = 30).await;
    let blocking = block(&world, "device");
    let mut client = world.dial();
    client.send(&connect("device", 4)).await;
    until_waiting(&world, 1).await;

    assert!(world.dial().rest().await.is_empty(), "the time has passed");
    drop(blocking);
    assert_eq!(client.packet().await, (0x20, vec![0, 0]));
}

#[tokio::test]
async fn a_waiting_connect_is_no_pending_login() {
    let world = World::on(secrets(), 1, secure).await;
    let env = &world.env;
    let options = ListenerOptions {
        pending_limit: Some(PendingLimit::new(1)),
        ..ListenerOptions::new("mqtt", SocketAddr::from(([127, 0, 0, 1], 0)), 10)
    };
    let metrics = NetMetrics::register(&Registry::new()).unwrap();
    let bound = Bound::bind(env, options).await.unwrap();
    let listening = bound.serve(env, &metrics, world.protocol.handler(Transport::Tcp));

    let blocking = block(&world, "device");
    let mut clients = Vec::new();
    for count in 1..=3 {
        let mut client = env.net.connect(listening.local_addr).await.unwrap();
        client.write_all(&login(TOKEN)).await.unwrap();
        until_waiting(&world, count).await;
        clients.push(client);
    }
    drop(blocking);

    for mut client in clients {
        let mut connack = [0; 4];
        client.read_exact(&mut connack).await.unwrap();
        assert_eq!((connack[0], connack[3]), (0x20, 0));
    }
}

#[tokio::test]
async fn only_a_client_that_closes_without_another_byte_is_skipped() {
    let world = World::new().await;
    let mut subscriber = world.dial().enter(4, "subscriber").await;
    subscriber.subscribe(4, "plant/#", 0).await;
    let message = |payload: &[u8]| publish(4, 0, b"plant/a", 0, payload);
    let blocking = block(&world, "device");

    let mut together = world.dial();
    together
        .send(&[connect("device", 4), message(b"1")].concat())
        .await;
    until_waiting(&world, 1).await;
    let mut later = world.dial();
    later.send(&connect("device", 4)).await;
    until_waiting(&world, 2).await;
    later.send(&message(b"2")).await;
    drop((together, later));

    let mut silent = world.dial();
    silent.send(&connect("device", 4)).await;
    until_waiting(&world, 3).await;
    silent.stream.shutdown().await.unwrap();
    assert!(silent.rest().await.is_empty());
    until_waiting(&world, 2).await;

    drop(blocking);
    for payload in [b'1', b'2'] {
        assert_eq!(subscriber.packet().await.1.last(), Some(&payload));
    }
}

#[tokio::test]
async fn a_drain_closes_the_waiting_clients() {
    let world = World::new().await;
    let _blocking = block(&world, "device");
    let mut client = world.dial();
    client
        .send(&[&connect("device", 5)[..], &PINGREQ].concat())
        .await;
    until_waiting(&world, 1).await;

    world.drain.cancel();
    assert!(client.rest().await.is_empty());
    until_waiting(&world, 0).await;
    let ended = world.counted("mainstem_mqtt_disconnects_total", "shutdown");
    assert_eq!(ended, 1.0);
}
