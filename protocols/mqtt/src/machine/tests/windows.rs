//! Reading pauses exactly while the broker can open a full window.

use super::*;

#[test]
fn version_5_client_that_ignores_the_receive_maximum_is_slowed_down() {
    let mut steps = Steps::new(options(Version::V5));
    let open = steps.receipt(QoS::ExactlyOnce, 1);
    steps.published(open, Ok(()));
    let first = steps.receipt(QoS::AtLeastOnce, 2);
    steps.receipt(QoS::AtLeastOnce, 3);
    assert!(!steps.machine.wants_publish());
    steps.published(first, Ok(()));
    assert!(steps.machine.wants_publish());
}

#[test]
fn qos_2_has_a_window_of_its_own() {
    let mut steps = Steps::new(Options {
        qos2_unanswered_max: 1,
        ..options(Version::V311)
    });
    let receipt = steps.receipt(QoS::ExactlyOnce, 1);
    assert!(!steps.machine.wants_publish());
    steps.published(receipt, Ok(()));
    assert!(steps.machine.wants_publish());
}

#[test]
fn reading_never_waits_for_a_pubrel_but_waits_for_its_release() {
    for (version, limit) in [(Version::V311, 5), (Version::V5, 3)] {
        let mut steps = Steps::new(options(version));
        for number in 1..=limit {
            let receipt = steps.receipt(QoS::ExactlyOnce, number);
            steps.published(receipt, Ok(()));
            assert!(steps.machine.wants_publish());
        }
        steps.pub_rel(1);
        assert!(!steps.machine.wants_publish());
        steps.step(|machine, effects| machine.released(id(1), true, effects));
        assert!(steps.machine.wants_publish());
        steps.receipt(QoS::ExactlyOnce, 1);
    }
}
