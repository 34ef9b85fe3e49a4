//! A program that stores objects until it is stopped or its gateway fails, and the check of what it leaves.

use super::S3Client;
use crate::soak::contents::fill;
use crate::wait::{holds, wait_for};
use anyhow::{Context as _, ensure};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

/// The contents of an object. They differ for each seed below 2^32, and do not compress.
pub fn object_bytes(seed: u64, bytes: usize) -> Vec<u8> {
    let mut contents = vec![0; bytes];
    fill(seed, 0, &mut contents);
    contents
}

/// What a [`PutLoad`] stores.
#[derive(Debug, Clone)]
pub struct PutPlan {
    /// The bucket, which must exist.
    pub bucket: String,
    /// The keys, which must be unused. They are written in turn and with at least two digits, and then overwritten.
    pub keys: Range<u64>,
    /// The size of each object.
    pub bytes: usize,
    /// The seed of the first PUT. Each PUT has the next seed.
    pub first_seed: u64,
}

impl PutPlan {
    /// The endless sequence of keys with their seeds.
    fn puts(&self) -> impl Iterator<Item = (u64, u64)> {
        self.keys.clone().cycle().zip(self.first_seed..)
    }

    fn target(&self, key: u64) -> String {
        format!("{}/{key:02}", self.bucket)
    }

    /// Each key must have its last answered PUT, or the PUT after the answered ones. Returns the seed of each key.
    fn check(
        &self,
        answered: u64,
        read: impl Fn(u64) -> Option<Vec<u8>>,
    ) -> anyhow::Result<BTreeMap<u64, u64>> {
        let mut puts = self.puts();
        let mut seeds: BTreeMap<_, _> = puts.by_ref().take(answered.try_into()?).collect();
        let (open_key, open_seed) = puts.next().context("the plan has no keys")?;
        if read(open_key) == Some(object_bytes(open_seed, self.bytes)) {
            seeds.insert(open_key, open_seed);
        }
        for key in seeds.keys().chain([&open_key]) {
            let seed = seeds.get(key);
            let found = read(*key);
            ensure!(
                found == seed.map(|seed| object_bytes(*seed, self.bytes)),
                "after {answered} answered PUTs, {} should have the seed {seed:?}, but has {:?} other bytes",
                self.target(*key),
                found.map(|found| found.len())
            );
        }
        Ok(seeds)
    }
}

#[derive(Default)]
struct PutProgress {
    answered: AtomicU64,
    must_stop: AtomicBool,
}

/// A thread that sends one PUT after the other, up to the first that fails. Dropping it tells the thread to stop.
pub struct PutLoad {
    plan: PutPlan,
    progress: Arc<PutProgress>,
    thread: Option<JoinHandle<anyhow::Result<()>>>,
}

impl PutLoad {
    /// Begins to store objects through this client.
    pub fn start(client: &S3Client, plan: PutPlan) -> Self {
        let progress = Arc::<PutProgress>::default();
        let client = client.clone();
        Self {
            plan: plan.clone(),
            progress: Arc::clone(&progress),
            thread: Some(thread::spawn(move || {
                put_until_stopped(&client, &plan, &progress)
            })),
        }
    }

    fn answered(&self) -> u64 {
        self.progress.answered.load(Ordering::SeqCst)
    }

    /// Waits until so many further PUTs are answered. Fails if a PUT has failed.
    pub fn wait_for_answers(&mut self, count: u64) -> anyhow::Result<()> {
        let wanted = self.answered() + count;
        let has_failed = || self.thread.as_ref().is_none_or(JoinHandle::is_finished);
        wait_for(&format!("{wanted} answered PUTs"), || {
            holds(has_failed() || self.answered() >= wanted, self.answered())
        });
        if has_failed() { self.stop() } else { Ok(()) }
    }

    /// Waits for the PUT that is under way, and sends no more. Fails if a PUT has failed.
    pub fn stop(&mut self) -> anyhow::Result<()> {
        self.progress.must_stop.store(true, Ordering::SeqCst);
        let thread = self.thread.take().context("the load was stopped before")?;
        thread.join().expect("the load does not panic")
    }

    /// Stops, and checks that this client finds every answered PUT, and all or nothing of a PUT that has failed.
    /// Returns the seed of each key.
    pub fn check(mut self, client: &S3Client) -> anyhow::Result<BTreeMap<u64, u64>> {
        let _ = self.stop();
        self.plan.check(self.answered(), |key| {
            let reply = client.get(&self.plan.target(key));
            (reply.status != 404).then(|| reply.ok().body)
        })
    }
}

fn put_until_stopped(
    client: &S3Client,
    plan: &PutPlan,
    progress: &PutProgress,
) -> anyhow::Result<()> {
    for (key, seed) in plan.puts() {
        if progress.must_stop.load(Ordering::SeqCst) {
            break;
        }
        let target = plan.target(key);
        let reply = client.try_request("PUT", &target, &[], &object_bytes(seed, plan.bytes));
        let is_stored = reply.as_ref().is_ok_and(|reply| reply.status == 200);
        ensure!(is_stored, "PUT {target}: {reply:?}");
        progress.answered.fetch_add(1, Ordering::SeqCst);
    }
    Ok(())
}

impl Drop for PutLoad {
    fn drop(&mut self) {
        self.progress.must_stop.store(true, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_stale_and_partial_objects_are_noticed() {
        let plan = PutPlan {
            bucket: "bucket".to_owned(),
            keys: 0..2,
            bytes: 100,
            first_seed: 0,
        };
        let passes = |answered, objects: &[(u64, usize)]| {
            let objects: BTreeMap<u64, _> = (0..).zip(objects).collect();
            let read = |key| {
                objects
                    .get(&key)
                    .map(|(seed, bytes)| object_bytes(*seed, *bytes))
            };
            plan.check(answered, read).is_ok()
        };
        assert!(passes(1, &[(0, 100)]));
        assert!(passes(1, &[(0, 100), (1, 100)]));
        assert!(passes(2, &[(2, 100), (1, 100)]));
        assert!(!passes(2, &[(0, 100)]), "lost");
        assert!(!passes(3, &[(0, 100), (1, 100)]), "stale");
        assert!(!passes(1, &[(0, 100), (1, 50)]), "partial");
    }
}
