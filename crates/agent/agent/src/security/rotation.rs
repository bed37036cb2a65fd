//! Spreads a rotation of the join secrets to the servers of all datacenters.
//!
//! The *generation* of the secrets is the number of rotations so far. `herald join-secret -rotate`
//! raises the generation in one server's data directory. Each server announces its generation in a
//! gossip tag, and adopts the highest one that it sees. This needs no leader, and a server that was
//! down catches up when it rejoins.
//!
//! **Invariant**: a server's generation never decreases.

use std::sync::Arc;
use std::time::Duration;

use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;
use herald_gossip::tags::ROTATION;
use herald_pki::{PkiError, Store};
use herald_runtime::retry::FailureLog;
use herald_runtime::task::spawn_blocking;
use herald_types::Member;

/// Interval at which the data directory and the tags are compared.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A generation of the join secrets, and the value of the gossip tag that announces it.
struct Announcement {
    generation: u32,
    tag: String,
}

/// Keeps this server's generation and its tags up to date, until the future is dropped.
pub(super) async fn follow(store: Store, membership: &Membership) {
    let Membership { lan, wan } = membership;
    // Generation 0 counts as announced, because a cluster that has never rotated needs no tag.
    let mut announced = 0;
    let mut failure_log = FailureLog::default();
    loop {
        let pools = std::iter::once(lan).chain(wan);
        let members: Vec<_> = pools.map(Pool::members).collect();
        let store = store.clone();
        let Ok(result) = spawn_blocking(move || adopt_newest(&store, &members, announced)).await
        else {
            return;
        };

        match &result {
            Ok(_) => failure_log.succeeded(|| {
                tracing::info!("following rotations of the join secrets again");
            }),
            Err(error) => failure_log.failed(|| {
                tracing::error!("cannot follow rotations of the join secrets: {error}");
            }),
        }
        if let Ok(Some(Announcement { generation, tag })) = result {
            tracing::info!("the join secrets are at generation {generation}");
            announced = generation;
            if let Err(error) = membership.set_tag(ROTATION, &tag).await {
                tracing::warn!("cannot announce that generation: {error}");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Saves the newest generation that the members of any pool announce, if it is newer than the saved
/// one. `members` has one list for each pool.
///
/// Returns what this server must now announce, or `None` if `announced` is still its generation.
fn adopt_newest(
    store: &Store,
    members: &[Arc<[Member]>],
    announced: u32,
) -> Result<Option<Announcement>, PkiError> {
    let root = store.root_key()?;
    let saved = store.generation()?;
    let mut newest = saved;
    for member in members.iter().flat_map(|pool| pool.iter()) {
        if let Some(tag) = member.tags.get(ROTATION)
            && let Some(generation) = root.read_announcement(tag)
        {
            newest = newest.max(generation);
        }
    }

    if newest > saved {
        store.advance_to(newest)?;
    }
    if newest <= announced {
        return Ok(None);
    }
    Ok(Some(Announcement { generation: newest, tag: root.announce(newest) }))
}
