//! Finds the groups with the most lag. Only a coordinator knows a group and only a leader knows an
//! end, so the groups are compared page by page, up to a bound.

use std::cmp::Reverse;

use mainstem_admin_types::{common::Error, operator::LaggingGroups};
use mainstem_broker_core::{Caller, query::page::Paging};

use crate::Operator;

/// The maximum number of groups in the result.
const LIMIT_MAX: usize = 100;
/// At most this many pages of `PAGE_GROUPS` groups are compared.
const PAGES_MAX: usize = 10;
const PAGE_GROUPS: usize = 1_000;

impl Operator {
    /// Returns the `limit` groups with the most lag among the groups that `caller` may describe,
    /// except dormant ones.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit.
    pub async fn lagging_groups(
        &self,
        caller: &Caller,
        limit: usize,
    ) -> Result<LaggingGroups, Error> {
        if !(1..=LIMIT_MAX).contains(&limit) {
            let text = format!("the limit must be from 1 to {LIMIT_MAX}");
            return Err(Error::Invalid(text));
        }

        let mut paging = Paging {
            cursor: None,
            limit: PAGE_GROUPS,
        };
        let mut items = Vec::new();
        let mut groups = 0;
        let mut complete = true;
        for _ in 0..PAGES_MAX {
            let mut page = self.snapshots(caller, "", &paging).await?;
            groups += page.items.len();
            page.items
                .retain(|snapshot| !snapshot.commits.is_empty() && !snapshot.is_dormant);
            let found = self.with_lag(page.items).await;
            complete &= page.unreachable.is_empty();
            complete &= found.iter().all(|group| group.lag.is_some());

            items.extend(found.into_iter().filter(|group| group.lag > Some(0)));
            // The sort is stable, so groups with equal lag stay in the order of their ids.
            items.sort_by_key(|group| Reverse(group.lag));
            items.truncate(limit);

            paging.cursor = page.next;
            if paging.cursor.is_none() {
                break;
            }
        }

        Ok(LaggingGroups {
            items,
            groups,
            complete: complete && paging.cursor.is_none(),
        })
    }
}
