//! A MooseFS for comparison: a master, two chunkservers and a mount, which are stopped on drop.
//!
//! It keeps two copies, which take as much space as 4+4 shards. It has default settings, except that its processes
//! get no priority over others. MooseFS refuses loopback addresses, so it runs in a network namespace of its own.

use crate::everyday::run;
use anyhow::{Context, Result, anyhow, ensure};
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// This address is reserved for documentation, and exists only inside the namespace.
const ADDRESS: &str = "192.0.2.1";
const CLIENT_PORT: u16 = 9421;
const CHUNKSERVER_PORTS: [u16; 2] = [9422, 9423];
const START_DEADLINE: Duration = Duration::from_secs(60);

pub(crate) struct MooseFs {
    /// The directory with `usr/sbin/mfsmaster` and the other programs.
    prefix: PathBuf,
    root: PathBuf,
    processes: Vec<Child>,
}

impl MooseFs {
    pub(crate) fn start(prefix: &Path, root: &Path) -> Result<Self> {
        let mut moose = Self {
            prefix: prefix.canonicalize()?,
            root: root.to_owned(),
            processes: Vec::new(),
        };
        // Only this thread and the processes that it starts enter the namespace.
        let starting = std::thread::spawn(move || moose.start_in_namespace().map(|()| moose));
        starting
            .join()
            .map_err(|_| anyhow!("starting MooseFS has panicked"))?
    }

    pub(crate) fn mount(&self) -> PathBuf {
        self.root.join("mnt")
    }

    pub(crate) fn servers(&self) -> PathBuf {
        self.root.join("servers")
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Child::id).collect()
    }

    fn start_in_namespace(&mut self) -> Result<()> {
        unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace for MooseFS")?;
        run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        run(Command::new("ip").args(["address", "add", ADDRESS, "dev", "lo"]))?;
        let master = self.servers().join("master");
        fs::create_dir_all(&master)?;
        fs::write(master.join("metadata.mfs"), "MFSM NEW")?;
        fs::write(
            master.join("exports"),
            format!("{ADDRESS} / rw,alldirs,maproot=0:0\n"),
        )?;
        let settings = format!(
            "EXPORTS_FILENAME = {}/exports\nTOPOLOGY_FILENAME = /dev/null",
            master.display()
        );
        self.serve("mfsmaster", &master, &settings)?;
        self.wait("the master", || {
            TcpStream::connect((ADDRESS, CLIENT_PORT)).is_ok()
        })?;
        for port in CHUNKSERVER_PORTS {
            let dir = self.servers().join(port.to_string());
            fs::create_dir_all(dir.join("chunks"))?;
            fs::write(dir.join("disks"), format!("{}/chunks\n", dir.display()))?;
            let settings = format!(
                "MASTER_HOST = {ADDRESS}\nCSSERV_LISTEN_PORT = {port}\nHDD_CONF_FILENAME = {}/disks",
                dir.display()
            );
            self.serve("mfschunkserver", &dir, &settings)?;
        }
        let mount = self.mount();
        fs::create_dir(&mount)?;
        let options = [
            "-f",
            "-c",
            "/dev/null",
            "-H",
            ADDRESS,
            "-o",
            "mfsnice=0,mfsallowoomkiller,mfstimeout=60",
        ];
        self.spawn(
            Command::new(self.prefix.join("usr/bin/mfsmount"))
                .args(options)
                .arg(&mount),
        )?;
        self.wait("the mount", || mount.join(".masterinfo").exists())?;
        let probe = mount.join("probe");
        self.wait("two copies of a new file", || {
            let info = || run(Command::new(self.prefix.join("usr/bin/mfsfileinfo")).arg(&probe));
            fs::write(&probe, "probe").is_ok() && info().is_ok_and(|text| text.contains("copy 2"))
        })
    }

    fn serve(&mut self, program: &str, dir: &Path, settings: &str) -> Result<()> {
        let file = dir.join("settings");
        let common =
            "WORKING_USER = root\nWORKING_GROUP = root\nNICE_LEVEL = 0\nDISABLE_OOM_KILLER = 0";
        fs::write(
            &file,
            format!("{common}\nDATA_PATH = {}\n{settings}\n", dir.display()),
        )?;
        self.spawn(
            Command::new(self.prefix.join("usr/sbin").join(program))
                .args(["-f", "-c"])
                .arg(file)
                .arg("start"),
        )
    }

    fn spawn(&mut self, command: &mut Command) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.root.join("log"))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        self.processes
            .push(child.with_context(|| format!("start {command:?}"))?);
        Ok(())
    }

    fn wait(&self, what: &str, is_ready: impl Fn() -> bool) -> Result<()> {
        let began = Instant::now();
        while !is_ready() {
            ensure!(
                began.elapsed() < START_DEADLINE,
                "MooseFS: waited in vain for {what}: {}",
                fs::read_to_string(self.root.join("log"))?
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}

impl Drop for MooseFs {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().rev() {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = umount2(&self.mount(), MntFlags::MNT_DETACH);
    }
}
