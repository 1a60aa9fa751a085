//! Lets one round at a time clear a store and remove its coordinations.
//!
//! A store forgets a coordination by its id. If another round removed the id in the meantime, a
//! slow one would delete the records of a new request with that id. A round therefore notes a
//! *claim* for each store in the journal, which is all that services and commands have in common.
//!
//! Invariants: a round writes its claim before it reads the others, so at least one of two sees the
//! other. A claim lasts until the store has responded, or the journal takes its process for dead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::clock::now;
use crate::base::reply::{Reply, answer_of};
use crate::base::sync::lock;
use crate::engine::planted::Bug;
use crate::journal::{Journal, JournalError, NoteChange, NoteList, OwnerState};
use crate::model::ids::{InstanceId, StoreName};
use crate::protocol::retention_schedule::CLAIM_PREFIX;

/// The mean time between two attempts to claim a store.
const POLL: Duration = Duration::from_millis(50);

/// The keys of this process's claims. Any other note of its instance is one that it could not
/// delete. The services of a cluster node share their instance.
static CLAIMED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
static CLAIMS: AtomicU64 = AtomicU64::new(0);

/// The note `CLAIM_PREFIX NUMBER INSTANCE STORE`, whose value is the instance.
pub(super) struct Claim {
    key: String,
    journal: Arc<dyn Journal>,
}

impl Claim {
    fn new(journal: &Arc<dyn Journal>, store: &StoreName) -> Self {
        let number = CLAIMS.fetch_add(1, Ordering::Relaxed);
        let key = format!("{CLAIM_PREFIX}{number} {} {store}", journal.instance());
        lock(&CLAIMED).insert(key.clone());
        Self { key, journal: Arc::clone(journal) }
    }

    fn parse((key, instance): &(String, String)) -> Option<(&String, InstanceId, StoreName)> {
        let store = key.split_once(&format!(" {instance} "))?.1;
        Some((key, InstanceId::new(instance).ok()?, StoreName::new(store).ok()?))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&CLAIMED).remove(&self.key);
        let change = NoteChange { put: Vec::new(), delete: vec![std::mem::take(&mut self.key)] };
        // After an error, this process's next round deletes it.
        self.journal.notes(change, CLAIM_PREFIX, Reply::new(drop));
    }
}

/// The claims of one round.
pub(super) struct Turn {
    journal: Arc<dyn Journal>,
    claims: BTreeMap<StoreName, Arc<Claim>>,
    /// The stores that the round goes without.
    missed: BTreeSet<StoreName>,
    /// How long it waits for other rounds.
    patience: Duration,
}

impl Turn {
    pub(super) fn new(journal: Arc<dyn Journal>, patience: Duration) -> Self {
        Self { journal, claims: BTreeMap::new(), missed: BTreeSet::new(), patience }
    }

    pub(super) fn claim_of(&self, store: &StoreName) -> Option<Arc<Claim>> {
        self.claims.get(store).cloned()
    }

    pub(super) fn missed(&self) -> &BTreeSet<StoreName> {
        &self.missed
    }

    pub(super) fn give_up(&mut self, store: &StoreName) {
        self.claims.remove(store);
        self.missed.insert(store.clone());
    }

    /// Tries to claim these stores too. Returns whether any was new, in which case what was read
    /// before may be out of date.
    pub(super) async fn extend(
        &mut self,
        mut wanted: BTreeSet<StoreName>,
    ) -> Result<bool, JournalError> {
        wanted.retain(|it| !self.claims.contains_key(it) && !self.missed.contains(it));
        if wanted.is_empty() {
            return Ok(false);
        }
        let deadline = tokio::time::Instant::now() + self.patience;
        loop {
            let is_last = tokio::time::Instant::now() >= deadline;
            let busy = self.confirm(Vec::new()).await?;
            if is_last || busy.is_disjoint(&wanted) {
                let mut put = Vec::new();
                for store in wanted.difference(&busy) {
                    let claim = Claim::new(&self.journal, store);
                    put.push((claim.key.clone(), self.journal.instance().to_string()));
                    self.claims.insert(store.clone(), Arc::new(claim));
                }
                let busy = &self.confirm(put).await? | &busy;
                if is_last || busy.is_disjoint(&wanted) {
                    wanted.intersection(&busy).for_each(|store| self.give_up(store));
                    return Ok(true);
                }
                self.claims.retain(|store, _| !wanted.contains(store));
            }
            // Two rounds that have both withdrawn must not meet again.
            let jitter = Duration::from_micros(now().0.unsigned_abs() % 1_000 * 50);
            tokio::time::sleep(POLL / 2 + jitter).await;
        }
    }

    /// Writes these notes, gives up the claims that the journal no longer has, and deletes those of
    /// dead processes. Returns the stores that other rounds claim.
    pub(super) async fn confirm(
        &mut self,
        put: NoteList,
    ) -> Result<BTreeSet<StoreName>, JournalError> {
        let journal = Arc::clone(&self.journal);
        let update = |change| answer_of(|reply| journal.notes(change, CLAIM_PREFIX, reply));
        let notes = update(NoteChange { put, delete: Vec::new() }).await?;
        for (store, claim) in self.claims.clone() {
            if notes.iter().all(|(key, _)| *key != claim.key) {
                self.give_up(&store);
            }
        }
        let mut others: Vec<_> = notes.iter().filter_map(Claim::parse).collect();
        others.retain(|(key, _, store)| self.claims.get(store).is_none_or(|it| it.key != **key));
        if others.is_empty() || Bug::ClearsOutOfTurn.is_planted() {
            return Ok(BTreeSet::new());
        }
        let instances = others.iter().map(|(_, instance, _)| instance.clone()).collect();
        let states = answer_of(|reply| journal.owners(instances, reply)).await?;
        let (mut busy, mut delete) = (BTreeSet::new(), Vec::new());
        for ((key, instance, store), state) in others.into_iter().zip(states) {
            let is_own = instance == *journal.instance();
            let is_live =
                if is_own { lock(&CLAIMED).contains(key) } else { state != OwnerState::Dead };
            if is_live {
                busy.insert(store);
            } else {
                delete.push(key.clone());
            }
        }
        if !delete.is_empty() {
            update(NoteChange { put: Vec::new(), delete }).await?;
        }
        Ok(busy)
    }
}
