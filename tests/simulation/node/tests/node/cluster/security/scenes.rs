//! Single situations in a cluster with security.

use mainstem_broker::{
    ErrorCode,
    security::{AclFilter, USERS_TOPIC},
};
use mainstem_metadata::apply::ACLS_MAX;
use mainstem_simulation::HostId;

use super::{
    ANSWERS, HEALS, SPREADS, Secured,
    items::{Kind, allow_read, ask, caller, logs_in, security},
};

#[test]
fn logins_need_neither_the_leader_of_the_users_nor_a_quorum() {
    mainstem_simulation::run(1, |world| async move {
        let secured = Secured::start(&world).await;
        let mut dice = world.dice(9000);
        let (kept, removed) = (secured.enter(Kind::User), secured.enter(Kind::User));
        for (index, adds) in [(kept, true), (removed, true), (removed, false)] {
            assert!(secured.change(&mut dice, index, adds).await);
        }
        secured.sleep(SPREADS).await;
        let image = secured.living()[0].1.broker.image();
        let segments = &image.topic(USERS_TOPIC).unwrap().partitions[0].segments;
        let leader = u16::try_from(segments.last().unwrap().leader.0).unwrap();
        for host in [leader, leader % 3 + 1] {
            secured.run.nodes.borrow_mut().kill(HostId(host));
            for wait in [ANSWERS / 100, ANSWERS * 10] {
                secured.sleep(wait).await;
                for (host, node) in secured.living() {
                    for (index, expected) in [(kept, true), (removed, false)] {
                        let item = secured.entries.borrow()[index].item.clone();
                        let login = |broker| logs_in(broker, item.user, item.password.unwrap());
                        assert_eq!(ask(&node, ANSWERS, login).await, Some(expected), "{host:?}");
                    }
                }
            }
        }
    });
}

mod slow {
    use super::*;

    #[test]
    fn acls_beyond_one_command_are_created_and_beyond_the_limit_none() {
        mainstem_simulation::run(1, |world| async move {
            let secured = Secured::start(&world).await;
            let nodes = secured.living();
            let create = |count: usize, name: String| {
                ask(&nodes[0].1, HEALS, move |broker| async move {
                    let acls = (0..count).map(|user| allow_read(format!("User:{user}"), &name));
                    let authorizer = security(&broker).authorizer();
                    let created = authorizer
                        .create_acls(&caller("admin"), acls.collect())
                        .await;
                    created.map_err(|error| error.code)
                })
            };
            let too_many = create(ACLS_MAX, "t".to_owned()).await;
            assert_eq!(too_many, Some(Err(ErrorCode::InvalidRequest)));
            // Over 8 MiB.
            let name = "n".repeat(4000);
            assert_eq!(create(2200, name.clone()).await, Some(Ok(2200)));
            assert_eq!(create(3, name).await, Some(Ok(0)));
            // At another node, which may not have heard of them yet.
            let deleted = ask(&nodes[1].1, HEALS, |broker| async move {
                let (authorizer, all) = (security(&broker).authorizer(), [AclFilter::default()]);
                let deleted = authorizer.delete_acls(&caller("admin"), &all).await;
                (deleted.unwrap()[0].len(), authorizer.acls(&all[0]).len())
            });
            assert_eq!(deleted.await, Some((1 + 2200, 0)));
        });
    }
}
