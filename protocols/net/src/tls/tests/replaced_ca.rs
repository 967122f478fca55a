//! A revoked CA that only the truststore holds, beside or instead of its replacement.

use super::*;

/// Returns a client that presents only its own certificate.
fn client_of(world: &World, ca: &Authority) -> Arc<ClientConfig> {
    let (mut own, key) = params("alice", 20);
    // OpenSSL tells CAs with one name apart by this extension.
    own.use_authority_key_identifier_extension = true;
    let own = own.signed_by(&key, ca).expect("a certificate");
    world.client(&TLS13, Some(&(own.pem() + &key.serialize_pem())))
}

async fn is_admitted(tls: &Tls, client: &Arc<ClientConfig>) -> bool {
    let connected = connect(tls, ClientCertificate::Required, client).await;
    connected.is_ok()
}

#[tokio::test]
async fn a_new_key_under_the_name_of_a_revoked_ca_does_not_admit_the_clients_of_the_old_key() {
    for openssl in [None, Some(OpensslOptions::default())] {
        let world = World::new();
        let old = authority("middle", 7, Some(&world.ca));
        let new = authority("middle", 8, Some(&world.ca));
        let below_old = authority("factory", 9, Some(&old));
        world.write(
            "ca.pem",
            world.ca.pem() + &below_old.pem() + &old.pem() + &new.pem(),
        );
        let files = TlsFiles { openssl, ..files() };
        let tls = world.start(files).await.expect("good files");
        let denied = [&old, &below_old].map(|ca| client_of(&world, ca));
        for client in &denied {
            assert!(is_admitted(&tls, client).await);
        }

        world.write("crl.pem", crl(&world.ca, &[7]));
        world.reload(&tls).await;
        for client in &denied {
            assert!(!is_admitted(&tls, client).await);
        }
        let connected = connect(&tls, ClientCertificate::Required, &client_of(&world, &new)).await;
        let mut staying = connected.expect("a handshake");
        world.write("crl.pem", crl(&world.ca, &[7, 77]));
        world.reload(&tls).await;
        exchange(&mut staying).await;
    }
}

#[tokio::test]
async fn a_revoked_ca_loses_its_connections_even_if_it_is_replaced_or_removed() {
    let world = World::new();
    let old = authority("middle", 7, Some(&world.ca));
    let new = authority("middle", 8, Some(&world.ca));
    for others in [old.pem() + &new.pem(), new.pem(), String::new()] {
        for openssl in [None, Some(OpensslOptions::default())] {
            world.write("ca.pem", world.ca.pem() + &old.pem());
            world.write("crl.pem", crl(&world.ca, &[]));
            let files = TlsFiles { openssl, ..files() };
            let tls = world.start(files).await.expect("good files");
            let client = client_of(&world, &old);
            let connected = connect(&tls, ClientCertificate::Required, &client).await;
            let (_client, mut server) = connected.expect("a handshake");

            world.write("ca.pem", world.ca.pem() + &others);
            world.write("crl.pem", crl(&world.ca, &[7]));
            world.reload(&tls).await;
            let read = world
                .env
                .timeout(Duration::from_secs(30), server.stream.read_u8());
            let error = read.await.expect("closed").expect_err("revoked");
            assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        }
    }
}

#[tokio::test]
async fn the_stale_list_of_a_replaced_ca_does_not_hold_back_the_other_lists() {
    for openssl in [None, Some(OpensslOptions::default())] {
        let world = World::new();
        let [old, new] = [7, 8].map(|serial| authority("middle", serial, Some(&world.ca)));
        world.write("ca.pem", world.ca.pem() + &new.pem());
        world.write("crl.pem", crl(&world.ca, &[3]));
        let files = TlsFiles { openssl, ..files() };
        let tls = world.start(files).await.expect("good files");
        let [alice, bob] = [("alice", 3), ("bob", 4)]
            .map(|(name, serial)| world.client(&TLS13, Some(&keystore(&world.ca, name, serial))));
        assert!(is_admitted(&tls, &bob).await);

        world.write("crl.pem", crl(&old, &[20]) + &crl(&world.ca, &[4]));
        world.reload(&tls).await;
        assert!(!is_admitted(&tls, &bob).await);
        // A rejected file lifts no revocation, and its bad list revokes nothing.
        assert!(!is_admitted(&tls, &alice).await);
        assert!(is_admitted(&tls, &client_of(&world, &new)).await);
    }
}

#[tokio::test]
async fn a_client_may_present_a_lower_ca_that_the_replacement_has_reissued() {
    let world = World::new();
    let [old, new] = [7, 8].map(|serial| authority("middle", serial, Some(&world.ca)));
    let (mut lower, key) = params("factory", 9);
    lower.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let below_old = lower.signed_by(&key, &old).expect("a CA");
    let below_new = Authority::signed_by(lower, key, &new).expect("a CA");
    world.write("ca.pem", old.pem() + &new.pem() + &below_old.pem());
    world.write("crl.pem", crl(&world.ca, &[7]));
    let tls = world.start(files()).await.expect("good files");
    for (presented, expected) in [(below_new.pem(), true), (below_old.pem(), false)] {
        let chain = keystore(&below_new, "alice", 20) + &presented;
        let client = world.client(&TLS13, Some(&chain));
        assert_eq!(is_admitted(&tls, &client).await, expected);
    }
}

#[tokio::test]
async fn a_ca_that_is_reissued_for_the_same_key_keeps_its_clients() {
    let world = World::new();
    let (mut old, key) = params("middle", 7);
    old.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let mut new = old.clone();
    new.serial_number = Some(8_u64.into());
    let new = new.signed_by(&key, &world.ca).expect("a CA");
    let old = Authority::signed_by(old, key, &world.ca).expect("a CA");
    let below = authority("factory", 9, Some(&old));
    world.write(
        "ca.pem",
        world.ca.pem() + &old.pem() + &new.pem() + &below.pem(),
    );
    for (revoked, expected) in [([7, 77], true), ([7, 8], false)] {
        world.write("crl.pem", crl(&world.ca, &revoked));
        let tls = world.start(files()).await.expect("good files");
        for ca in [&old, &below] {
            assert_eq!(is_admitted(&tls, &client_of(&world, ca)).await, expected);
        }
    }
}

#[tokio::test]
async fn a_list_that_spells_its_issuer_differently_revokes_a_ca_and_must_be_signed() {
    for openssl in [None, Some(OpensslOptions::default())] {
        let world = World::new();
        let middle = authority("middle", 7, Some(&world.ca));
        world.write("ca.pem", world.ca.pem() + &middle.pem());
        let files = TlsFiles { openssl, ..files() };
        let tls = world.start(files.clone()).await.expect("good files");
        let client = client_of(&world, &middle);
        assert!(is_admitted(&tls, &client).await);

        let key = KeyPair::from_pem(&world.ca.key().serialize_pem()).expect("a key");
        let respelt = Authority::self_signed(params(" ROOT", 1).0, key).expect("a CA");
        world.write("crl.pem", crl(&respelt, &[7]));
        world.reload(&tls).await;
        assert!(!is_admitted(&tls, &client).await);
        assert!(tls.unknown_crl_issuers().is_empty());

        world.write("crl.pem", crl(&authority(" ROOT", 1, None), &[]));
        let error = world.start(files).await.expect_err("another key");
        assert!(error.to_string().contains("is not signed by"), "{error}");
    }
}

#[tokio::test]
async fn the_list_of_a_ca_that_only_clients_present_applies_and_is_named() {
    for openssl in [None, Some(OpensslOptions::default())] {
        let world = World::new();
        let middle = authority("middle", 7, Some(&world.ca));
        world.write("crl.pem", crl(&authority("Middle", 7, None), &[20]));
        let files = TlsFiles { openssl, ..files() };
        let tls = world.start(files).await.expect("good files");
        assert_eq!(tls.unknown_crl_issuers(), ["CN=Middle"]);
        for (serial, expected) in [(20, false), (21, true)] {
            let chain = keystore(&middle, "alice", serial) + &middle.pem();
            let client = world.client(&TLS13, Some(&chain));
            assert_eq!(is_admitted(&tls, &client).await, expected);
        }
    }
}
