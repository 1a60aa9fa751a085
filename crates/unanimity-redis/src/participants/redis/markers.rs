//! Finds and expires the commit markers, which are the members of a sorted set.
//!
//! The score of a marker that is kept is its attempt, negated. The newest therefore comes first,
//! and the store needs no further command. Any other marker has a positive score. Invariant: the
//! set is cut down to [`KEPT_MAX`] markers, because it occupies the server's memory.

use std::sync::Arc;

use super::keys::{scan, text_of};
use super::scope::{INTERNAL_PREFIX, Scope};
use super::{Inner, RedisStore};
use crate::base::tasks::SpawnBoxed;
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::participants::markers::{Attempt, Expiry, Marker, Markers};
use crate::participants::{NOT_ATTACHED, StoreReply};

const KEPT_MAX: usize = 100_000;
/// The search for the sets of other journals covers about a million keys.
const SCAN_PAGES_MAX: usize = 1_000;

pub(super) fn score(at: Timestamp) -> String {
    (-at.0).to_string()
}

#[expect(clippy::cast_possible_truncation, reason = "a score is a whole number below 2^53")]
fn time_of(score: &redis::Value) -> Option<Timestamp> {
    let score = match score {
        redis::Value::Double(score) => *score,
        other => text_of(other)?.parse().ok()?,
    };
    Some(Timestamp((-score).max(0.0) as i64))
}

/// Reads `limit` markers up to a time, after skipping the newest ones.
async fn list(
    inner: &Inner,
    set: &str,
    until: Timestamp,
    (skipped, limit): (usize, usize),
) -> Result<Vec<Marker>, String> {
    let mut command = redis::cmd("ZRANGEBYSCORE");
    command.arg(set).arg(score(until)).arg("(0").arg("WITHSCORES");
    let answer = inner.ask(command.arg("LIMIT").arg(skipped).arg(limit)).await?;
    // The third version of the protocol nests each pair.
    let items = answer.as_sequence().unwrap_or_default().iter();
    let flat: Vec<_> =
        items.flat_map(|it| it.as_sequence().unwrap_or(std::slice::from_ref(it))).collect();
    let marker = |[id, time]: &[&redis::Value; 2]| {
        Some(Marker::new(CoordinationId::new(text_of(id)?).ok()?, time_of(time)?))
    };
    Ok(flat.as_chunks().0.iter().filter_map(marker).collect())
}

async fn find(inner: &Inner, scope: &Scope, id: CoordinationId) -> Result<Option<Marker>, String> {
    let score = inner.ask(redis::cmd("ZSCORE").arg(scope.committed()).arg(id.as_str())).await?;
    Ok(time_of(&score).map(|at| Marker::new(id, at)))
}

async fn expire(inner: &Inner, scope: &Scope, expiry: Expiry) -> Result<(), String> {
    let last_kept = list(inner, scope.committed(), Timestamp::NEVER, (KEPT_MAX - 1, 1)).await?;
    let crowded = last_kept.first().map(|it| it.at.min(expiry.before_at_most));
    let before = crowded.map_or(expiry.before, |it| it.max(expiry.before));
    let mut bounds: Vec<_> = expiry.open.iter().map(|it| it.time()).collect();
    bounds.extend([expiry.after, before]);
    bounds.retain(|at| (expiry.after..=before).contains(at));
    bounds.sort_unstable();
    for gap in bounds.windows(2) {
        let [older, newer] = [gap[0], gap[1]].map(|at| format!("({}", score(at)));
        let mut command = redis::cmd("ZREMRANGEBYSCORE");
        inner.ask(command.arg(scope.committed()).arg(newer).arg(older)).await?;
    }
    Ok(())
}

async fn find_stray(inner: &Inner, expiry: &Expiry) -> Result<Option<Timestamp>, String> {
    let (prefix, mut cursor) = (format!("{INTERNAL_PREFIX}committed:"), None);
    let is_stray = |at: &Timestamp| *at > expiry.after && !expiry.open.contains(&Attempt::of(*at));
    for _ in 0..SCAN_PAGES_MAX {
        let page = scan(inner, &prefix, "zset", cursor.as_deref()).await?;
        for set in &page.keys {
            let old = list(inner, set, expiry.before, (0, expiry.open.len() + 1)).await?;
            if let Some(at) = old.iter().map(|it| it.at).find(is_stray) {
                return Ok(Some(at));
            }
        }
        let Some(next) = page.next else { break };
        cursor = Some(next);
    }
    Ok(None)
}

impl RedisStore {
    fn with_markers<T: Send + 'static, F: Future<Output = Result<T, String>> + Send + 'static>(
        &self,
        reply: StoreReply<T>,
        work: impl FnOnce(Arc<Inner>, Arc<Scope>) -> F,
    ) {
        let inner = self.inner.clone();
        let failed = move |inner: &Inner, reason: &str| inner.error("use the markers of", reason);
        let Some(scope) = inner.scope() else {
            return reply.send(Err(failed(&inner, NOT_ATTACHED)));
        };
        let work = work(inner.clone(), scope);
        self.handle.spawn_boxed(async move {
            reply.send(work.await.map_err(|reason| failed(&inner, &reason)));
        });
    }
}

impl Markers for RedisStore {
    fn keeps(&self) -> bool {
        true
    }

    fn find(&self, id: CoordinationId, reply: StoreReply<Vec<Marker>>) {
        self.with_markers(reply, |inner, scope| async move {
            Ok(find(&inner, &scope, id).await?.into_iter().collect())
        });
    }

    fn list(&self, until: Timestamp, limit: usize, reply: StoreReply<Vec<Marker>>) {
        self.with_markers(reply, |inner, scope| async move {
            list(&inner, scope.committed(), until, (0, limit)).await
        });
    }

    /// No later attempt can commit between the two commands, because this id has an open one.
    fn remove(&self, id: CoordinationId, attempt: Attempt, reply: StoreReply<()>) {
        self.with_markers(reply, |inner, scope| async move {
            let found = find(&inner, &scope, id).await?;
            if let Some(Marker { id, .. }) = found.filter(|it| it.attempt == Some(attempt)) {
                inner.ask(redis::cmd("ZREM").arg(scope.committed()).arg(id.as_str())).await?;
            }
            Ok(())
        });
    }

    fn expire(&self, expiry: Expiry, reply: StoreReply<bool>) {
        self.with_markers(reply, |inner, scope| async move {
            let other = expiry.name.as_ref().map(|name| Scope::new(&scope.cluster, name));
            expire(&inner, other.as_ref().unwrap_or(&scope), expiry).await.map(|()| false)
        });
    }

    fn find_stray(&self, expiry: Expiry, reply: StoreReply<Option<Timestamp>>) {
        self.with_markers(reply, |inner, _| async move { find_stray(&inner, &expiry).await });
    }
}
