//! Keys of backups to an object store.

use crate::{
    node::Config,
    table::section,
    tier::{S3Credentials, TierUrl},
    value::{Allowed, Setting, int_from, long_from},
};

section! {
    /// The settings of backups to an object store.
    pub struct BackupConfig, at backup, titled "Backups" {
        /// The store of scheduled backups, the same for all nodes: an existing directory or bucket.
        /// S3 is reached with the `mainstem.tier.s3` keys. Empty: no backups are scheduled.
        "mainstem.backup.url" => url: TierUrl = TierUrl::Default, String,
            Allowed::Any("file:///DIRECTORY, s3://BUCKET, s3://BUCKET/PREFIX, or empty");
        /// Milliseconds from one backup of all topics to the next scheduled one; 0 schedules none.
        "mainstem.backup.interval.ms" => interval_ms: u64 = 86_400_000, Long, long_from(0);
        /// How many of this cluster's scheduled backups are kept.
        "mainstem.backup.keep" => keep: u32 = 7, Int, int_from(1);
        /// The maximum bytes per second that a backup reads and uploads.
        "mainstem.backup.bytes.per.second" => bytes_per_second: u64 = 104_857_600, Long,
            long_from(1);
    }
    also {}
}

impl Config {
    /// Returns a copy of the configuration in which `mainstem.tier.url` points to the backup store:
    /// `url`, or else `mainstem.backup.url`.
    ///
    /// # Errors
    /// The URL is invalid, or S3 credentials are missing. The message omits the URL, which may hold
    /// a secret.
    pub fn with_backup_store(&self, url: Option<&str>) -> Result<Self, &'static str> {
        let given = url.map_or_else(
            || Some(self.backup.url.clone()),
            <TierUrl as Setting>::parse,
        );
        let url = given.filter(|url| *url != TierUrl::Default).ok_or(
            "the store of backups must be file:///DIRECTORY, s3://BUCKET or s3://BUCKET/PREFIX",
        )?;
        let lacks_keys = self.tier.s3_credentials == S3Credentials::Static
            && self.tier.s3_secret_access_key.text().is_none();
        if lacks_keys && matches!(url, TierUrl::S3 { .. }) {
            return Err(
                "s3:// needs mainstem.tier.s3.access.key.id and mainstem.tier.s3.secret.access.key, \
                 or mainstem.tier.s3.credentials = environment",
            );
        }
        let mut config = self.clone();
        config.tier.url = url;
        Ok(config)
    }
}
