mod records;
mod replaced_ca;
mod resumption;

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use mainstem_env::MemFs;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    DistinguishedName, DnType, IsCa, KeyIdMethod, KeyPair, PKCS_ECDSA_P256_SHA256,
    RevokedCertParams, date_time_ymd,
};
use rustls::{
    ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion,
    version::{TLS12, TLS13},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::{acceptor::Secured, *};
use crate::{Handler, ListenerOptions, Listening, NetMetrics};

type Authority = CertifiedIssuer<'static, KeyPair>;
type Client = tokio_rustls::client::TlsStream<DuplexStream>;

const LONG: Duration = Duration::from_secs(60);

/// A node's files in memory, and the CA of its own and its clients' certificates.
struct World {
    env: Env,
    ca: Authority,
}

fn params(name: &str, serial: u64) -> (CertificateParams, KeyPair) {
    let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(serial.into());
    (
        params,
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key"),
    )
}

fn authority(name: &str, serial: u64, parent: Option<&Authority>) -> Authority {
    let (mut params, key) = params(name, serial);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let made = match parent {
        Some(parent) => CertifiedIssuer::signed_by(params, key, parent),
        None => CertifiedIssuer::self_signed(params, key),
    };
    made.expect("a CA")
}

/// A certificate and its key, as PEM.
fn issue(ca: &Authority, name: &str, serial: u64) -> (String, String) {
    let (params, key) = params(name, serial);
    (
        params.signed_by(&key, ca).expect("a certificate").pem(),
        key.serialize_pem(),
    )
}

fn keystore(ca: &Authority, name: &str, serial: u64) -> String {
    let (certificate, key) = issue(ca, name, serial);
    certificate + &key
}

fn crl(ca: &Authority, serials: &[u64]) -> String {
    let revoked = serials.iter().map(|serial| RevokedCertParams {
        serial_number: (*serial).into(),
        revocation_time: date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    });
    let params = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2021, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: revoked.collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    params
        .signed_by(ca)
        .and_then(|list| list.pem())
        .expect("a CRL")
}

fn files() -> TlsFiles {
    TlsFiles {
        keystore: Some("/tls/node.pem".into()),
        truststore: Some("/tls/ca.pem".into()),
        crl: Some("/tls/crl.pem".into()),
        ..TlsFiles::default()
    }
}

impl World {
    fn new() -> Self {
        let world = Self {
            env: Env::real().with_fs(Arc::new(MemFs::new())),
            ca: authority("root", 1, None),
        };
        world
            .env
            .fs
            .create_dir_all("/tls".as_ref())
            .expect("a directory");
        world.write("node.pem", keystore(&world.ca, "node", 2));
        world.write("ca.pem", world.ca.pem());
        world.write("crl.pem", crl(&world.ca, &[]));
        world
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        let path = PathBuf::from("/tls").join(name);
        self.env
            .fs
            .write_atomic(&path, contents.as_ref())
            .expect("write");
    }

    async fn start(&self, files: TlsFiles) -> Result<Tls, TlsError> {
        let mapper = PrincipalMapper::parse("RULE:^CN=([a-z]+)$/$1/").expect("rules");
        Tls::start(&self.env, files, mapper).await
    }

    /// Reloads, and waits until some file has been taken.
    async fn reload(&self, tls: &Tls) {
        let before = tls.0.configs.load_full();
        tls.reload();
        while Arc::ptr_eq(&before, &tls.0.configs.load()) {
            self.env.sleep(Duration::from_millis(1)).await;
        }
    }

    fn client(
        &self,
        version: &'static SupportedProtocolVersion,
        keystore: Option<&str>,
    ) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.der().clone()).expect("a CA");
        let builder =
            ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[version]);
        let builder = builder.expect("a version").with_root_certificates(roots);
        Arc::new(match keystore.map(str::as_bytes) {
            Some(bytes) => {
                let (chain, key) = (pem::certificates(bytes), pem::private_key(bytes));
                builder
                    .with_client_auth_cert(chain.expect("a chain"), key.expect("a key"))
                    .expect("a pair")
            }
            None => builder.with_no_client_auth(),
        })
    }
}

async fn connect(
    tls: &Tls,
    asked: ClientCertificate,
    client: &Arc<ClientConfig>,
) -> io::Result<(Client, Secured)> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let connector = tokio_rustls::TlsConnector::from(client.clone());
    let acceptor = tls.acceptor(asked, LONG);
    let connecting = Box::pin(connector.connect("localhost".try_into().expect("a name"), near));
    let (client, server) = tokio::join!(connecting, Box::pin(acceptor.accept(Box::new(far))));
    let server = server?;
    Ok((client?, server))
}

async fn exchange((client, server): &mut (Client, Secured)) {
    client.write_u8(1).await.expect("write");
    assert_eq!(server.stream.read_u8().await.expect("read"), 1);
    server.stream.write_u8(2).await.expect("write");
    assert_eq!(client.read_u8().await.expect("read"), 2);
}

fn served_subject(client: &Client) -> String {
    let chain = client.get_ref().1.peer_certificates().expect("a chain");
    subject::of_certificate(&chain[0]).expect("a subject").name
}

#[tokio::test]
async fn a_client_certificate_is_ignored_requested_or_required() {
    use ClientCertificate::{None as NotAsked, Requested, Required};
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let alice = keystore(&world.ca, "alice", 3);
    let unmapped = keystore(&world.ca, "No Rule", 4);
    let foreign = keystore(&authority("root", 1, None), "alice", 3);
    for version in [&TLS12, &TLS13] {
        for (asked, keystore, expected) in [
            (NotAsked, Some(&alice), Some(None)),
            (Requested, None, Some(None)),
            (Requested, Some(&alice), Some(Some("alice"))),
            (Requested, Some(&foreign), None),
            (Required, Some(&alice), Some(Some("alice"))),
            (Required, Some(&unmapped), Some(Some(""))),
            (Required, None, None),
        ] {
            let client = world.client(version, keystore.map(String::as_str));
            let server = connect(&tls, asked, &client)
                .await
                .ok()
                .map(|(_, server)| server);
            let user = server
                .as_ref()
                .map(|server| server.certificate_user.as_deref());
            assert_eq!(user, expected, "{version:?} {asked:?}");
        }
    }
}

#[tokio::test]
async fn bulk_passes_both_ways_and_a_close_without_notice_is_the_end() {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let connected = connect(&tls, ClientCertificate::None, &world.client(&TLS13, None)).await;
    let (mut client, Secured { mut stream, .. }) = connected.expect("a handshake");
    assert!(stream.file_sender().is_none());
    let sent: Vec<u8> = (0..1_000_003_u32).map(|at| (at % 251) as u8).collect();
    let echo = async {
        let mut bytes = vec![0; sent.len()];
        stream.read_exact(&mut bytes).await?;
        stream.write_all(&bytes).await?;
        stream.flush().await
    };
    let mut back = vec![0; sent.len()];
    let ask = async {
        client.write_all(&sent).await?;
        client.flush().await?;
        client.read_exact(&mut back).await
    };
    tokio::try_join!(echo, ask).expect("an echo");
    assert!(back == sent);
    drop(client);
    assert_eq!(stream.read(&mut [0; 1]).await.expect("no error"), 0);
}

#[tokio::test]
async fn the_slices_of_a_write_share_a_record_and_a_drop_sends_close_notify() {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let connected = connect(&tls, ClientCertificate::None, &world.client(&TLS13, None)).await;
    let mut pair = connected.expect("a handshake");
    exchange(&mut pair).await;
    let (client, Secured { mut stream, .. }) = pair;
    let slices = [IoSlice::new(b"0123456789"); 100];
    assert_eq!(stream.write_vectored(&slices).await.expect("write"), 1000);
    drop(stream);
    let mut wire = Vec::new();
    client
        .into_inner()
        .0
        .read_to_end(&mut wire)
        .await
        .expect("read");
    // A record has a header, a type and a tag; an alert has two bytes.
    let record = |bytes: usize| 5 + bytes + 1 + 16;
    assert_eq!(wire.len(), record(1000) + record(2));
}

#[tokio::test]
async fn the_plain_text_before_a_tls_error_is_read_first() {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let connected = connect(&tls, ClientCertificate::None, &world.client(&TLS13, None)).await;
    let (mut client, Secured { mut stream, .. }) = connected.expect("a handshake");

    client.write_all(b"last words").await.expect("write");
    let bad_record = [&[23, 3, 3, 0, 20][..], &[0; 20]].concat();
    let (socket, _) = client.get_mut();
    socket.write_all(&bad_record).await.expect("write");

    for expected in [&b"last "[..], b"words"] {
        let mut bytes = [0; 5];
        stream.read_exact(&mut bytes).await.expect("read");
        assert_eq!(bytes, expected);
    }
    let error = stream.read_u8().await.expect_err("a bad record");
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[tokio::test]
async fn a_revocation_closes_its_connections_only_and_no_session_is_resumed_past_it() {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let connect = async |client| connect(&tls, ClientCertificate::Required, client).await;
    let bob = world.client(&TLS13, Some(&keystore(&world.ca, "bob", 4)));
    let alice = keystore(&world.ca, "alice", 200);
    let alice = [&TLS12, &TLS13].map(|version| world.client(version, Some(&alice)));
    let mut staying = connect(&bob).await.expect("a handshake");
    let mut reads = Vec::new();
    for client in alice.iter().chain(&alice) {
        let mut pair = connect(client).await.expect("a handshake");
        exchange(&mut pair).await;
        reads.push(world.env.start("read", async move {
            let error = pair.1.stream.read_u8().await.expect_err("revoked");
            assert!(pair.1.stream.write_u8(0).await.is_err() && pair.0.read_u8().await.is_err());
            error.kind()
        }));
    }
    // Not in the issuer's first list, and with a bad keystore beside it.
    world.write("crl.pem", crl(&world.ca, &[]) + &crl(&world.ca, &[200]));
    world.write("node.pem", "");
    world.reload(&tls).await;
    for read in reads {
        assert_eq!(read.await, Ok(io::ErrorKind::ConnectionAborted));
    }
    for client in &alice {
        let error = connect(client).await.err().expect("revoked").to_string();
        assert!(error.contains("Revoked"), "{error}");
    }
    exchange(&mut staying).await;
}

#[tokio::test]
async fn a_revoked_ca_revokes_its_clients_wherever_it_is_kept() {
    let world = World::new();
    let middle = authority("middle", 7, Some(&world.ca));
    let leaf = keystore(&middle, "alice", 8);
    for (truststore, presented) in [
        (world.ca.pem(), leaf.clone() + &middle.pem()),
        (world.ca.pem() + &middle.pem(), leaf),
    ] {
        world.write("ca.pem", truststore);
        let client = world.client(&TLS13, Some(&presented));
        for (list, is_accepted) in [
            (crl(&world.ca, &[8]), true),
            (crl(&world.ca, &[7]), false),
            (crl(&middle, &[8]), false),
        ] {
            world.write("crl.pem", list);
            let tls = world.start(files()).await.expect("good files");
            assert_eq!(
                connect(&tls, ClientCertificate::Required, &client)
                    .await
                    .is_ok(),
                is_accepted
            );
        }
    }
}

#[tokio::test]
async fn sessions_without_a_client_certificate_are_resumed() {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    for client in [&TLS12, &TLS13].map(|version| world.client(version, None)) {
        for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let mut pair = connect(&tls, ClientCertificate::None, &client)
                .await
                .expect("a handshake");
            exchange(&mut pair).await;
            assert_eq!(pair.0.get_ref().1.handshake_kind(), Some(expected));
        }
    }
}

#[tokio::test]
async fn either_provider_resumes_a_certificate_until_its_ca_is_revoked() {
    for openssl in [None, Some(OpensslOptions::default())] {
        let world = World::new();
        let middle = authority("middle", 7, Some(&world.ca));
        let presented = keystore(&middle, "alice", 8) + &middle.pem();
        let files = TlsFiles { openssl, ..files() };
        let tls = world.start(files).await.expect("good files");
        let clients = [&TLS12, &TLS13].map(|version| world.client(version, Some(&presented)));
        let mut live = Vec::new();
        for client in &clients {
            for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
                let connected = connect(&tls, ClientCertificate::Required, client).await;
                let mut pair = connected.expect("a handshake");
                exchange(&mut pair).await;
                assert_eq!(pair.0.get_ref().1.handshake_kind(), Some(expected));
                assert_eq!(pair.1.certificate_user.as_deref(), Some("alice"));
                live.push(pair);
            }
        }
        world.write("crl.pem", crl(&world.ca, &[7]));
        world.reload(&tls).await;
        for (_, server) in &mut live {
            let error = server.stream.read_u8().await.expect_err("closed");
            assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        }
        for client in &clients {
            let connected = connect(&tls, ClientCertificate::Required, client).await;
            let error = connected.map(drop).expect_err("revoked");
            let rejection = CertificateRejection::of(&error).map(|it| it.reason);
            assert_eq!(rejection, Some("revoked"), "{error}");
        }
    }
}

#[tokio::test]
async fn the_chain_of_a_resumed_session_ends_with_a_ca_that_it_depends_on() {
    for openssl in [None, Some(OpensslOptions::default())] {
        let world = World::new();
        let (mut old, key) = params("old", 7);
        old.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        old.not_after = date_time_ymd(2020, 1, 1);
        let old: Authority = CertifiedIssuer::signed_by(old, key, &world.ca).expect("a CA");
        let files = TlsFiles { openssl, ..files() };
        let tls = world.start(files).await.expect("good files");
        for (issuer, holds) in [(&old, false), (&world.ca, true)] {
            let presented = issue(issuer, "alice", 8).0 + &old.pem();
            let chain = pem::certificates(presented.as_bytes()).expect("a chain");
            assert_eq!(tls.0.identify(&tls.0.configs.load(), &chain).is_ok(), holds);
        }
    }
}

#[tokio::test]
async fn a_reload_takes_good_files_and_keeps_what_bad_ones_replaced() {
    let world = World::new();
    world.write("crl.pem", crl(&world.ca, &[3]));
    let tls = world.start(files()).await.expect("good files");
    let connect = async |name, serial| {
        let client = world.client(&TLS13, Some(&keystore(&world.ca, name, serial)));
        connect(&tls, ClientCertificate::Required, &client).await
    };
    let mut old = connect("bob", 4).await.expect("a handshake");
    world.write("node.pem", keystore(&world.ca, "renewed", 5));
    world.write("ca.pem", "");
    world.write("crl.pem", "");
    world.reload(&tls).await;
    let (client, _) = connect("bob", 4).await.expect("the old truststore");
    assert_eq!(served_subject(&client), "CN=renewed");
    assert!(connect("alice", 3).await.is_err(), "the old CRL");
    exchange(&mut old).await;
}

#[tokio::test]
async fn a_bad_file_is_named_with_its_remedy_and_never_quoted() {
    let ca = authority("root", 1, None);
    let (certificate, key) = issue(&ca, "node", 2);
    let secret = key.lines().nth(1).expect("a line").to_owned();
    let with_key = |key: &str| format!("{certificate}{key}").into_bytes();
    let legacy = key.replacen(
        "KEY-----\n",
        "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n",
        1,
    );
    let cipher = openssl::symm::Cipher::aes_128_cbc();
    let encrypted = openssl::pkey::PKey::private_key_from_pem(key.as_bytes())
        .and_then(|key| key.private_key_to_pem_pkcs8_passphrase(cipher, b"other"))
        .expect("a key");
    let encrypted = String::from_utf8(encrypted).expect("PEM");
    let cases = [
        ("node.pem", Vec::new(), "empty"),
        ("node.pem", b"password".to_vec(), "not PEM"),
        (
            "node.pem",
            vec![0xfe, 0xed, 0xfe, 0xed, 0, 0, 0, 2],
            "keytool",
        ),
        (
            "node.pem",
            vec![0x30, 0x82, 9, 9, 2, 1, 3, 0x30],
            "openssl pkcs12",
        ),
        (
            "node.pem",
            vec![b' '; (4 << 20) + 1],
            "more than 4194304 bytes",
        ),
        ("node.pem", key.clone().into_bytes(), "no certificate"),
        ("node.pem", with_key(""), "no private key"),
        (
            "node.pem",
            [&b"# K\xfcche\n"[..], &with_key(&key)].concat(),
            "line 1: the file is not UTF-8",
        ),
        ("node.pem", with_key(&key.repeat(2)), "2 private keys"),
        ("node.pem", with_key(&key[..100]), "truncated"),
        ("node.pem", with_key(&key.replace('\n', " ")), "malformed"),
        ("node.pem", with_key(&encrypted), "ssl.key.password"),
        ("node.pem", with_key(&legacy), "openssl pkey"),
        (
            "node.pem",
            with_key(&issue(&ca, "other", 3).1),
            "does not match",
        ),
        ("ca.pem", ca.der().to_vec(), "openssl x509 -inform DER"),
        (
            "ca.pem",
            key.replace("PRIVATE KEY", "CERTIFICATE").into_bytes(),
            "certificate 1",
        ),
        (
            "crl.pem",
            certificate.clone().into_bytes(),
            "no revocation list",
        ),
        (
            "crl.pem",
            crl(&ca, &[]).into_bytes(),
            "not signed by that CA",
        ),
    ];
    for (name, contents, expected) in cases {
        let world = World::new();
        world.write(name, contents);
        let error = world.start(files()).await.expect_err(expected).to_string();
        assert!(
            error.contains(&format!("/tls/{name}: ")) && error.contains(expected),
            "{error}"
        );
        assert!(!error.contains(&secret), "{error}");
    }
}

#[tokio::test]
async fn files_may_come_from_any_editor_and_the_key_may_be_apart() {
    let world = World::new();
    let (certificate, key) = issue(&world.ca, "node", 2);
    let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    for contents in [
        windows(&key) + &windows(&certificate),
        format!("{}{key}", certificate.trim_end()),
        format!("{}{certificate}{key}", world.ca.pem()),
        format!("Bag Attributes\n{certificate}{key}").replace('\n', "\n  "),
    ] {
        world.write("node.pem", contents);
        world.start(files()).await.expect("a good keystore");
    }
    let units = windows(&format!("{certificate}{key}"));
    let utf16: Vec<u8> = units.encode_utf16().flat_map(u16::to_le_bytes).collect();
    world.write("node.pem", utf16);
    world.start(files()).await.expect("a keystore in UTF-16");

    world.write("node.pem", certificate);
    let apart = TlsFiles {
        key: Some("/tls/key.pem".into()),
        ..files()
    };
    let missing = world.start(apart.clone()).await.expect_err("no key");
    assert!(
        missing
            .to_string()
            .starts_with("TLS key /tls/key.pem: failed to read")
    );
    world.write("key.pem", key);
    world.start(apart).await.expect("a key apart");
}

#[tokio::test]
async fn a_listener_closes_plain_text_and_silence_before_its_handler_runs() {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let registry = Registry::new();
    let metrics = NetMetrics::register(&registry).expect("a new registry");
    let handler: Handler = Arc::new(|_| panic!("no handshake was done"));
    for (sent, timeout, reason) in [
        (&b"GET /"[..], LONG, "plaintext_on_tls"),
        (b"", Duration::from_millis(1), "tls_timeout"),
    ] {
        let options = ListenerOptions {
            tls: Some(tls.acceptor(ClientCertificate::None, timeout)),
            ..ListenerOptions::new("admin", SocketAddr::from(([127, 0, 0, 1], 0)), 10)
        };
        let listening = Listening::start(&world.env, options, &metrics, handler.clone())
            .await
            .expect("listen");
        let mut client = world
            .env
            .net
            .connect(listening.local_addr)
            .await
            .expect("connect");
        client.write_all(sent).await.expect("write");
        assert!(client.read_u8().await.is_err());
        listening.drained(&world.env, LONG).await;
        let counted = prometheus::TextEncoder::new()
            .encode_to_string(&registry.gather())
            .expect("text");
        assert!(
            counted.contains(&format!("reason=\"{reason}\"}} 1")),
            "{counted}"
        );
    }
}
