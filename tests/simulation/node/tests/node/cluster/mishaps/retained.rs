//! Each subscriber ends with the retained value.

use std::time::Duration;

use mainstem_simulation::Dice;

use crate::{
    actors::{Mirror, RETAINED, ROAMER, Roamer},
    cluster::clients::{FINISHES, PAUSE, read},
    node::Door,
};

/// How often subscribers arrive just as the value is replaced.
const RACES: usize = 8;
/// A connect and a publish each take less, unless a packet is lost.
const RACE_US_MAX: u64 = 30_000;

/// Waits until the subscribers have the last values of the log, and still have them after a pause.
pub(super) async fn check(door: &Door, mirrors: &[Mirror]) {
    let env = &door.clients;
    let (began, mut agreed) = (env.now(), 0);
    while agreed < 2 {
        env.sleep(PAUSE / 2).await;
        let records = read(door, RETAINED).await;
        match mirrors.iter().find_map(|it| it.difference(&records)) {
            None => agreed += 1,
            Some(difference) => {
                assert!(env.now() - began < FINISHES, "{difference}");
                agreed = 0;
            }
        }
    }
}

/// Clients subscribe at any node while a value is replaced, and no later value covers up what they miss.
pub(super) async fn race(door: &Door, roamer: &mut Roamer, mut dice: Dice) {
    let env = &door.clients;
    for round in 0..RACES {
        let mirrors = [("x", ROAMER), ("y", ROAMER), ("z", "#")];
        let mirrors =
            mirrors.map(|(name, level)| Mirror::new(&format!("{name}{round}"), level, true));
        let mut mqtt = roamer.replace(door).await;
        let mut delay = || env.sleep(Duration::from_micros(dice.below(RACE_US_MAX)));
        let [x, y, z] = mirrors.each_ref().map(|mirror| {
            let delay = delay();
            Box::pin(async move {
                delay.await;
                mirror.live(door).await;
            })
        });
        let delay = delay();
        let replace = Box::pin(async {
            delay.await;
            let _ = roamer.publish(&mut mqtt).await;
            check(door, &mirrors).await;
        });
        tokio::select! {
            biased;
            () = replace => {}
            _ = async { tokio::join!(x, y, z) } => {}
        }
    }
}
