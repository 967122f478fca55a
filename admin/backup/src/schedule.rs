//! Takes scheduled backups. The available broker with the lowest id runs the schedule, and decides
//! from the backups in the store when the next one is due.

use std::{collections::BTreeSet, time::Duration};

use mainstem_admin_types::{
    backup::{BackupState, JobStatus},
    topic_text::TopicText,
};
use mainstem_broker_core::gauges::count;
use mainstem_config::TierUrl;
use mainstem_env::metric;
use mainstem_metadata::Image;
use mainstem_record::BrokerId;
use prometheus::IntGauge;
use uuid::Uuid;

use super::{
    Archive, BackupError,
    overview::Listing,
    take::Wanted,
    writer::{Standing, Writer},
};
use crate::BackupService;

/// The minimum interval at which the backup schedule checks the store for a due backup, which is
/// also the delay before a retry. `LOOK_MS_MAX` is the maximum.
const LOOK_MS_MIN: u64 = 100;
const LOOK_MS_MAX: u64 = 60_000;

pub(super) const PAUSED: &str = "scheduled backups are paused after a restore; `mainstem backup --to` with \
    mainstem.backup.url resumes them";

struct Schedule {
    service: BackupService,
    age: IntGauge,
    interval: IntGauge,
    failing: IntGauge,
    archive: Option<Archive>,
    /// The time of the newest complete backup, or else the time since which a backup has been
    /// wanted.
    since_ms: Option<i64>,
    is_paused: bool,
}

/// Returns the broker that takes the scheduled backups.
pub fn scheduler(image: &Image) -> Option<BrokerId> {
    image
        .brokers
        .values()
        .filter(|broker| broker.roles.broker && broker.is_available())
        .min_by_key(|broker| (broker.sideline.is_some(), broker.id))
        .map(|broker| broker.id)
}

/// Registers the gauges of backups, and starts the task that takes scheduled backups if a schedule
/// is configured.
pub(crate) fn start(service: &BackupService) -> Result<(), prometheus::Error> {
    let core = &service.core;
    let age = metric!(core.registry, IntGauge "mainstem_backup_age_seconds",
        "Age of the newest complete backup of all topics at mainstem.backup.url; 0 unless this \
         node schedules backups"
    )?;
    let interval = metric!(core.registry, IntGauge "mainstem_backup_interval_seconds",
        "mainstem.backup.interval.ms, rounded up; 0 unless this node schedules backups"
    )?;
    let failing = metric!(core.registry, IntGauge "mainstem_backup_failing",
        "1 if the last backup has failed or could not start, as when another machine writes the \
         store; 0 unless this node schedules backups"
    )?;

    if core.config.backup.url == TierUrl::Default || core.config.backup.interval_ms == 0 {
        return Ok(());
    }

    let schedule = Schedule {
        service: service.clone(),
        age,
        interval,
        failing,
        archive: None,
        since_ms: None,
        is_paused: false,
    };
    let stop = core.stop.clone();
    core.spawn("backup schedule", async move {
        stop.run_until_cancelled(schedule.run()).await;
    });
    Ok(())
}

impl Schedule {
    async fn run(mut self) {
        let core = self.service.core.clone();
        let interval_ms = core.config.backup.interval_ms;
        let pause = Duration::from_millis((interval_ms / 10).clamp(LOOK_MS_MIN, LOOK_MS_MAX));
        loop {
            core.env.sleep(pause).await;
            if !self.is_wanted_here() {
                self.since_ms = None;
                self.age.set(0);
                self.interval.set(0);
                self.failing.set(0);
                self.service.job.set_failed_start(None);
                self.service.job.set_fault(None);
                continue;
            }

            // The gauge is set before the check, because the check retries a failed backup
            // immediately.
            let newest = self.service.job.newest().unwrap_or_default();
            if newest.step.is_none() {
                self.failing.set(newest.error.is_some().into());
            }

            let failure = self.look().await.err().map(|error| {
                tracing::warn!(%error, "failed to start the scheduled backup");
                self.failing.set(1);
                let text =
                    TopicText::plain("failed to start the scheduled backup: ").then(error.text());
                self.service.job.set_fault(Some(text.clone()));
                JobStatus {
                    id: Uuid::from_bytes(core.env.random_uuid()),
                    error: Some(text.to_string()),
                    marked_texts: vec![text],
                    ..JobStatus::default()
                }
            });
            self.service.job.set_failed_start(failure);

            let now_ms = core.env.wall_ms();
            let age_ms = now_ms.saturating_sub(*self.since_ms.get_or_insert(now_ms));
            self.age.set(age_ms.max(0) / 1000);
            self.interval.set(count(interval_ms.div_ceil(1000)));
        }
    }

    /// Whether this node should take scheduled backups. A cluster without topics may be waiting for
    /// a restore, and must not add an empty backup.
    fn is_wanted_here(&self) -> bool {
        let core = &self.service.core;
        let image = self.service.core.image();
        scheduler(&image) == Some(core.node_id())
            && image
                .topics_by_id
                .values()
                .any(|topic| !topic.is_brokers_own())
    }

    async fn look(&mut self) -> Result<(), BackupError> {
        let core = &self.service.core;
        let image = self.service.core.image();
        // This is read before the listing, because a job that ends during the listing may be
        // missing from the result.
        let is_busy = self.service.job.is_running();
        let archive = match self.archive.take() {
            Some(archive) => archive,
            None => self.service.archive(None)?,
        };
        let archive = self.archive.insert(archive);

        // Another machine's backups must not be mistaken for this machine's.
        let writer = Writer::new(core, archive);
        let standing = writer.standing().await?;
        if standing == Standing::Foreign {
            return writer.check().await;
        }
        let is_usurped = standing == Standing::Usurped;

        let (backups, damage) = archive.list(Some(&image.cluster_id), None).await?;
        let newest = backups
            .iter()
            .rev()
            .find(|backup| backup.info.topics.is_empty());
        let newest_ms = newest.map(|backup| backup.info.time_ms);
        let complete = backups
            .iter()
            .rev()
            .find(|backup| backup.info.is_complete());
        self.since_ms = complete.map(|backup| backup.info.time_ms).or(self.since_ms);

        let listing = Listing::new(&image, backups, damage, standing);
        let is_paused = listing.is_paused;
        if is_paused && !self.is_paused {
            tracing::warn!("{PAUSED}");
        }
        self.is_paused = is_paused;

        let interval_ms = Some(core.config.backup.interval_ms);
        let fault = match self.service.judge(&listing, interval_ms) {
            // The first backup is due, and either arrives or fails.
            (BackupState::Good | BackupState::None, _) => None,
            (state, reason) => Some(state.mark(&reason)),
        };
        self.service.job.set_fault(fault);

        // A backup is also due if the clock has been set back by the interval.
        let is_old =
            |time_ms: i64| core.env.wall_ms().abs_diff(time_ms) >= core.config.backup.interval_ms;
        if !is_paused && !is_busy && (is_usurped || newest_ms.is_none_or(is_old)) {
            let wanted = Wanted {
                topics: BTreeSet::new(),
                scheduled: true,
                takes_over: false,
            };
            self.service.spawn_backup(None, wanted)?;
        }
        Ok(())
    }
}
