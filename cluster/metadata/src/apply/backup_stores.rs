//! Applies the command that keeps a cluster the only writer of its backups in an object store.

use uuid::Uuid;

use crate::{command::Applied, image::Image};

/// The maximum number of store claims in the metadata. The least recently used claim is evicted
/// first.
const BACKUP_STORES_MAX: usize = 1024;

/// Applies [`Command::ClaimBackupStore`](crate::Command::ClaimBackupStore).
pub(super) fn claim(image: &mut Image, held: Option<Uuid>, next: Uuid) -> Applied {
    let claims = &mut image.backup_claims;
    if let Some(held) = held {
        claims.retain(|tokens| !tokens.contains(&held));
    }
    if claims.len() == BACKUP_STORES_MAX {
        claims.pop_front();
    }
    claims.push_back([held.unwrap_or(next), next]);
    Applied::BackupStoreClaimed
}
