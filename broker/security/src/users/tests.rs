//! Users over a real log and metadata in memory.

use std::time::Duration;

use mainstem_broker_core::{
    Caller, ErrorCode, Protocol, coordinator::ReplayRecord, testing as node,
};
use mainstem_record::PartitionId;

use super::{credential::Credentials, imported::tests::SHA512, local::PARTITION, record::Key, *};

pub(crate) fn caller() -> Caller {
    Caller::anonymous(Protocol::Admin, ([127, 0, 0, 1], 1).into(), "")
}

pub(crate) async fn start() -> (Arc<Core>, Audit, Users) {
    let (core, _, _) = node::start().await;
    let audit = Audit::start(&core).expect("an audit log");
    let users = Users::start(&core, &audit).await.expect("users");
    assert!(users.is_loaded());
    (core, audit, users)
}

/// With the password `correct horse`.
pub(crate) fn imported(name: &str) -> ImportedUser {
    ImportedUser {
        name: name.to_owned(),
        hash: SHA512.to_owned(),
    }
}

pub(crate) fn chosen(password: &str) -> NewPassword {
    NewPassword::Chosen(password.to_owned())
}

fn code<T>(result: Result<T, crate::AdminError>) -> ErrorCode {
    result.err().map_or(ErrorCode::None, |error| error.code)
}

fn upsert(mechanism: ScramMechanism, iterations: i32) -> ScramChange {
    ScramChange::Upsert {
        mechanism,
        iterations,
        salt: vec![1],
        salted_password: vec![2; mechanism.key_bytes()],
    }
}

#[tokio::test]
async fn a_change_holds_when_it_returns_and_a_name_given_again_is_another_user() {
    let ((_core, _, users), caller) = (start().await, caller());
    let roles = || vec!["s".to_owned(), "r".to_owned(), "s".to_owned()];
    users
        .add(&caller, "a", chosen("p"), roles())
        .await
        .expect("added");
    let (id, version) = (users.id_of("a").expect("stored"), users.version());
    assert_eq!((users.roles("a").join(","), version), ("r,s".to_owned(), 1));
    assert_eq!(
        code(users.add(&caller, "a", chosen("q"), roles()).await),
        ErrorCode::DuplicateResource
    );

    users
        .set_password(&caller, "a", NewPassword::Generate, None)
        .await
        .expect("changed");
    assert_eq!((users.id_of("a"), users.roles("a").len()), (Some(id), 2));
    assert!(users.version() > version);
    assert!(!users.is_removed("a", id) && !users.is_removed("b", UserId(id.0 + 100)));

    let version = users.version();
    users.remove(&caller, "a").await.expect("removed");
    assert!(users.is_removed("a", id) && users.version() > version);
    assert_eq!(
        code(users.remove(&caller, "a").await),
        ErrorCode::ResourceNotFound
    );
    assert_eq!(
        code(users.set_password(&caller, "a", chosen("p"), None).await),
        ErrorCode::ResourceNotFound
    );
    users
        .add(&caller, "a", chosen("p"), Vec::new())
        .await
        .expect("added");
    assert!(users.is_removed("a", id));
}

#[tokio::test]
async fn losing_the_last_credential_revokes_but_a_user_without_one_keeps_its_id() {
    let ((_core, _, users), caller) = (start().await, caller());
    users
        .add(&caller, "a", chosen("p"), Vec::new())
        .await
        .expect("added");
    for is_revoked in [true, false] {
        let (id, roles) = (
            users.id_of("a").expect("stored"),
            vec![is_revoked.to_string()],
        );
        users
            .set_password(&caller, "a", NewPassword::None, Some(roles))
            .await
            .expect("changed");
        assert_eq!(users.is_removed("a", id), is_revoked);
    }
}

#[tokio::test]
async fn bad_names_roles_and_passwords_and_the_bootstrap_user_are_rejected() {
    let ((_core, _, users), caller) = (start().await, caller());
    let long = "x".repeat(mainstem_config::PASSWORD_BYTES_MAX + 1);
    for (name, password, role) in [
        ("", "p", "r"),
        ("ANONYMOUS", "p", "r"),
        ("*", "p", "r"),
        ("a\n", "p", "r"),
        (&long[..=USER_NAME_BYTES_MAX], "p", "r"),
        ("a", "", "r"),
        ("a", &long[..], "r"),
        ("a", "p", ""),
        ("a", "p", "*"),
    ] {
        let added = users.add(&caller, name, chosen(password), vec![role.to_owned()]);
        assert_eq!(
            code(added.await),
            ErrorCode::InvalidRequest,
            "{name:?} {role:?}"
        );
    }
    let added = users.add(&caller, "admin", chosen("p"), Vec::new()).await;
    assert_eq!(code(added), ErrorCode::ClusterAuthorizationFailed);
    for last in ["admin", "a", "*"] {
        assert!(
            users
                .import(&caller, vec![imported("a"), imported(last)], None)
                .await
                .is_err()
        );
    }
    assert_eq!(users.list(None, 10), []);
}

#[tokio::test]
async fn scram_changes_are_all_or_nothing_and_the_last_deletion_removes_the_user() {
    use ScramMechanism::{Sha256, Sha512};
    let ((_core, _, users), caller) = (start().await, caller());
    let delete = |mechanism| ScramChange::Delete { mechanism };
    let both = [(Sha256, 4096), (Sha512, 16_384)];
    for (changes, expected, left) in [
        (vec![upsert(Sha512, 16_384)], ErrorCode::None, &both[1..]),
        (
            vec![delete(Sha512), delete(Sha256)],
            ErrorCode::ResourceNotFound,
            &both[1..],
        ),
        (
            vec![upsert(Sha256, 4095)],
            ErrorCode::UnacceptableCredential,
            &both[1..],
        ),
        (
            vec![upsert(Sha256, 16_385)],
            ErrorCode::UnacceptableCredential,
            &both[1..],
        ),
        (
            vec![upsert(Sha256, 4096), delete(Sha512)],
            ErrorCode::DuplicateResource,
            &both[1..],
        ),
        (vec![upsert(Sha256, 4096)], ErrorCode::None, &both[..]),
        (vec![delete(Sha512)], ErrorCode::None, &both[..1]),
    ] {
        assert_eq!(
            code(users.alter_scram(&caller, "a", changes).await),
            expected
        );
        assert_eq!(users.get("a").expect("stored").scram, left);
    }
    users
        .alter_scram(&caller, "a", vec![delete(Sha256)])
        .await
        .expect("deleted");
    assert_eq!(users.get("a"), None);
}

#[tokio::test]
async fn a_late_upgrade_brings_back_neither_a_user_nor_a_password() {
    let ((core, _, users), caller) = (start().await, caller());
    let names = ["removed", "changed", "again", "kept"];
    users
        .import(&caller, names.map(imported).into(), None)
        .await
        .expect("imported");
    let verified = names.map(|name| users.stored(name).expect("stored").record);
    users.remove(&caller, "removed").await.expect("removed");
    users
        .set_password(&caller, "changed", chosen("new"), None)
        .await
        .expect("changed");
    users.remove(&caller, "again").await.expect("removed");
    users
        .import(&caller, vec![imported("again")], None)
        .await
        .expect("imported");

    let old = Credentials::derive(b"correct horse", &*core.env.random);
    for (name, verified) in names.into_iter().zip(&verified) {
        assert_eq!(
            users.upgrade(name, verified, &old).await.is_ok(),
            name == "kept"
        );
        let present = users.stored(name).map(|user| user.record.credentials);
        assert_eq!(present.as_ref() == Some(&old), name == "kept");
    }
}

#[tokio::test]
async fn of_concurrent_creations_one_wins_and_a_concurrent_removal_stands() {
    let ((_core, _, users), caller) = (start().await, caller());
    for round in 0..20 {
        let name = round.to_string();
        let add = |role: &str| users.add(&caller, &name, NewPassword::None, vec![role.to_owned()]);
        let (first, second) = tokio::join!(add("first"), add("second"));
        assert_ne!(first.is_ok(), second.is_ok());
        assert_eq!(users.roles(&name) == ["first"], first.is_ok());
        let change = users.set_password(&caller, &name, NewPassword::None, Some(Vec::new()));
        let (removed, _) = tokio::join!(users.remove(&caller, &name), change);
        assert_eq!((removed, users.get(&name)), (Ok(()), None));
    }
}

#[tokio::test]
async fn another_copy_loads_the_same_users_ids_and_false_salts() {
    let ((core, audit, users), caller) = (start().await, caller());
    users
        .add(&caller, "0007", NewPassword::None, vec!["r".to_owned()])
        .await
        .expect("added");
    let id = users.id_of("0007");
    let many = (0..2500).map(|number| imported(&format!("{number:04}")));
    users
        .import(&caller, many.collect(), None)
        .await
        .expect("imported");
    let topic = core.image().topic(USERS_TOPIC).expect("created").id;
    let partition = PartitionId {
        topic,
        index: PARTITION,
    };
    core.partitions
        .roll(partition, node::active(&core, partition))
        .await
        .expect("rolled");
    users.remove(&caller, "0008").await.expect("removed");

    let other = Users::start(&core, &audit).await.expect("users");
    assert_eq!(other.list(None, usize::MAX), users.list(None, usize::MAX));
    assert_eq!(other.list(None, usize::MAX).len(), 2499);
    assert_eq!((other.id_of("0007"), other.roles("0007").len()), (id, 1));
    let salt = |users: &Users, name| users.false_salt(ScramMechanism::Sha256, name);
    assert_eq!(salt(&other, "x"), salt(&users, "x"));
    assert_ne!(salt(&other, "x"), salt(&other, "y"));
    assert!(other.0.local.secret.get().is_some());
}

#[tokio::test]
async fn a_copy_within_compacted_segments_takes_no_missing_user_for_removed() {
    let (local, sealed_end) = (LocalCopy::new(false), Offset(100));
    let key = Key::User("gone").encode();
    local.apply(&ReplayRecord {
        batch: mainstem_broker_core::coordinator::BatchKind::Plain,
        offset: Offset(20),
        timestamp: mainstem_record::TimestampMs(0),
        key: &key,
        value: None,
    });
    local.advance(Offset(50), sealed_end);
    assert!(!local.is_removed("changed-later", UserId(10)));
    let version = local.version();
    local.advance(sealed_end, sealed_end);
    assert!(local.is_removed("gone", UserId(11)) && local.version() > version);
    local.advance(Offset(70), sealed_end);
    let env = mainstem_env::Env::real();
    assert!(
        env.timeout(Duration::ZERO, local.reach(sealed_end))
            .await
            .is_ok()
    );
}
