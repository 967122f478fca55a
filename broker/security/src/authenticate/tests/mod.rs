//! Logins against users over a real log in memory.

mod service;
mod tokens;

use zeroize::Zeroizing;

use super::{scram::tests::prove, *};
use crate::{
    NewPassword, ScramChange, ScramMechanism,
    users::tests::{caller, chosen, imported},
};

const DENIED: LoginError = LoginError::BadCredentials;

async fn start(tokens: Option<Tokens>) -> (Authenticator, Users) {
    let (core, audit, users) = crate::users::tests::start().await;
    let secrets = LoginSecrets {
        bootstrap_password: Zeroizing::new(b"root".to_vec()),
        tokens,
        service: None,
        service_files: Default::default(),
    };
    (
        Authenticator::start(&core, secrets, &users, &audit).expect("started"),
        users,
    )
}

async fn log_in(logins: &Authenticator, name: &str, password: &str) -> Result<Login, LoginError> {
    logins
        .password(&caller(), Some(name), password.as_bytes())
        .await
}

fn login_in(step: Result<SaslStep, LoginError>) -> Result<Login, LoginError> {
    match step? {
        SaslStep::Done { login, .. } => Ok(login),
        SaslStep::Challenge(_) => panic!("a challenge instead of a result"),
    }
}

/// An exchange that has sent its challenge, that challenge, and the answer to it.
async fn begin_scram(
    logins: &Authenticator,
    name: &str,
    password: &str,
) -> (SaslExchange, String, Vec<u8>) {
    let mut exchange = logins.sasl(&caller(), SaslMechanism::ScramSha512);
    let first = format!("n,,n={name},r=client");
    let Ok(SaslStep::Challenge(challenge)) = exchange.step(first.as_bytes()).await else {
        panic!("no challenge");
    };
    let challenge = String::from_utf8(challenge.to_vec()).expect("text");
    let signed = format!("c=biws,{}", challenge.split(',').next().expect("a nonce"));
    let last = prove(
        ScramMechanism::Sha512,
        password,
        [&first, &challenge, &signed],
    );
    (exchange, challenge, last)
}

async fn scram(logins: &Authenticator, name: &str, password: &str) -> Result<Login, LoginError> {
    let (mut exchange, _, last) = begin_scram(logins, name, password).await;
    login_in(exchange.step(&last).await)
}

#[tokio::test]
async fn generated_and_remembered_passwords_need_no_hashing_thread() {
    let ((logins, users), caller) = (start(None).await, caller());
    let generated = users
        .add(&caller, "g", NewPassword::Generate, Vec::new())
        .await;
    let generated = generated.expect("added").expect("a password");
    for name in ["known", "new"] {
        users
            .add(&caller, name, chosen("p"), Vec::new())
            .await
            .expect("added");
    }
    let login = log_in(&logins, "known", "p").await.expect("right");
    assert_eq!(
        (login.principal.name(), login.user_id),
        ("known", users.id_of("known"))
    );

    // This ends the threads.
    logins.0.core.stop.cancel();
    for (name, password) in [("known", "p"), ("g", generated.as_str()), ("admin", "root")] {
        assert!(log_in(&logins, name, password).await.is_ok(), "{name}");
    }
    for (name, password) in [
        ("new", "p"),
        ("known", "q"),
        ("g", "q"),
        ("admin", "q"),
        ("none", "q"),
    ] {
        assert_eq!(
            log_in(&logins, name, password).await,
            Err(LoginError::Busy),
            "{name}"
        );
    }
}

#[tokio::test]
async fn an_old_password_fails_late_however_it_was_cached() {
    let ((logins, users), caller) = (start(None).await, caller());
    let generated = users
        .add(&caller, "a", NewPassword::Generate, Vec::new())
        .await;
    let generated = generated.expect("added").expect("a password");
    let upsert = |mechanism: ScramMechanism| ScramChange::Upsert {
        mechanism,
        iterations: 4096,
        salt: vec![1],
        salted_password: mechanism.salted_password(b"second", &[1], 4096).to_vec(),
    };
    let changes = ScramMechanism::VALUES.map(upsert).into();
    users
        .alter_scram(&caller, "a", changes)
        .await
        .expect("changed");
    assert_eq!(log_in(&logins, "a", &generated).await, Err(DENIED));
    assert!(log_in(&logins, "a", "second").await.is_ok());
    users
        .set_password(&caller, "a", chosen("third"), None)
        .await
        .expect("changed");
    let began = logins.now();
    assert_eq!(log_in(&logins, "a", "second").await, Err(DENIED));
    assert!(logins.now() - began >= Duration::from_millis(100));
}

#[tokio::test]
async fn an_imported_hash_becomes_scram_credentials_at_the_first_login() {
    let (logins, users) = start(None).await;
    users
        .import(&caller(), vec![imported("a")], None)
        .await
        .expect("imported");
    let id = users.id_of("a");
    assert_eq!(scram(&logins, "a", "correct horse").await, Err(DENIED));
    assert_eq!(log_in(&logins, "a", "wrong").await, Err(DENIED));
    assert!(users.get("a").expect("stored").is_imported);
    let right = || log_in(&logins, "a", "correct horse");
    let (first, second, third) = tokio::join!(right(), right(), right());
    assert!(first.is_ok() && second.is_ok() && third.is_ok());
    while users.get("a").expect("stored").is_imported {
        logins.0.core.env.sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(
        scram(&logins, "a", "correct horse")
            .await
            .expect("right")
            .user_id,
        id
    );
}

#[tokio::test]
async fn a_hash_whose_client_has_left_serves_the_same_password_until_the_user_changes() {
    let ((logins, users), caller) = (start(None).await, caller());
    let env = &logins.0.core.env;
    let imports = vec![imported("a"), imported("b")];
    users
        .import(&caller, imports, None)
        .await
        .expect("imported");
    // The first poll queues the hash, and no later poll takes its result.
    let mut late = Box::pin(log_in(&logins, "a", "correct horse"));
    let mut task = std::task::Context::from_waker(std::task::Waker::noop());
    let _ = late.as_mut().poll(&mut task);
    while users.stored("a").expect("stored").remembered.is_none() {
        env.sleep(Duration::from_millis(1)).await;
    }
    drop(late);
    assert!(
        !logins
            .admission_load()
            .has_failed(caller.address.ip(), env.now())
    );
    assert!(users.stored("b").expect("stored").remembered.is_none());
    assert_eq!(log_in(&logins, "a", "wrong").await, Err(DENIED));
    assert!(log_in(&logins, "a", "correct horse").await.is_ok());
    while users.get("a").expect("stored").is_imported {
        env.sleep(Duration::from_millis(1)).await;
    }
    assert!(log_in(&logins, "a", "correct horse").await.is_ok());
    let changed = users.set_password(&caller, "a", chosen("new"), None);
    changed.await.expect("changed");
    assert_eq!(log_in(&logins, "a", "correct horse").await, Err(DENIED));
}

#[tokio::test]
async fn scram_hides_unknown_users_and_fails_if_the_password_changes_midway() {
    let ((logins, users), caller) = (start(None).await, caller());
    users
        .add(&caller, "a", chosen("p"), Vec::new())
        .await
        .expect("added");
    assert_eq!(
        scram(&logins, "admin", "root")
            .await
            .expect("right")
            .user_id,
        None
    );
    assert_eq!(scram(&logins, "b", "p").await, Err(DENIED));
    let (_, unknown, _) = begin_scram(&logins, "b", "p").await;
    let (_, again, _) = begin_scram(&logins, "b", "p").await;
    assert_ne!(unknown, again);
    assert_eq!(unknown.split(',').nth(1), again.split(',').nth(1));

    let (mut exchange, known, last) = begin_scram(&logins, "a", "p").await;
    assert_eq!(known.len(), unknown.len());
    assert!(login_in(exchange.step(&last).await).is_ok());
    assert_eq!(login_in(exchange.step(&last).await), Err(DENIED));
    let (mut exchange, _, last) = begin_scram(&logins, "a", "p").await;
    users
        .set_password(&caller, "a", chosen("q"), None)
        .await
        .expect("changed");
    assert_eq!(login_in(exchange.step(&last).await), Err(DENIED));
}

#[tokio::test]
async fn nobody_acts_as_another_and_no_certificate_names_a_reserved_user() {
    let ((logins, _), caller) = (start(None).await, caller());
    for (message, is_right) in [
        ("\0admin\0root", true),
        ("admin\0admin\0root", true),
        ("a\0admin\0root", false),
    ] {
        let step = logins
            .sasl(&caller, SaslMechanism::Plain)
            .step(message.as_bytes())
            .await;
        assert_eq!(step.is_ok(), is_right, "{message:?}");
    }
    for name in ["", "admin", "ANONYMOUS", "*"] {
        assert_eq!(
            logins.certificate(&caller, name).await,
            Err(DENIED),
            "{name}"
        );
    }
    assert_eq!(
        logins.certificate(&caller, "CN=a").await,
        Ok(login_of("CN=a", None))
    );
}

#[tokio::test]
async fn only_the_bootstrap_user_logs_in_while_users_are_loading() {
    let (logins, users) = start(None).await;
    users
        .add(&caller(), "a", chosen("p"), Vec::new())
        .await
        .expect("added");
    logins.0.core.set_loading_users(true);
    assert_eq!(logins.0.core.readiness().len(), 1);
    assert_eq!(log_in(&logins, "a", "p").await, Err(LoginError::Busy));
    assert_eq!(
        logins.certificate(&caller(), "a").await,
        Err(LoginError::Busy)
    );
    assert!(log_in(&logins, "admin", "root").await.is_ok());
    assert!(scram(&logins, "admin", "root").await.is_ok());
}

#[test]
fn a_claimed_name_is_cut_between_characters() {
    let mut caller = caller();
    claim(&mut caller, &"€".repeat(1000));
    assert_eq!(caller.principal.name(), "€".repeat(CLAIMED_BYTES_MAX / 3));
}
