//! Derives the default scheduler from the number of cores.

use crate::node::{Config, SchedulerKind};

/// The most workers for which Mainstem's own scheduler is the default (decision 0070).
const OWN_SCHEDULER_WORKERS_MAX: usize = 4;

impl Config {
    /// Chooses the scheduler for a node with this number of `workers`, unless the key is set.
    pub fn fit_to_workers(&mut self, workers: usize) {
        let is_default = !self.is_set("mainstem.scheduler");
        if is_default && workers > OWN_SCHEDULER_WORKERS_MAX {
            self.scheduler = SchedulerKind::Tokio;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Sources, load};

    fn scheduler(workers: usize, set: Option<&str>) -> SchedulerKind {
        let flag = set.map(|value| ("mainstem.scheduler".into(), value.into()));
        let sources = Sources {
            flags: flag.into_iter().collect(),
            ..Sources::default()
        };
        let mut config = load(sources).expect("valid");
        config.fit_to_workers(workers);
        config.scheduler
    }

    #[test]
    fn the_default_scheduler_follows_the_workers_and_a_set_one_stays() {
        assert_eq!(scheduler(4, None), SchedulerKind::Mainstem);
        assert_eq!(scheduler(5, None), SchedulerKind::Tokio);
        assert_eq!(scheduler(64, Some("mainstem")), SchedulerKind::Mainstem);
        assert_eq!(scheduler(1, Some("tokio")), SchedulerKind::Tokio);
    }
}
