//! Checks what other machines see of the trees that mounts with write-behind fill.
//!
//! A *job* makes a directory, and then works in rounds. Each round creates a file and appends its number to a log.
//! After one round, the job makes a marker outside of the directory. In the end it removes a *source* that it has read
//! at first, as `cp -r old new && rm -r old` does, and syncs the directory. A *look* reads the marker, the log and the
//! files, in this order. So whatever it finds first, it must also find all that the job had done before.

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
    /// Whether the call for the marker began before any fault, and so has waited behind the work before it.
    pub(in crate::shared) is_marked_before_fault: bool,
    /// Whether it removes files that it has read, and so is stranded together with earlier work of its machine.
    pub(in crate::shared) removes: bool,
    pub(in crate::shared) has_removed_source: bool,
    pub(in crate::shared) has_synced_directory: bool,
    /// Whether the user has exported stranded work of its machine. Calls after that promise nothing about such work.
    pub(in crate::shared) is_exported: bool,
    pub(in crate::shared) has_failed: bool,
    /// Whether another machine has tried to change the directory.
    pub(in crate::shared) is_touched: bool,
    /// Whether its machine was paused, cut off or killed since the job began.
    pub(in crate::shared) had_fault: bool,
    pub(in crate::shared) was_killed: bool,
    /// The rounds whose files are stranded data, or `None` if nothing of the job is.
    pub(in crate::shared) stranded: Option<BTreeSet<u64>>,
    /// The names of the files that could not be read in the end, until they were accepted.
    pub(in crate::shared) refused: BTreeSet<String>,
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
    /// The rounds whose files exist.
    pub(in crate::shared) names: BTreeSet<u64>,
    /// The rounds whose files are complete.
    pub(in crate::shared) files: BTreeSet<u64>,
}

fn check_job(job: &Job) -> Result<(), &'static str> {
    if job.has_failed && !job.had_fault {
        Err("no fault of its machine explains the failure of this job")
    } else if job.stranded.is_some() && !(job.had_fault && (job.is_touched || job.removes)) {
        Err("work is stranded, although its machine had no fault or nobody has touched its tree")
    } else if !job.refused.is_empty() && !job.was_killed && job.stranded.is_none() {
        Err("a file counts as incomplete, although all of it was sent")
    } else {
        Ok(())
    }
}

fn check_stranded(look: &Look, job: &Job, stranded: &BTreeSet<u64>) -> Result<(), &'static str> {
    let is_logged = |rounds| (1..=rounds).all(|round| look.log.contains(&round));
    let is_kept = |round| look.files.contains(&round) || stranded.contains(&round);
    if !job.was_killed && !(1..=job.returned).all(is_kept) {
        Err("a file is neither in the volume nor stranded data")
    } else if !job.was_killed
        && (look.names.difference(&look.files))
            .any(|round| *round <= job.returned && !job.refused.contains(&round.to_string()))
    {
        Err("the part of a stranded file is read as the whole")
    } else if look.has_marker && job.is_marked_before_fault && !is_logged(job.marked) {
        Err("a change has taken effect although the work before it is stranded")
    } else if job.has_removed_source && !(1..=job.returned).all(|round| look.files.contains(&round))
    {
        Err("the source was removed although its copy is stranded")
    } else if !is_logged(job.synced) {
        Err("fsync of a file has confirmed stranded work")
    } else if job.has_synced_directory
        && !(1..=job.returned).all(|round| look.names.contains(&round))
    {
        Err("fsync of a directory has confirmed stranded work")
    } else {
        Ok(())
    }
}

fn check_look(look: &Look, job: &Job) -> Result<(), &'static str> {
    let is_seen = |rounds: u64| look.log.len() as u64 >= rounds;
    if let Some(stranded) = &job.stranded {
        return match look.occasion {
            Occasion::AtTheEnd => check_stranded(look, job, stranded),
            _ => Ok(()),
        };
    }
    if !look.log.iter().copied().eq(1..=look.log.len() as u64) {
        Err("the log is no prefix of what was appended")
    } else if look.log.iter().any(|round| !look.files.contains(round)) {
        Err("the log shows a round whose file is incomplete")
    } else if look.has_marker && !is_seen(job.marked) {
        Err("a later change outside of the tree has overtaken the queue")
    } else if !is_seen(look.before.synced) {
        Err("synced work is missing")
    } else if !job.had_fault && !is_seen(look.before.returned) {
        Err("a reader has taken a part of the work for the whole")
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

    fn strand_last_round<'a>(job: &'a mut Job, look: &mut Look) -> &'a mut Job {
        (job.is_touched, job.stranded) = (true, Some([3].into()));
        look.occasion = Occasion::AtTheEnd;
        job
    }

    #[test]
    fn each_kind_of_loss_is_noticed() {
        let damages: [fn(&mut Job, &mut Look); 15] = [
            |job, _| job.refused = ["1".to_owned()].into(),
            |job, look| {
                strand_last_round(job, look);
                look.names.insert(3);
            },
            |job, look| {
                (job.had_fault, job.has_failed) = (false, true);
                look.before.returned = 2;
            },
            |job, _| job.stranded = Some([3].into()),
            |_, look| look.log.push(2),
            |_, look| look.files.clear(),
            |job, _| job.marked = 3,
            |_, look| look.before.synced = 3,
            |job, look| (job.had_fault, look.before.returned) = (false, 3),
            |job, look| strand_last_round(job, look).has_removed_source = true,
            |job, look| strand_last_round(job, look).has_synced_directory = true,
            |job, look| strand_last_round(job, look).synced = 3,
            |job, look| {
                let job = strand_last_round(job, look);
                (job.marked, job.is_marked_before_fault) = (3, true);
            },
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
                had_fault: true,
                ..Job::default()
            };
            let mut look = Look {
                job: 0,
                occasion: Occasion::AnyTime,
                before: job.clone(),
                has_marker: true,
                log: vec![1, 2],
                names: [1, 2].into(),
                files: [1, 2].into(),
            };
            assert_eq!(check(&[job.clone()], &[look.clone()]), []);
            damage(&mut job, &mut look);
            assert_eq!(check(&[job], &[look]).len(), 1, "damage {number}");
        }
    }
}
