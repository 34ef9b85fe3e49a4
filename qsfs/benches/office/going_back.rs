//! A takeover that goes back to the safe state, because the second home has missed many pushes.

use super::PATIENCE;
use anyhow::{Context as _, Result, ensure};
use qsfs_jepsen_tests::binary::{Binary, run_within};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{Daemons, wait_for};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Instant;

/// A machine that `qsfs init` or `qsfs join` runs in the foreground.
struct Home {
    qsfs: Binary,
    dir: PathBuf,
    set_up: String,
}

impl Home {
    fn new(program: &Path, dir: PathBuf, name: &str, set_up: &str) -> Result<Self> {
        for disk in ["a", "b"] {
            fs::create_dir_all(dir.join(disk))?;
        }
        let host = [(); 3].map(|()| rand::random_range(1..255).to_string());
        Ok(Self {
            qsfs: Binary::new(program, &dir),
            dir,
            set_up: format!(
                "{set_up} --location {name} --name {name} --listen 127.{} --data ~/data --disk ~/a=8GiB \
                 --disk ~/b=8GiB --kit ~/../photos.kit --mount ~/mnt",
                host.join(".")
            ),
        })
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.qsfs.command();
        command
            .args((line.replace('~', &self.dir.to_string_lossy())).split_whitespace())
            .env_remove("XDG_STATE_HOME")
            .envs([("QSFS_METRICS", "off"), ("QSFS_WEB", "off")]);
        command
    }

    fn run(&self, line: &str) -> String {
        run_within(&mut self.command(line), PATIENCE).ok().stdout
    }

    fn power_on(&self) -> Result<Child> {
        let mut command = self.command(&self.set_up);
        command.stdout(File::create(self.dir.join("output"))?);
        Ok(command
            .stderr(File::create(self.dir.join("log"))?)
            .spawn()?)
    }

    /// Waits for the end of the set-up, and returns the token for the next machine.
    fn token(&self) -> String {
        wait_for("the set-up", || {
            let output = fs::read_to_string(self.dir.join("output")).unwrap_or_default();
            let command = output.lines().find(|line| line.contains("qsfs join "));
            let token = command.and_then(|line| line.split_whitespace().last());
            token.map(str::to_owned).ok_or(output.clone())
        })
    }
}

fn shut_down(mut home: Child) -> Result<()> {
    shell(Path::new("/"), &format!("kill {}", home.id()));
    ensure!(home.wait()?.success(), "a home has not stopped in order");
    Ok(())
}

pub(crate) fn run(program: &Path, records: u64) -> Result<()> {
    let site = Daemons::new(program);
    let main = Home::new(
        program,
        site.base().join("main"),
        "main",
        "init --volume photos",
    )?;
    let main_process = main.power_on()?;
    let join = format!("join {}", main.token());
    let second = Home::new(program, site.base().join("second"), "second", &join)?;
    let second_process = second.power_on()?;
    second.token();
    main.run("volume set photos --datafile-size 64KiB");
    main.qsfs.wait_status("the policy for two homes", |status| {
        let volume = &status.volumes[0];
        volume.to_reencode + volume.below_policy == 0 && volume.loss_budget.locations == 1
    });
    shell(&main.dir, "echo safe > mnt/safe");
    main.run("sync ~/mnt");
    wait_for("the second home", || {
        holds(second.dir.join("mnt/safe").exists(), "it lacks the file")
    });
    shut_down(second_process)?;
    let mut newer = File::create(main.dir.join("mnt/newer"))?;
    std::io::copy(
        &mut std::io::Read::take(std::io::repeat(1), records << 16),
        &mut newer,
    )?;
    drop(newer);
    main.run("sync ~/mnt --allow-degraded --timeout 1800");
    shut_down(main_process)?;
    // Only the plan of a takeover shows that the second home is ready for one.
    let second_process = second.power_on()?;
    wait_for("the plan", || {
        let plan = run_within(&mut second.command("takeover --data ~/data"), PATIENCE);
        holds(plan.stdout.contains("nothing was changed"), plan.stderr)
    });
    let begun = Instant::now();
    second.run("takeover --data ~/data --apply");
    let took = begun.elapsed().as_secs_f64();
    let safe = fs::read_to_string(second.dir.join("mnt/safe")).context("read the safe state")?;
    ensure!(safe == "safe\n" && !second.dir.join("mnt/newer").exists());
    println!("| a takeover that goes back over {records} records | {took:.0} s |");
    shut_down(second_process)
}
