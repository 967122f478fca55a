//! The scrub of the store, which finds bit rot while brokers may still have a copy. Each node
//! verifies the tiered segments of the partitions that it leads against the digests.
//!
//! The scrub cycles through partitions and offsets in order, at a pace that completes one pass in
//! `mainstem.tier.scrub.interval.ms`. The position is not stored. The scrub begins at a random
//! position, so that restarts favour no segment.

use std::{sync::Arc, time::Duration};

use mainstem_config::TierConfig;
use mainstem_record::{Offset, PartitionId};
use mainstem_tier::{ObjectError, verify_pack};

use super::{
    Tier, Tiering,
    copies::load_manifest,
    upload::{DutyError, round},
};

/// The delay between a node's start and the scrub's start, unless a pass is shorter.
const START_DELAY: Duration = Duration::from_secs(600);
/// The number of consecutive attempts on a segment while the store is up, before the pass skips the
/// segment.
const ATTEMPTS_MAX: u32 = 3;
/// An offset above every real offset.
const END: Offset = Offset(i64::MAX);

struct Scrub {
    tiering: Arc<Tiering>,
    tier: Arc<Tier>,
    /// The position at which the scrub continues. `None` before the first segment.
    place: Option<(PartitionId, Offset)>,
    /// The number of consecutive failed reads.
    failures: u32,
}

/// The result of checking the segment at one offset.
struct ScrubResult {
    /// The offset after the checked range.
    next: Offset,
    /// The size of the segment's batches, or 0 if no segment was found.
    bytes: u64,
    result: Result<(), ObjectError>,
}

/// Returns the minimum time that the scrub spends on `bytes` out of `total`.
fn pause(config: &TierConfig, bytes: u64, total: u64) -> Duration {
    let millis = |per: u64, of: u64| u128::from(bytes) * u128::from(per) / u128::from(of.max(1));
    let of_pass = millis(config.scrub_interval_ms, total.max(bytes));
    let of_rate = millis(1000, config.scrub_bytes_per_second);
    Duration::from_millis(u64::try_from(of_pass.max(of_rate)).unwrap_or(u64::MAX))
}

pub(super) async fn run(tiering: Arc<Tiering>, tier: Arc<Tier>) {
    let env = &tiering.node.env;
    let config = &tiering.node.config.tier;
    let round = round(&tiering.node.config);
    if config.scrub_bytes_per_second == 0 {
        return;
    }

    let interval = Duration::from_millis(config.scrub_interval_ms);
    env.sleep(START_DELAY.min(interval)).await;
    let mut scrub = Scrub {
        tiering: tiering.clone(),
        tier: tier.clone(),
        place: None,
        failures: 0,
    };

    loop {
        tier.wait_up().await;
        let began = env.now();
        // A failure of the store or the metadata is reported elsewhere, and the segment is read again.
        let bytes = scrub.step().await.unwrap_or(0);
        if bytes == 0 {
            env.sleep(round).await;
        }

        loop {
            let total = scrub.led().iter().map(|(_, bytes)| bytes).sum();
            let left = pause(config, bytes, total).saturating_sub(env.now() - began);
            if left.is_zero() {
                break;
            }
            env.sleep(left.min(round)).await;
        }
    }
}

// === impl Scrub ===

impl Scrub {
    /// Returns the led partitions that have tiered records, in order, each with the tiered bytes.
    fn led(&self) -> Vec<(PartitionId, u64)> {
        let image = self.tiering.node.image();
        let led = self.tier.uploads.led().into_iter().filter_map(|id| {
            let record = image.partition(id)?;
            record.tiered_range()?;
            Some((id, record.tier.as_ref()?.bytes))
        });
        led.collect()
    }

    /// Returns the position of the next segment: the current position, or else the start of the
    /// next partition.
    fn next_place(&self) -> Option<(PartitionId, Offset)> {
        let image = self.tiering.node.image();
        let led = self.led();
        let range = |id| image.partition(id)?.tiered_range();
        let Some((id, from)) = self.place else {
            let draw = |count: u64| self.tiering.node.env.random_u64().checked_rem(count);
            let (id, _) = *led.get(draw(led.len() as u64)? as usize)?;
            let range = range(id)?;
            let within = draw(range.end.0.abs_diff(range.start.0))?;
            return Some((id, range.start.plus(within as i64)));
        };
        let is_led = led.iter().any(|(led, _)| *led == id);
        if let Some(range) = range(id).filter(|range| is_led && from < range.end) {
            return Some((id, from.max(range.start)));
        }
        let (next, _) = *led.iter().find(|(led, _)| *led > id).or(led.first())?;
        Some((next, range(next)?.start))
    }

    /// Checks one segment, and returns the segment's size.
    async fn step(&mut self) -> Result<u64, DutyError> {
        let Some((id, from)) = self.next_place() else {
            return Ok(0);
        };

        let mut checked = self.check(id, from).await;
        if let Err(first @ ObjectError::Damaged { .. }) = checked.result.clone() {
            // One bad read does not prove corruption, and a newer manifest may have released the
            // object.
            self.tier.check().await?;
            self.tiering.node.metadata.barrier().await?;
            checked = self.check(id, from).await;
            if checked
                .result
                .as_ref()
                .is_err_and(|second| *second != first)
            {
                return Err(DutyError::Stale);
            }
        }

        match checked.result {
            Ok(()) => self.tier.metrics.scrub_bytes.inc_by(checked.bytes),
            Err(ObjectError::Damaged { key, flaw }) => {
                self.tier.check().await?;
                self.tier.metrics.scrub_bytes.inc_by(checked.bytes);
                self.tier.metrics.damaged.inc();
                tracing::error!(
                    partition = %self.tiering.node.partition_name(id), %key, %flaw,
                    "the scrub found an object in the store corrupt or missing"
                );
                self.tiering.report_tier_damage(key);
            }
            // The store may permanently reject the reads of one object, for example of an archived
            // object.
            Err(error) => {
                self.tier.check().await?;
                self.failures += 1;
                if self.failures < ATTEMPTS_MAX {
                    return Err(error.into());
                }
                tracing::warn!(
                    partition = %self.tiering.node.partition_name(id), offset = %from, %error,
                    "the scrub failed to read from the store; skipping until the next pass"
                );
            }
        }

        (self.place, self.failures) = (Some((id, checked.next)), 0);
        Ok(checked.bytes)
    }

    /// Reads the manifest of the newest image, and verifies the segment that holds `from`, or else
    /// the next segment.
    async fn check(&self, id: PartitionId, from: Offset) -> ScrubResult {
        let image = self.tiering.node.image();
        let store = &**self.tier.unchecked_store();
        let mut next = END;
        let mut bytes = 0;

        let read = async {
            let Some(record) = image.partition(id) else {
                return Ok(());
            };
            let Some(manifest) = load_manifest(store, record).await? else {
                return Ok(());
            };
            // If a page is corrupt, the scrub skips only that page's segments.
            let page = manifest.pages().iter().find(|page| page.end > from);
            next = page.map_or(END, |page| page.end);
            let Some(entry) = manifest.at(from, store).await? else {
                return Ok(());
            };
            (next, bytes) = (entry.end, entry.bytes);
            verify_pack(&self.tiering.node.env, store, &[entry]).await
        };

        let result = read.await;
        ScrubResult {
            next,
            bytes,
            result,
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_config::Config;

    use super::*;

    #[test]
    fn pass_is_spread_over_the_interval_unless_that_exceeds_the_rate() {
        let mut config = Config::default().tier;
        (config.scrub_interval_ms, config.scrub_bytes_per_second) = (100_000, 50);
        let seconds = |bytes, total| pause(&config, bytes, total).as_secs();
        assert_eq!(seconds(100, 1000), 10);
        assert_eq!(seconds(100, 1_000_000), 2);
        assert_eq!(seconds(100, 0), 100);
        assert_eq!(seconds(0, 0), 0);
    }
}
