//! The programs that fill new directories on mounts with write-behind, look into them, and change them from other
//! machines. [`crate::shared::checker::prefix`] describes their work.

use super::cluster::MountWorld;
use super::program::SimulatedKernel;
use crate::shared::checker::prefix::{Job, Look, Occasion};
use qsfs_fs::filesystem::{AttributeChange, Caller, TimeChange};
use qsfs_fs::namespace::Ino;
use qsfs_shared::{Change, NewFile, SharedError};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const ROUNDS_MAX: u64 = 16;
/// Other machines append this number to a log.
const FOREIGN: u64 = 0;
/// Looks go to one of this many newest jobs.
const RECENT_JOBS: usize = 4;

type Result<T> = std::result::Result<T, SharedError>;

/// All jobs and looks of a simulation.
#[derive(Debug, Default)]
pub(super) struct TreeHistory {
    pub(super) jobs: Vec<Job>,
    pub(super) looks: Vec<Look>,
    /// The machines that have a fault now.
    pub(super) faulty: BTreeSet<usize>,
    /// The owner and the other machine of the newest recall of a directory in which a job still works.
    pub(super) recall: Option<(usize, usize)>,
    running: BTreeSet<usize>,
}

impl TreeHistory {
    pub(super) fn note_fault(&mut self, machine: usize, is_killed: bool) {
        self.faulty.insert(machine);
        for job in self.jobs.iter_mut().filter(|job| job.machine == machine) {
            (job.had_fault, job.was_killed) = (true, is_killed);
        }
    }

    pub(super) fn note_export(&mut self, machine: usize) {
        for job in self.jobs.iter_mut().filter(|job| job.machine == machine) {
            job.is_exported = true;
        }
    }

    /// Finds the stranded data of all jobs. Each machine has a directory below `dir`.
    pub(super) fn read_stranded(&mut self, dir: &Path) {
        for (number, job) in self.jobs.iter_mut().enumerate() {
            let aside = std::fs::read_dir(dir.join(format!("{}/aside", job.machine)));
            let trees = aside
                .into_iter()
                .flatten()
                .flatten()
                .map(|export| export.path().join(directory_name(number)));
            for tree in trees.filter(|tree| tree.exists()) {
                let is_kept = |round: &u64| {
                    std::fs::read(tree.join(round.to_string()))
                        .is_ok_and(|found| found == contents(*round))
                };
                job.stranded
                    .get_or_insert_default()
                    .extend((1..=ROUNDS_MAX).filter(is_kept));
            }
        }
    }
}

fn directory_name(job: usize) -> String {
    format!("tree-{job}")
}

fn marker_name(job: usize) -> String {
    format!("marker-{job}")
}

fn source_name(job: usize) -> String {
    format!("source-{job}")
}

fn contents(round: u64) -> Vec<u8> {
    format!("round {round} ").repeat(20).into_bytes()
}

/// A program on one machine.
pub(super) struct TreeProgram {
    pub(super) kernel: Arc<SimulatedKernel>,
    pub(super) world: Arc<MountWorld>,
    pub(super) machine: usize,
    pub(super) rng: StdRng,
    pub(super) stop: CancellationToken,
}

impl TreeProgram {
    fn job<T>(&self, number: usize, access: impl FnOnce(&mut Job) -> T) -> T {
        access(&mut self.world.trees.lock().jobs[number])
    }

    /// Pauses for a moment, or for longer while nothing happens. Returns false if the program must end.
    async fn pause(&mut self) -> bool {
        sleep(Duration::from_millis(self.rng.random_range(1..60))).await;
        while self.world.now() > *self.world.busy_until.lock() && self.rng.random_bool(0.97) {
            sleep(Duration::from_millis(100)).await;
        }
        !self.stop.is_cancelled()
    }

    /// Runs one job after the other.
    pub(super) async fn fill(mut self) {
        while self.pause().await {
            let rounds = self.rng.random_range(2..=ROUNDS_MAX);
            let marked = self.rng.random_range(1..=rounds);
            let number = {
                let trees = &mut *self.world.trees.lock();
                let had_fault = trees.faulty.contains(&self.machine);
                trees.jobs.push(Job {
                    machine: self.machine,
                    marked,
                    had_fault,
                    removes: self.rng.random_bool(0.3),
                    ..Job::default()
                });
                trees.running.insert(trees.jobs.len() - 1);
                trees.jobs.len() - 1
            };
            let has_failed = self.run_job(number, rounds, marked).await.is_err();
            self.job(number, |job| job.has_failed = has_failed);
            self.world.trees.lock().running.remove(&number);
        }
    }

    async fn run_job(&mut self, number: usize, rounds: u64, marked: u64) -> Result<()> {
        let kernel = Arc::clone(&self.kernel);
        let create = async |parent, name: String, file| {
            let created = kernel
                .mount
                .create((parent, name.as_bytes()), file, Caller::current())
                .await;
            created.map(|file| file.ino)
        };
        let file = || NewFile::Node {
            mode: (libc::S_IFREG | 0o644).into(),
            rdev: 0,
        };
        let unlink = async |parent, name: String| {
            let name = name.into_bytes();
            kernel
                .mount
                .change(Change::Unlink { parent, name }, Caller::current(), None)
                .await
        };
        let read = async |ino| {
            let handle = kernel.mount.open(ino, libc::O_RDONLY).await?;
            kernel
                .read_all(&handle)
                .await
                .and(kernel.close(handle).await)
        };
        read(create(Ino::ROOT, source_name(number), file()).await?).await?;
        let directory = create(
            Ino::ROOT,
            directory_name(number),
            NewFile::Directory(0o755.into()),
        )
        .await?;
        let log = create(directory, "log".to_owned(), file()).await?;
        for round in 1..=rounds {
            let ino = create(directory, round.to_string(), file()).await?;
            kernel.write_file(ino, Some(0), &contents(round)).await?;
            kernel.write_file(log, None, &round.to_le_bytes()).await?;
            self.job(number, |job| job.returned = round);
            let is_read = self.job(number, |job| job.removes);
            if is_read || round % 4 == 0 {
                let temporary = create(directory, "temporary".to_owned(), file()).await?;
                if is_read {
                    read(temporary).await?;
                }
                unlink(directory, "temporary".to_owned()).await?;
            }
            if round == marked {
                self.job(number, |job| job.is_marked_before_fault = !job.had_fault);
                create(Ino::ROOT, marker_name(number), file()).await?;
            }
            if self.rng.random_bool(0.1) {
                let handle = kernel.mount.open(log, libc::O_RDONLY).await?;
                let synced = kernel.mount.sync(&handle).await;
                synced.and(kernel.close(handle).await)?;
                self.note_synced(number, round);
            }
            sleep(Duration::from_millis(self.rng.random_range(1..40))).await;
        }
        // Like `rm -r`, the job goes on after a failure.
        let removed = unlink(Ino::ROOT, source_name(number)).await;
        let removed = match removed {
            Err(_) => unlink(Ino::ROOT, source_name(number)).await,
            removed => removed,
        };
        self.job(number, |job| {
            job.has_removed_source = removed.is_ok() && !job.is_exported
        });
        if kernel.mount.sync_directory(directory).await.is_ok() {
            self.job(number, |job| job.has_synced_directory = !job.is_exported);
        }
        removed.map(drop)
    }

    /// Once the user has exported stranded work, `fsync` no longer covers it.
    fn note_synced(&self, number: usize, round: u64) {
        self.job(number, |job| {
            job.synced = if job.is_exported { job.synced } else { round }
        });
    }

    /// Looks into the directories of other machines. With `changes`, it appends to their logs first.
    pub(super) async fn visit(mut self, changes: bool) {
        while self.pause().await {
            let count = self.world.trees.lock().jobs.len();
            let Some(number) = count.checked_sub(self.rng.random_range(1..=RECENT_JOBS)) else {
                continue;
            };
            if self.job(number, |job| job.machine) == self.machine
                || (changes && self.rng.random_bool(0.7))
            {
                continue;
            }
            // The other programs show whether the calls of this machine may fail.
            let _ = self
                .look(
                    number,
                    if changes {
                        Occasion::AfterChange
                    } else {
                        Occasion::AnyTime
                    },
                )
                .await;
        }
    }

    /// Looks at every job.
    pub(super) async fn look_at_the_end(self) -> Result<()> {
        let count = self.world.trees.lock().jobs.len();
        for number in 0..count {
            match self.look(number, Occasion::AtTheEnd).await {
                Err(error) if error.errno() == libc::EBUSY => {
                    self.accept_parts(number).await?;
                    self.look(number, Occasion::AtTheEnd).await?;
                }
                looked => looked?,
            }
        }
        Ok(())
    }

    /// Runs `touch -a` on the files of a job that cannot be read, and notes them.
    async fn accept_parts(&self, number: usize) -> Result<()> {
        let directory = self.find(Some(Ino::ROOT), &directory_name(number)).await?;
        let change = AttributeChange {
            atime: Some(TimeChange::Now),
            ..AttributeChange::default()
        };
        for name in (1..=ROUNDS_MAX)
            .map(|round| round.to_string())
            .chain(["log".to_owned()])
        {
            let read = self.read(directory, &name).await;
            if read.is_err_and(|error| error.errno() == libc::EBUSY)
                && let Some(file) = self.find(directory, &name).await?
            {
                self.job(number, |job| job.refused.insert(name));
                let mount = &self.kernel.mount;
                mount
                    .setattr((file, change), Caller::current(), None)
                    .await?;
            }
        }
        Ok(())
    }

    async fn find(&self, parent: Option<Ino>, name: &str) -> Result<Option<Ino>> {
        let Some(parent) = parent else {
            return Ok(None);
        };
        Ok(self
            .kernel
            .mount
            .lookup(parent, name.as_bytes())
            .await?
            .map(|file| file.ino))
    }

    async fn read(&self, parent: Option<Ino>, name: &str) -> Result<Vec<u8>> {
        let Some(ino) = self.find(parent, name).await? else {
            return Ok(Vec::new());
        };
        let handle = self.kernel.mount.open(ino, libc::O_RDONLY).await?;
        let contents = self.kernel.read_all(&handle).await;
        self.kernel.close(handle).await.and(contents)
    }

    async fn look(&self, number: usize, occasion: Occasion) -> Result<()> {
        let (root, before) = (Some(Ino::ROOT), self.job(number, |job| job.clone()));
        if occasion == Occasion::AfterChange {
            let directory = self.find(root, &directory_name(number)).await?;
            let Some(log) = self.find(directory, "log").await? else {
                return Ok(());
            };
            {
                let trees = &mut *self.world.trees.lock();
                let is_first = !std::mem::replace(&mut trees.jobs[number].is_touched, true);
                if is_first && trees.running.contains(&number) {
                    trees.recall = Some((before.machine, self.machine));
                }
            }
            self.kernel
                .write_file(log, None, &FOREIGN.to_le_bytes())
                .await?;
        }
        let has_marker = self.find(root, &marker_name(number)).await?.is_some();
        let directory = self.find(root, &directory_name(number)).await?;
        let bytes = self.read(directory, "log").await?;
        let records = bytes
            .chunks(8)
            .map(|record| record.try_into().map_or(u64::MAX, u64::from_le_bytes));
        let log = records.filter(|round| *round != FOREIGN).collect();
        let (mut names, mut files) = (BTreeSet::new(), BTreeSet::new());
        for round in 1..=ROUNDS_MAX {
            if self.find(directory, &round.to_string()).await?.is_none() {
                continue;
            }
            names.insert(round);
            if self.read(directory, &round.to_string()).await? == contents(round) {
                files.insert(round);
            }
        }
        self.world.trees.lock().looks.push(Look {
            job: number,
            occasion,
            before,
            has_marker,
            log,
            names,
            files,
        });
        Ok(())
    }
}
