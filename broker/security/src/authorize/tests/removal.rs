//! The rights of a connection whose user is removed, before anybody has closed it.

use mainstem_broker_core::Caller;

use super::*;
use crate::{
    Authorizer, Login, UserId,
    users::tests::{caller, chosen, start},
};

fn logged_in(name: &str, user_id: Option<UserId>) -> Caller {
    let login = Login {
        principal: Principal::user(name),
        user_id,
        ..Login::anonymous()
    };
    let mut caller = caller();
    login.apply(&mut caller);
    caller
}

#[tokio::test]
async fn a_removed_user_gains_nothing_from_its_removal_or_its_successor() {
    let (core, audit, users) = start().await;
    let (authorizer, admin) = (
        Authorizer::start(&core, &users, &audit),
        logged_in("admin", None),
    );
    let acls = [
        "allow User:* write topic open",
        "deny Role:guest write topic open",
        "allow Role:guest write topic guests",
        "allow Role:ops write topic secret",
    ];
    let created = authorizer.create_acls(&admin, acls.map(acl).to_vec());
    created.await.expect("created");
    let writes = |caller: &Caller| {
        ["open", "guests", "secret"].map(|topic| {
            let over_kafka = authorizer.allows(caller, Operation::Write, Resource::Topic(topic));
            let over_mqtt = authorizer.mqtt_rights(&Subject::of(caller));
            assert_eq!(over_mqtt.may_write(topic, topic), over_kafka, "{topic}");
            over_kafka
        })
    };
    let add = |role: &str| users.add(&admin, "ann", chosen("p"), vec![role.to_owned()]);

    add("guest").await.expect("added");
    let old = logged_in("ann", users.id_of("ann"));
    assert_eq!(writes(&old), [false, true, false]);
    users.remove(&admin, "ann").await.expect("removed");
    assert_eq!(writes(&old), [false; 3]);
    // A certificate logs the name in without a stored user.
    assert_eq!(writes(&logged_in("ann", None)), [false; 3]);
    add("ops").await.expect("added");
    assert_eq!(writes(&old), [false; 3]);
    assert_eq!(
        writes(&logged_in("ann", users.id_of("ann"))),
        [true, false, true]
    );

    assert_eq!(writes(&admin), [true; 3]);
    assert_eq!(
        writes(&logged_in("admin", Some(UserId::REMOVED))),
        [false; 3]
    );

    // A gateway has admitted a successor that this node has not seen yet.
    let ahead = logged_in("ann", Some(UserId(i64::MAX)));
    assert_eq!(writes(&ahead), [true, false, false]);
}
