//! Session tickets across nodes, scopes and time.

use mainstem_env::Clock;
use parking_lot::Mutex;
use rustls::{
    HandshakeKind::{Full, Resumed},
    SignatureScheme,
    client::{ResolvesClientCert, Resumption, Tls12Resumption},
    server::ProducesTickets,
    sign::CertifiedKey,
};

use super::*;
use crate::tls::ticketer::Ticketer;

/// A clock whose uptime and date the test sets.
struct Uptime {
    real: Env,
    minutes: Mutex<u64>,
    year: Mutex<i32>,
}

impl Clock for Uptime {
    fn now(&self) -> Duration {
        self.real.now()
    }

    fn wall_ms(&self) -> i64 {
        date_time_ymd(*self.year.lock(), 1, 1).unix_timestamp() * 1000
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.real.sleep(duration)
    }

    fn uptime(&self) -> Duration {
        Duration::from_secs(*self.minutes.lock() * 60)
    }
}

/// A client's certificate, which the test replaces while the client keeps its sessions.
#[derive(Debug)]
struct Renewable(Mutex<Arc<dyn ResolvesClientCert>>);

impl ResolvesClientCert for Renewable {
    fn resolve(&self, cas: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.lock().resolve(cas, schemes)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn world_with_uptime() -> (World, Arc<Uptime>) {
    let mut world = World::new();
    let uptime = Arc::new(Uptime {
        real: world.env.clone(),
        minutes: Mutex::new(0),
        year: Mutex::new(2030),
    });
    world.env.clock = uptime.clone();
    (world, uptime)
}

/// Starts a node from the world's current files, with a copy of `keys`.
async fn node(world: &World, keys: &TicketKeys) -> Tls {
    let tls = world.start(files()).await.expect("good files");
    let copy = TicketKeys::new(&world.env);
    copy.import(&keys.export());
    tls.use_ticket_keys(Arc::new(copy));
    tls
}

fn one_key(world: &World) -> TicketKeys {
    let keys = TicketKeys::new(&world.env);
    assert!(keys.rotate());
    keys
}

fn alice(world: &World, version: &'static SupportedProtocolVersion) -> Arc<ClientConfig> {
    world.client(version, Some(&keystore(&world.ca, "alice", 3)))
}

/// Connects as alice, and takes the next ticket.
async fn visit(tls: &Tls, client: &Arc<ClientConfig>) -> HandshakeKind {
    let connected = connect(tls, ClientCertificate::Required, client).await;
    let mut pair = connected.expect("a handshake");
    exchange(&mut pair).await;
    assert_eq!(pair.1.certificate_user.as_deref(), Some("alice"));
    pair.0.get_ref().1.handshake_kind().expect("a kind")
}

#[tokio::test]
async fn a_session_resumes_only_at_a_node_with_its_key_truststore_and_crl() {
    for version in [&TLS12, &TLS13] {
        let world = World::new();
        let keys = one_key(&world);
        let client = alice(&world, version);
        assert_eq!(visit(&node(&world, &keys).await, &client).await, Full);
        let other = authority("other", 9, None).pem();
        for (file, contents, expected) in [
            ("node.pem", keystore(&world.ca, "second", 5), Resumed),
            ("ca.pem", world.ca.pem() + &other, Full),
            ("ca.pem", format!("{other}{}", world.ca.pem()), Resumed),
            ("crl.pem", crl(&world.ca, &[77]), Full),
        ] {
            world.write(file, contents);
            let tls = node(&world, &keys).await;
            assert_eq!(visit(&tls, &client).await, expected, "{file} {version:?}");
        }
        let stranger = node(&world, &one_key(&world)).await;
        assert_eq!(visit(&stranger, &client).await, Full);
    }
}

#[tokio::test]
async fn a_ticket_survives_a_reload_unless_its_ca_is_removed() {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let client = alice(&world, &TLS13);
    assert_eq!(visit(&tls, &client).await, Full);
    world.reload(&tls).await;
    assert_eq!(visit(&tls, &client).await, Resumed);
    world.write("ca.pem", authority("other", 9, None).pem());
    world.reload(&tls).await;
    let connected = connect(&tls, ClientCertificate::Required, &client).await;
    assert!(connected.is_err());
}

#[tokio::test]
async fn a_ticket_decrypts_only_unaltered_and_under_its_rule_and_listener() {
    use ClientCertificate::{None as NotAsked, Requested, Required};
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let trust = tls.0.configs.load().trust_digest;
    let at = |rule, name| Ticketer::new(&tls.acceptor(rule, LONG).named(name), &trust, None);
    let own = at(Requested, "a");
    // This session has no server name and no client certificate.
    let session = [0_u8; 8];
    let ticket = at(Requested, "a").encrypt(&session).expect("a ticket");
    assert_eq!(own.decrypt(&ticket), Some(session.to_vec()));
    for (rule, name) in [(Required, "a"), (NotAsked, "a"), (Requested, "b")] {
        assert_eq!(at(rule, name).decrypt(&ticket), None);
    }
    for (index, byte) in ticket.iter().enumerate() {
        let mut altered = ticket.clone();
        altered[index] = !byte;
        assert_eq!(own.decrypt(&altered), None);
        assert_eq!(own.decrypt(&ticket[..index]), None);
    }
}

#[tokio::test]
async fn a_chain_of_resumptions_ends_with_the_key_of_its_full_handshake() {
    for version in [&TLS12, &TLS13] {
        let (world, uptime) = world_with_uptime();
        let tls = world.start(files()).await.expect("good files");
        let client = alice(&world, version);
        for (hours, expected) in [
            (0, Full),
            (7, Resumed),
            (11, Resumed),
            (12, Full),
            (13, Resumed),
        ] {
            *uptime.minutes.lock() = hours * 60;
            assert_eq!(visit(&tls, &client).await, expected, "{hours} {version:?}");
        }
    }
}

#[tokio::test]
async fn a_session_whose_certificate_is_not_valid_now_gets_a_full_handshake() {
    for (version, method) in [
        (&TLS12, Tls12Resumption::SessionIdOnly),
        (&TLS12, Tls12Resumption::SessionIdOrTickets),
        (&TLS13, Tls12Resumption::Disabled),
    ] {
        for year in [2028, 2032] {
            let (world, clock) = world_with_uptime();
            let tls = world.start(files()).await.expect("good files");
            let (mut brief, key) = params("alice", 4);
            brief.not_before = date_time_ymd(2029, 1, 1);
            brief.not_after = date_time_ymd(2031, 1, 1);
            let certificate = brief.signed_by(&key, &world.ca).expect("a certificate");
            let first = certificate.pem() + &key.serialize_pem();
            let mut client = world.client(version, Some(&first));
            let config = Arc::make_mut(&mut client);
            let current = Mutex::new(config.client_auth_cert_resolver.clone());
            let renewable = Arc::new(Renewable(current));
            config.client_auth_cert_resolver = renewable.clone();
            config.resumption = Resumption::default().tls12_resumption(method);
            assert_eq!(visit(&tls, &client).await, Full);
            assert_eq!(visit(&tls, &client).await, Resumed);

            *clock.year.lock() = year;
            let renewed = alice(&world, version);
            *renewable.0.lock() = renewed.client_auth_cert_resolver.clone();
            assert_eq!(visit(&tls, &client).await, Full, "{method:?} {year}");
        }
    }
}

#[tokio::test]
async fn a_session_whose_certificate_is_revoked_by_name_gets_a_full_handshake() {
    for (version, method) in [
        (&TLS12, Tls12Resumption::SessionIdOnly),
        (&TLS12, Tls12Resumption::SessionIdOrTickets),
        (&TLS13, Tls12Resumption::Disabled),
    ] {
        let world = World::new();
        let tls = world.start(files()).await.expect("good files");
        let revoked = Arc::new(Mutex::new("bob"));
        let current = revoked.clone();
        tls.resume_unless(move |names| names.iter().any(|(name, _)| *name == *current.lock()));
        let mut client = alice(&world, version);
        Arc::make_mut(&mut client).resumption = Resumption::default().tls12_resumption(method);
        assert_eq!(visit(&tls, &client).await, Full);
        assert_eq!(visit(&tls, &client).await, Resumed);
        *revoked.lock() = "alice";
        assert_eq!(visit(&tls, &client).await, Full, "{method:?}");
    }
}

async fn openssl_node(world: &World) -> Tls {
    let openssl = Some(OpensslOptions::default());
    let files = TlsFiles { openssl, ..files() };
    world.start(files).await.expect("good files")
}

/// Connects, and returns the reason for rejecting the certificate. `None` if the client is admitted.
async fn rejection_reason(tls: &Tls, client: &Arc<ClientConfig>) -> Option<&'static str> {
    let connected = connect(tls, ClientCertificate::Required, client).await;
    let rejection = CertificateRejection::of(&connected.err()?);
    Some(rejection.expect("a rejected certificate").reason)
}

#[tokio::test]
async fn openssl_rejects_a_session_outside_the_dates_of_any_certificate_in_its_chain() {
    for version in [&TLS12, &TLS13] {
        for (depth, year, expected) in [
            (0, 2019, "not_yet_valid"),
            (1, 2019, "not_yet_valid"),
            (2, 2019, "not_yet_valid"),
            (0, 2101, "expired"),
            (1, 2101, "expired"),
            (2, 2101, "expired"),
        ] {
            let (world, clock) = world_with_uptime();
            let mut chain = [params("alice", 8), params("middle", 7), params("top", 6)];
            // A full handshake reads the system's clock, so these dates include the real date.
            chain[depth].0.not_before = date_time_ymd(2020, 1, 1);
            chain[depth].0.not_after = date_time_ymd(2100, 1, 1);
            let [(own, key), (mut middle, middle_key), (mut top, top_key)] = chain;
            top.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            middle.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let top = Authority::self_signed(top, top_key).expect("a CA");
            let middle = Authority::signed_by(middle, middle_key, &top).expect("a CA");
            let own = own.signed_by(&key, &middle).expect("a certificate");
            let presented = own.pem() + &middle.pem() + &key.serialize_pem();
            world.write("ca.pem", top.pem());
            let tls = openssl_node(&world).await;
            let client = world.client(version, Some(&presented));
            assert_eq!(visit(&tls, &client).await, Full);
            assert_eq!(visit(&tls, &client).await, Resumed);

            *clock.year.lock() = year;
            let reason = rejection_reason(&tls, &client).await;
            assert_eq!(reason, Some(expected), "{depth} {version:?}");
        }
    }
}

#[tokio::test]
async fn openssl_resumes_through_a_reissued_ca_only_if_a_full_handshake_accepts_that_ca() {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    for (revoked, usage, expected) in [
        (77, ClientAuth, None),
        (9, ClientAuth, Some("revoked")),
        (77, ServerAuth, Some("expired")),
    ] {
        let (world, clock) = world_with_uptime();
        let (mut old, key) = params("middle", 7);
        old.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let mut new = old.clone();
        old.not_after = date_time_ymd(2100, 1, 1);
        new.not_before = old.not_after;
        new.serial_number = Some(9_u64.into());
        new.extended_key_usages = vec![usage];
        let new = new.signed_by(&key, &world.ca).expect("a CA");
        let old = Authority::signed_by(old, key, &world.ca).expect("a CA");
        world.write("ca.pem", world.ca.pem() + &old.pem() + &new.pem());
        world.write("crl.pem", crl(&world.ca, &[revoked]));
        let tls = openssl_node(&world).await;
        let client = world.client(&TLS13, Some(&keystore(&old, "alice", 8)));
        assert_eq!(visit(&tls, &client).await, Full);
        assert_eq!(visit(&tls, &client).await, Resumed);

        *clock.year.lock() = 2101;
        assert_eq!(rejection_reason(&tls, &client).await, expected);
    }
}

/// A CA's certificate is public, so any client could present the reissued one in a full handshake.
#[tokio::test]
async fn openssl_resumes_through_the_ca_of_another_client_only_if_it_has_the_same_key() {
    for (has_same_key, expected) in [(true, None), (false, Some("expired"))] {
        let (world, clock) = world_with_uptime();
        let (mut old, old_key) = params("middle", 7);
        let (mut new, mut new_key) = params("middle", 9);
        old.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        new.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        old.not_after = date_time_ymd(2100, 1, 1);
        if has_same_key {
            new_key = KeyPair::from_pem(&old_key.serialize_pem()).expect("a key");
        }
        let [alice, bob] =
            [(old, old_key, "alice"), (new, new_key, "bob")].map(|(ca, key, name)| {
                let ca = Authority::signed_by(ca, key, &world.ca).expect("a CA");
                world.client(&TLS13, Some(&(keystore(&ca, name, 8) + &ca.pem())))
            });
        let tls = openssl_node(&world).await;
        assert_eq!(visit(&tls, &alice).await, Full);
        assert_eq!(rejection_reason(&tls, &bob).await, None);

        *clock.year.lock() = 2101;
        assert_eq!(rejection_reason(&tls, &alice).await, expected);
    }
}

#[tokio::test]
async fn openssl_resumes_no_session_under_another_rule_or_truststore() {
    for version in [&TLS12, &TLS13] {
        for rule in [ClientCertificate::None, ClientCertificate::Requested] {
            let world = World::new();
            let tls = openssl_node(&world).await;
            let client = alice(&world, version);
            let mut pair = connect(&tls, rule, &client).await.expect("a handshake");
            exchange(&mut pair).await;
            assert_eq!(visit(&tls, &client).await, Full);
            assert_eq!(visit(&tls, &client).await, Resumed);

            world.write("ca.pem", authority("other", 9, None).pem());
            world.reload(&tls).await;
            let reason = rejection_reason(&tls, &client).await;
            assert_eq!(reason, Some("unknown_issuer"), "{rule:?} {version:?}");
        }
    }
}

#[tokio::test]
async fn a_key_spreads_before_its_use_and_its_copies_are_erased_on_time() {
    let (world, uptime) = world_with_uptime();
    let keys = one_key(&world);
    let first = keys.for_new_session().id;
    assert!(!keys.rotate());

    *uptime.minutes.lock() = 355;
    assert!(keys.rotate());
    let copy = TicketKeys::new(&world.env);
    copy.import(&keys.export());
    assert!(!copy.rotate());
    assert_eq!(copy.for_new_session().id, first);
    let copied = Arc::downgrade(&copy.for_new_session());

    *uptime.minutes.lock() = 360;
    assert_ne!(keys.for_new_session().id, first);
    assert_eq!(copy.for_new_session().id, keys.for_new_session().id);

    *uptime.minutes.lock() = 720;
    copy.rotate();
    assert!(copied.upgrade().is_none());
}

#[tokio::test]
async fn an_import_skips_duplicates_partial_keys_and_unknown_versions() {
    let (world, _) = world_with_uptime();
    let keys = TicketKeys::new(&world.env);
    let export =
        |version: u8, id: u8| [vec![version], vec![id; 16], vec![7; 32], vec![0, 0, 1, 0]].concat();
    for exported in [export(1, 1), export(1, 1), export(2, 2), Vec::new()] {
        keys.import(&exported);
    }
    keys.import(&export(1, 3)[..52]);
    assert_eq!(*keys.export(), export(1, 1));
}
