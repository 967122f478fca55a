//! The option `--offset-gap` of both restores.

use clap::Args;

use super::output;

#[derive(Debug, Args)]
pub(super) struct GapOption {
    /// Skip only this many offsets behind each partition's records. Choose 0 for programs that count
    /// offsets, such as Spark with maxOffsetsPerTrigger. Offsets are then used twice, so a consumer
    /// that keeps its own can miss new records [default: trillions, so that none is used twice].
    #[arg(long, value_name = "N")]
    pub(super) offset_gap: Option<u64>,
}

impl GapOption {
    /// Says what the gap of a finished restore means for programs.
    pub(super) fn explain(&self) {
        output::warn(if self.offset_gap.is_some() {
            "with --offset-gap, new records can get offsets that the old cluster has used; before \
             producers start, restart all consumers, and reset those that keep their own offsets"
        } else {
            "offsets jump by trillions at each partition's first new record; programs that count \
             offsets, such as Spark with maxOffsetsPerTrigger, need a restore with --offset-gap 0"
        });
    }
}
