//! The workload on three real shared mounts, under faults.

use super::SharedRun;
use super::history::{MountAnswer, MountOperation, MountRecorder};
use super::partition::MountPartition;
use super::syscalls::MountProgram;
use super::workload::{OBJECTS, ProgramWorkload, directory_name, file_names, final_reads};
use crate::DevCluster;
use crate::failover::ClientMachine;
use crate::wait::{PATIENCE, holds, poll};
use anyhow::anyhow;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const MACHINES: usize = 3;
const PROGRAMS_PER_MACHINE: usize = 2;

/// Number of calls that every machine answers between two faults.
const CALLS_BETWEEN_FAULTS: usize = 150;

/// The pause of a program after each call. Without it, refusals that need no round trip would fill the history.
const PAUSE: Duration = Duration::from_millis(2);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What happens to a shared mount. Partitions need a [sandbox](crate::metad::sandbox).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SharedMountFault {
    /// The machine of the leader is destroyed, and a new one is added.
    KillLeader,
    /// The same happens to a mount that does not lead.
    KillOther,
    /// The leader is stopped until the others work without it.
    PauseLeader,
    /// What is sent to the leader is lost until the others work without it.
    DeafenLeader,
    /// What a mount that does not lead sends is lost until the others work without it.
    MuteOther,
}

struct MountsUnderLoad<'a> {
    cluster: &'a DevCluster,
    seed: u64,
    recorder: MountRecorder,
    /// The mounts by number, each with the flag that stops its programs.
    machines: BTreeMap<usize, (ClientMachine, Arc<AtomicBool>)>,
    programs: Vec<JoinHandle<()>>,
    last_machine: usize,
}

/// Replaces the mount of the cluster by shared mounts, injects these faults under load, and checks the history.
///
/// # Panics
/// If a mount does not start.
pub fn run_on_mounts(cluster: &DevCluster, faults: &[SharedMountFault], seed: u64) -> SharedRun {
    for directory in 0..OBJECTS {
        fs::create_dir(cluster.mount().join(directory_name(directory)))
            .expect("the volume is writable");
    }
    for name in file_names() {
        fs::write(cluster.mount().join(name), "").expect("the volume is writable");
    }
    cluster.on_mount(&["umount"], &[]).ok();
    let mut run = MountsUnderLoad {
        cluster,
        seed,
        recorder: MountRecorder::new(true),
        machines: BTreeMap::new(),
        programs: Vec::new(),
        last_machine: 0,
    };
    let stall = run.run(faults).err().map(|error| format!("{error:#}"));
    run.stop_programs();
    SharedRun::check(&run.recorder, stall)
}

impl MountsUnderLoad<'_> {
    fn run(&mut self, faults: &[SharedMountFault]) -> anyhow::Result<()> {
        for _ in 0..MACHINES {
            self.add_machine();
        }
        for fault in faults {
            self.wait_for_calls(None)?;
            self.inject(*fault)?;
        }
        self.wait_for_calls(None)?;
        self.stop_programs();
        self.wait_for_programs()?;
        for (&machine, (mount, _)) in &self.machines {
            let mut program = RecordedProgram::new(&self.recorder, machine, 0, &mount.dir);
            self.programs.push(thread::spawn(move || {
                for operation in final_reads() {
                    program.call(operation);
                }
            }));
        }
        self.wait_for_programs()
    }

    fn add_machine(&mut self) {
        self.last_machine += 1;
        let machine = self.last_machine;
        let mount = ClientMachine::mount(
            self.cluster,
            u32::try_from(machine).expect("few machines"),
            &["--shared"],
        );
        self.recorder
            .note(&format!("machine {machine} has mounted"));
        let stop = Arc::new(AtomicBool::new(false));
        for index in 0..PROGRAMS_PER_MACHINE {
            let program = RecordedProgram::new(&self.recorder, machine, index, &mount.dir);
            let workload = ProgramWorkload::new(self.seed, program.number);
            let stop = Arc::clone(&stop);
            self.programs
                .push(thread::spawn(move || program.work(workload, &stop)));
        }
        self.machines.insert(machine, (mount, stop));
    }

    fn stop_programs(&self) {
        for (_, stop) in self.machines.values() {
            stop.store(true, Ordering::SeqCst);
        }
    }

    fn wait_for_programs(&self) -> anyhow::Result<()> {
        wait_until(|| {
            holds(
                self.programs.iter().all(JoinHandle::is_finished),
                "a program does not end",
            )
        })
    }

    /// Waits until every machine but this one has answered further calls.
    fn wait_for_calls(&self, except: Option<usize>) -> anyhow::Result<()> {
        let since = self.recorder.len();
        for &machine in self
            .machines
            .keys()
            .filter(|machine| Some(**machine) != except)
        {
            wait_until(|| {
                let calls = self.recorder.answered_since(since, machine);
                holds(
                    calls >= CALLS_BETWEEN_FAULTS,
                    format!("machine {machine} has answered only {calls} calls"),
                )
            })?;
        }
        Ok(())
    }

    fn leads(&self, mount: &ClientMachine) -> bool {
        let output =
            self.cluster
                .qsfs(&["cache", "status", "--json", &mount.dir.to_string_lossy()]);
        serde_json::from_str::<serde_json::Value>(&output.stdout)
            .is_ok_and(|report| report["cache"]["shared"]["leads"] == true)
    }

    fn inject(&mut self, fault: SharedMountFault) -> anyhow::Result<()> {
        use SharedMountFault::{DeafenLeader, KillLeader, KillOther, MuteOther, PauseLeader};
        let hits_leader = matches!(fault, KillLeader | PauseLeader | DeafenLeader);
        let (&victim, (mount, stop)) = wait_until(|| {
            let found = self
                .machines
                .iter()
                .find(|(_, (mount, _))| self.leads(mount) == hits_leader);
            found.ok_or_else(|| "no mount leads".to_owned())
        })?;
        let is_kill = matches!(fault, KillLeader | KillOther);
        self.recorder.note(&format!("{fault:?}: machine {victim}"));
        self.recorder.begin_fault(victim, is_kill);
        let own = format!("meta skgid {}", mount.group);
        let mut partition = None;
        match fault {
            KillLeader | KillOther => {
                mount.signal(Signal::SIGKILL);
                stop.store(true, Ordering::SeqCst);
            }
            PauseLeader => mount.signal(Signal::SIGSTOP),
            DeafenLeader => {
                let rules = format!("{own} ct mark set 1 accept; ct mark 1 drop");
                partition = Some(MountPartition::begin(&rules)?);
            }
            MuteOther => partition = Some(MountPartition::begin(&format!("{own} drop"))?),
        }
        // The others cannot go on before the leases and the locks of the victim have ended.
        self.wait_for_calls(Some(victim))?;
        self.recorder.note("the other machines work");
        match fault {
            KillLeader | KillOther => {
                // The mount point stays covered until its programs have ended, or they would use the local disk.
                wait_until(|| {
                    let running = self
                        .programs
                        .iter()
                        .filter(|program| !program.is_finished())
                        .count();
                    holds(
                        running <= (MACHINES - 1) * PROGRAMS_PER_MACHINE,
                        "a program on a dead mount does not end",
                    )
                })?;
                self.machines.remove(&victim);
                self.add_machine();
                return Ok(());
            }
            PauseLeader => mount.signal(Signal::SIGCONT),
            DeafenLeader | MuteOther => partition.map_or(Ok(()), MountPartition::end)?,
        }
        self.wait_for_calls(None)?;
        self.recorder.end_fault(victim);
        self.recorder.note(&format!("machine {victim} works again"));
        Ok(())
    }
}

/// Does not panic at the deadline, so that the history up to a stall is still checked and shown.
fn wait_until<T>(look: impl FnMut() -> Result<T, String>) -> anyhow::Result<T> {
    poll(PATIENCE, POLL_INTERVAL, look)
        .map_err(|complaint| anyhow!("after {PATIENCE:?}, {complaint}"))
}

struct RecordedProgram {
    recorder: MountRecorder,
    machine: usize,
    number: usize,
    program: MountProgram,
}

impl RecordedProgram {
    fn new(recorder: &MountRecorder, machine: usize, index: usize, dir: &Path) -> Self {
        Self {
            recorder: recorder.clone(),
            machine,
            number: machine * 10 + index,
            program: MountProgram::new(dir),
        }
    }

    fn call(&mut self, operation: MountOperation) -> MountAnswer {
        let index = self.recorder.ask(self.machine, self.number, operation);
        let answer = self.program.perform(operation);
        self.recorder.answer(index, answer.clone());
        answer
    }

    fn work(mut self, mut workload: ProgramWorkload, stop: &AtomicBool) {
        while !stop.load(Ordering::SeqCst) {
            let operation = workload.choose();
            let answer = self.call(operation);
            workload.observe(operation, &answer);
            // Every unknown outcome doubles the work of the checker.
            let has_failed = answer == MountAnswer::Error(libc::EIO)
                || answer == MountAnswer::Error(libc::ENOTCONN);
            thread::sleep(if has_failed { 5 * POLL_INTERVAL } else { PAUSE });
        }
        if let Some(unlock) = workload.unlock() {
            self.call(unlock);
        }
    }
}
