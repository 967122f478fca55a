//! Applies the commands that record the cluster's time, clock steps and downtimes.

use super::security;
use crate::{
    command::{Applied, ApplyError},
    image::{CLOCK_STEPS_MAX, Image},
};

/// Applies [`Command::RecordClock`](crate::Command::RecordClock).
pub(super) fn record(
    image: &mut Image,
    expected_steps: u64,
    stepped_from_ms: Option<i64>,
    now_ms: i64,
) -> Result<Applied, ApplyError> {
    if image.clock.steps_total != expected_steps {
        return Ok(Applied::ClockRecorded);
    }
    if let Some(from_ms) = stepped_from_ms {
        // Each ban keeps its remaining duration across the step.
        let moved: Vec<_> = image
            .security
            .bans
            .iter()
            .filter_map(|(target, until_ms)| {
                let left_ms = (*until_ms)?.saturating_sub(from_ms);
                Some((target.clone(), Some(now_ms.saturating_add(left_ms))))
            })
            .collect();
        if !moved.is_empty() {
            security::replace_bans(image, &moved, &[], i64::MIN)?;
        }
        if image.clock.steps.len() == CLOCK_STEPS_MAX {
            image.clock.steps.pop_front();
        }
        image.clock.steps.push_back((from_ms, now_ms));
        image.clock.steps_total += 1;
    }
    image.clock.seen_ms = Some(now_ms);
    Ok(Applied::ClockRecorded)
}

/// Applies [`Command::RecordDowntime`](crate::Command::RecordDowntime). The start becomes the last
/// recorded time, so the commands of nodes that have started together record one downtime.
pub(super) fn record_downtime(image: &mut Image, expected_steps: u64, started_ms: i64) -> Applied {
    let clock = &mut image.clock;
    if clock.steps_total == expected_steps
        && let Some(downtime) = clock.downtime_until(started_ms)
    {
        if clock.downtimes.len() == CLOCK_STEPS_MAX {
            clock.downtimes.pop_front();
        }
        clock.downtimes.push_back(downtime);
        clock.seen_ms = Some(started_ms);
    }
    Applied::ClockRecorded
}

/// Applies [`Command::RestoreClockSteps`](crate::Command::RestoreClockSteps). A resumed restore
/// changes nothing.
pub(super) fn restore(image: &mut Image, steps: &[(i64, i64)], now_ms: i64) -> Applied {
    let clock = &mut image.clock;
    let is_known = |last| clock.steps.iter().any(|step| step == last);
    if steps.last().is_none_or(is_known) {
        return Applied::ClockRecorded;
    }
    // The restored steps must not move any clock, so only an added step of length 0 counts as new.
    // That step makes every node read the list again.
    let own = clock.steps.iter().copied().chain([(now_ms, now_ms)]);
    let all: Vec<_> = steps.iter().copied().chain(own).collect();
    let forgotten = all.len().saturating_sub(CLOCK_STEPS_MAX);
    clock.steps = all.into_iter().skip(forgotten).collect();
    clock.steps_total += 1;
    clock.seen_ms = Some(now_ms);
    Applied::ClockRecorded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FeatureLevel, security::BanTarget, snapshot};

    #[test]
    fn a_step_is_recorded_once_moves_the_ends_of_bans_and_outlasts_a_snapshot() {
        let mut image = Image {
            version: 1,
            feature_level: FeatureLevel::V4,
            ..Image::default()
        };
        let banned = BanTarget::User("mallory".into());
        security::alter_bans(&mut image, &[(banned.clone(), Some(150))], &[], 100).expect("ban");
        for _proposer in 0..2 {
            record(&mut image, 0, Some(110), 9_000).expect("recorded");
        }
        assert_eq!(Vec::from_iter(image.clock.steps.clone()), [(110, 9_000)]);
        assert_eq!(image.security.bans[&banned], Some(9_040));
        let bytes = snapshot::encode(&image).expect("encode");
        assert_eq!(snapshot::decode(&bytes).expect("decode"), image);
    }

    #[test]
    fn a_long_downtime_is_recorded_once_and_keeps_its_place_among_the_steps() {
        const DAY: i64 = 86_400_000;
        let mut image = Image {
            version: 1,
            feature_level: FeatureLevel::V8,
            ..Image::default()
        };
        record(&mut image, 0, None, 0).expect("recorded");
        record_downtime(&mut image, 0, DAY);
        record_downtime(&mut image, 1, 9 * DAY);
        assert!(image.clock.downtimes.is_empty(), "too short, or stale");

        for started_ms in [9 * DAY, 9 * DAY + 500, 20 * DAY] {
            record_downtime(&mut image, 0, started_ms);
        }
        record(&mut image, 0, Some(21 * DAY), 2 * DAY).expect("recorded");
        record_downtime(&mut image, 1, 7 * DAY);
        restore(&mut image, &[(-5, -4)], 8 * DAY);

        let expected = [
            (-5, -4),
            (DAY, 9 * DAY),
            (10 * DAY, 20 * DAY),
            (21 * DAY, 2 * DAY),
            (3 * DAY, 7 * DAY),
            (8 * DAY, 8 * DAY),
        ];
        assert_eq!(image.clock.steps_and_downtimes(), expected);
        let bytes = snapshot::encode(&image).expect("encode");
        assert_eq!(snapshot::decode(&bytes).expect("decode"), image);
    }
}
