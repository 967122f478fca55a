//! Derives the node's budget of memory from the limit of its container or machine.

use crate::node::Config;

/// The budget of a node that does not know its limit. It is also the size up to which the budget
/// is a quarter of the limit.
const USUAL_BYTES: u64 = 1 << 30;
/// The smallest budget.
const BYTES_MIN: u64 = 1 << 20;

pub(crate) fn is_budget(text: &str) -> bool {
    text.parse()
        .is_ok_and(|bytes: i64| bytes == 0 || bytes >= BYTES_MIN.cast_signed())
}

impl Config {
    /// Returns the budget of memory for a process that may use `limit_bytes`. Most of the limit
    /// is left to stored state, to the kernel's socket buffers and to the page cache.
    pub fn memory_budget(&self, limit_bytes: Option<u64>) -> usize {
        let share = |limit: u64| (limit / 4).clamp(BYTES_MIN, USUAL_BYTES).max(limit / 16);
        let bytes = match self.memory_bytes {
            0 => limit_bytes.map_or(USUAL_BYTES, share),
            set => set,
        };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_follows_the_limit_unless_it_is_set() {
        let mut config = Config::default();
        let budget = |limit_mib: u64| config.memory_budget(Some(limit_mib << 20)) >> 20;
        let budgets = [512, 4096, 8192, 16_384, 65_536].map(budget);
        assert_eq!(budgets, [128, 1024, 1024, 1024, 4096]);
        config.memory_bytes = 1 << 31;
        assert_eq!(config.memory_budget(Some(1 << 30)), 1 << 31);
        let checked = ["0", "1", "1048575", "1048576", "-1"].map(is_budget);
        assert_eq!(checked, [true, false, false, true, false]);
    }
}
