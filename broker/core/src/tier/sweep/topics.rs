//! The controller's task that deletes the objects of deleted topics.
//!
//! An upload that was in flight during a topic's deletion may still create an object. So the
//! topic's id stays in the metadata until the prefix is still empty one sweep interval after being
//! emptied.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_metadata::Command;
use mainstem_record::TopicId;
use mainstem_tier::Key;

use super::{
    deletions::{batch, delete},
    list,
    survey::Orphans,
};
use crate::tier::{
    Tier, Tiering,
    upload::{Backoff, DutyError, round},
};

/// The controller's progress with a deleted topic. A new controller starts over.
#[derive(Default)]
struct DeletionProgress {
    due: Duration,
    /// True if the prefix was empty one sweep interval before `due`.
    was_emptied: bool,
    backoff: Backoff,
}

/// Empties the prefixes of deleted topics while this node is the controller.
pub(in crate::tier) async fn empty_deleted_topics(tiering: Arc<Tiering>, tier: Arc<Tier>) {
    let node = &tiering.node;
    let mut changes = node.metadata.changes();
    let mut leadership = node.metadata.leadership();
    let mut topics = BTreeMap::<TopicId, DeletionProgress>::new();

    loop {
        tier.wait_up().await;
        changes.mark_unchanged();
        let deleted = node.image().tier.deleted_topics.clone();
        topics.retain(|id, _| deleted.contains(id));

        let mut next = node.env.now().saturating_add(round(&node.config));
        for id in &deleted {
            if !leadership.borrow_and_update().leads || tier.store().is_err() {
                break;
            }
            let progress = topics.entry(*id).or_default();
            if progress.due <= node.env.now() {
                let pause = visit(&tiering, &tier, *id, progress).await;
                progress.due = node.env.now().saturating_add(pause);
            }
            next = next.min(progress.due);
        }

        // The only metadata change that matters is a change of the deleted topics.
        let deletion = changes.wait_for(|_| !node.image().tier.deleted_topics.ptr_eq(&deleted));
        let is_closed = tokio::select! {
            biased;
            is_closed = async { deletion.await.is_err() } => is_closed,
            changed = leadership.changed() => changed.is_err(),
            () = node.env.sleep(next.saturating_sub(node.env.now())) => false,
        };
        if is_closed {
            return;
        }
    }
}

/// Deletes the objects of a deleted topic. Returns the pause until the topic's next visit.
async fn visit(
    tiering: &Tiering,
    tier: &Tier,
    id: TopicId,
    progress: &mut DeletionProgress,
) -> Duration {
    let config = &tiering.node.config.tier;
    let visited = async {
        let doomed = objects_of(tier, id).await?;
        let has_more = doomed.has_more;
        if progress.was_emptied && doomed.names.is_empty() {
            let forget = Command::ForgetTieredTopic { id };
            tiering.node.metadata.propose(forget).await?;
        }

        progress.was_emptied = false;
        delete_all(tier, doomed).await?;
        tier.store()?.prune(&Key::topic_prefix(id)).await?;
        progress.was_emptied = !has_more;
        Ok::<_, DutyError>(())
    };

    match visited.await {
        Ok(()) if progress.was_emptied => Duration::from_millis(config.sweep_interval_ms),
        Ok(()) => Duration::ZERO,
        Err(error) => {
            tracing::warn!(
                topic_id = %id.0, %error,
                "failed to delete the objects of a deleted topic; will retry"
            );
            let max = Duration::from_millis(config.retry_backoff_ms_max);
            progress.backoff.next(max)
        }
    }
}

async fn objects_of(tier: &Tier, id: TopicId) -> Result<Orphans, DutyError> {
    tier.check().await?;
    let mut doomed = Orphans::default();
    let prefix = Key::topic_prefix(id);
    list(&**tier.store()?, &prefix, |name, _| doomed.add(name)).await?;
    Ok(doomed)
}

/// Deletes the objects. All manifests go first, so that a restore never brings back a topic that
/// lacks packs.
async fn delete_all(tier: &Tier, mut doomed: Orphans) -> Result<(), DutyError> {
    while !doomed.names.is_empty() {
        let batch = batch(doomed.names.iter());
        delete(&**tier.store()?, &batch).await?;
        for name in &batch {
            doomed.names.remove(name);
        }
    }
    Ok(())
}
