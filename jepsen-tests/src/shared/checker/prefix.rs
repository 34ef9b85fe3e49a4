//! Checks what other machines see of the trees that mounts with write-behind fill.
//!
//! A *job* makes a directory, and then works in rounds. Each round creates a file and appends its number to a log.
//! After one round, the job makes a marker outside of the directory. A *look* reads the marker, the log and the files,
//! in this order. So whatever it finds first, it must also find all that the job had done before.

use super::{SharedRule, SharedViolation};
use std::collections::BTreeSet;

/// What a job was told, and what has happened to its machine.
#[derive(Debug, Clone, Default)]
pub(in crate::shared) struct Job {
    pub(in crate::shared) machine: usize,
    /// The number of rounds that have returned.
    pub(in crate::shared) returned: u64,
    /// The number of rounds that an `fsync` has covered.
    pub(in crate::shared) synced: u64,
    /// The round after which the marker is made.
    pub(in crate::shared) marked: u64,
    pub(in crate::shared) has_failed: bool,
    /// Whether another machine has tried to change the directory.
    pub(in crate::shared) is_touched: bool,
    /// Whether its machine was paused, cut off or killed since the job began.
    pub(in crate::shared) had_fault: bool,
    pub(in crate::shared) was_killed: bool,
    /// The rounds whose files are stranded data, or `None` if nothing of the job is.
    pub(in crate::shared) stranded: Option<BTreeSet<u64>>,
}

/// When a look was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::shared) enum Occasion {
    AnyTime,
    /// The machine has just changed the directory.
    AfterChange,
    /// All programs have ended, and all mounts have synced.
    AtTheEnd,
}

/// What a machine has found of a job.
#[derive(Debug, Clone)]
pub(in crate::shared) struct Look {
    pub(in crate::shared) job: usize,
    pub(in crate::shared) occasion: Occasion,
    /// The job before the look, or before the change.
    pub(in crate::shared) before: Job,
    pub(in crate::shared) has_marker: bool,
    pub(in crate::shared) log: Vec<u64>,
    /// The rounds whose files are complete.
    pub(in crate::shared) files: BTreeSet<u64>,
}

fn check_job(job: &Job) -> Result<(), &'static str> {
    if job.has_failed && !job.had_fault {
        Err("no fault of its machine explains the failure of this job")
    } else if job.stranded.is_some() && !(job.had_fault && job.is_touched) {
        Err("work is stranded, although its machine had no fault or nobody has touched its tree")
    } else {
        Ok(())
    }
}

fn check_look(look: &Look, job: &Job) -> Result<(), &'static str> {
    let is_seen = |rounds: u64| look.log.len() as u64 >= rounds;
    if let Some(stranded) = &job.stranded {
        let is_kept = |round| look.files.contains(&round) || stranded.contains(&round);
        let is_whole = look.occasion != Occasion::AtTheEnd
            || job.was_killed
            || (1..=job.returned).all(is_kept);
        return is_whole
            .then_some(())
            .ok_or("a file is neither in the volume nor stranded data");
    }
    if !look.log.iter().copied().eq(1..=look.log.len() as u64) {
        Err("the log is no prefix of what was appended")
    } else if look.log.iter().any(|round| !look.files.contains(round)) {
        Err("the log shows a round whose file is incomplete")
    } else if look.has_marker && !is_seen(job.marked) {
        Err("a later change outside of the tree has overtaken the queue")
    } else if !is_seen(look.before.synced) {
        Err("synced work is missing")
    } else if look.occasion != Occasion::AnyTime
        && !job.was_killed
        && !is_seen(look.before.returned)
    {
        Err("the tree was given up without all the work of its living owner")
    } else {
        Ok(())
    }
}

/// Returns the first job and the first look that break the rule.
pub(in crate::shared) fn check(jobs: &[Job], looks: &[Look]) -> Vec<SharedViolation> {
    let of_jobs = (jobs.iter().enumerate()).find_map(|(number, job)| {
        Some(format!("{}: job {number}, {job:?}", check_job(job).err()?))
    });
    let of_looks = looks.iter().find_map(|look| {
        let job = &jobs[look.job];
        Some(format!(
            "{}: {look:?} at {job:?}",
            check_look(look, job).err()?
        ))
    });
    let found = of_jobs.into_iter().chain(of_looks);
    found
        .map(|what| SharedViolation::new(SharedRule::Prefix, &what, &[]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_loss_is_noticed() {
        let damages: [fn(&mut Job, &mut Look); 8] = [
            |job, _| job.has_failed = true,
            |job, _| (job.had_fault, job.stranded) = (true, Some([3].into())),
            |_, look| look.log.push(2),
            |_, look| look.files.clear(),
            |job, _| job.marked = 3,
            |_, look| look.before.synced = 3,
            |_, look| look.occasion = Occasion::AfterChange,
            |job, look| {
                (job.had_fault, job.is_touched, job.stranded) = (true, true, Some([].into()));
                look.occasion = Occasion::AtTheEnd;
            },
        ];
        for (number, damage) in damages.into_iter().enumerate() {
            let mut job = Job {
                returned: 3,
                synced: 1,
                marked: 2,
                ..Job::default()
            };
            let mut look = Look {
                job: 0,
                occasion: Occasion::AnyTime,
                before: job.clone(),
                has_marker: true,
                log: vec![1, 2],
                files: [1, 2].into(),
            };
            assert_eq!(check(&[job.clone()], &[look.clone()]), []);
            damage(&mut job, &mut look);
            assert_eq!(check(&[job], &[look]).len(), 1, "damage {number}");
        }
    }
}
