//! The command by which a cluster stays the one writer of its backups in a store.

use uuid::Uuid;

use crate::{command::Applied, image::Image};

/// The most stores that the metadata remembers. The one that was used longest ago is forgotten first.
const BACKUP_STORES_MAX: usize = 1024;

/// [`Command::ClaimBackupStore`](crate::Command::ClaimBackupStore).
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
