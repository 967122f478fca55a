use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use super::*;
use crate::{Random, SeededRandom};

const SHARE_BYTES: usize = 1 << 20;

fn share() -> MemoryShare {
    Memory::new(PARTS * SHARE_BYTES).share(MemoryKind::Login)
}

fn granted(wait: &mut MemoryWait) -> Option<MemoryLease> {
    match Pin::new(wait).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(lease) => Some(lease),
        Poll::Pending => None,
    }
}

#[test]
fn shares_add_up_to_the_budget_and_caches_get_what_is_left() {
    assert_eq!(
        MemoryKind::ALL.map(MemoryKind::parts).iter().sum::<usize>(),
        PARTS
    );
    let memory = Memory::new(3200);
    let mut cached = memory
        .share(MemoryKind::Cache)
        .try_take(3200)
        .expect("all is free");
    let input = memory
        .share(MemoryKind::Input)
        .try_take(600)
        .expect("its own share");
    assert_eq!(cached.share().excess(), 600);
    cached.set(2600);
    assert_eq!((cached.share().excess(), memory.used()), (0, 3200));
    drop((cached, input));
    assert_eq!(memory.used(), 0);
}

#[test]
fn one_request_of_any_size_is_served_and_small_ones_pass_the_next() {
    let share = share();
    let half = share.try_take(SHARE_BYTES / 2).expect("free");
    let huge = granted(&mut share.take(10 * SHARE_BYTES)).expect("the overdraft");
    let mut second = share.take(SHARE_BYTES);
    assert!(granted(&mut second).is_none() && share.is_pressed());
    assert_eq!(half.room(), 0);
    assert!(share.try_take(SMALL_BYTES_MAX + 1).is_none());
    assert!(share.try_take(SMALL_BYTES_MAX).is_some());
    drop(huge);
    assert!(granted(&mut second).is_some_and(|lease| lease.is_overdrawn()));
}

#[test]
fn request_that_leaves_lets_the_next_one_in() {
    let share = share();
    let _held = [SHARE_BYTES / 2, SHARE_BYTES].map(|bytes| granted(&mut share.take(bytes)));
    let (first, mut second) = (share.take(SHARE_BYTES), share.take(SHARE_BYTES / 2));
    assert!(granted(&mut second).is_none());
    drop(first);
    assert!(granted(&mut second).is_some());
    assert!(!share.has_waiters());
}

#[test]
fn heavy_holders_pause_while_light_ones_go_on() {
    let share = share();
    let mut heavy = [(); 7].map(|()| share.lease());
    while heavy
        .iter_mut()
        .filter_map(|lease| lease.try_grow(100).then_some(()))
        .count()
        > 0
    {}
    assert!(
        heavy
            .iter()
            .all(|lease| lease.bytes().abs_diff(SHARE_BYTES / 8) < 1000)
    );
    let mut light = share.lease();
    assert!((0..100).all(|_| light.try_grow(100)));
}

#[test]
fn random_use_stays_within_one_overdraft_and_every_request_is_served() {
    let random = SeededRandom::new(1);
    let below = |end: usize| {
        let mut bytes = [0; 4];
        random.fill(&mut bytes);
        u32::from_le_bytes(bytes) as usize % end
    };
    let share = share();
    let (mut waits, mut leases) = (Vec::new(), Vec::<MemoryLease>::new());
    for step in 0.. {
        let bytes = 1 + below((2 * SHARE_BYTES) >> below(12));
        let held = (!leases.is_empty()).then(|| below(leases.len()));
        match (if step < 20_000 { below(8) } else { 7 }, held) {
            (0..=2, _) => waits.push(share.take(bytes)),
            (3, _) if !waits.is_empty() => drop(waits.swap_remove(below(waits.len()))),
            (4, Some(held)) => _ = leases[held].try_grow(bytes),
            (5, Some(held)) => {
                let part = leases[held].split(bytes);
                leases[0].merge(part);
            }
            (_, Some(held)) => drop(leases.swap_remove(held)),
            _ if step >= 20_000 => break,
            _ => {}
        }
        waits.retain_mut(|wait| granted(wait).map(|lease| leases.push(lease)).is_none());
        assert_eq!(
            share.used(),
            leases.iter().map(MemoryLease::bytes).sum::<usize>()
        );
        assert!(share.used() <= 3 * SHARE_BYTES);
    }
    assert!(waits.is_empty() && !share.has_waiters());
    assert_eq!(share.used(), 0);
}
