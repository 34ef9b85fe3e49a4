//! Runs one life from its beginning to its report.

use crate::cases::Case;
use crate::household::{Household, Options};
use crate::life::live;
use crate::owner::Owner;
use crate::violation::Violation;
use std::fmt;
use std::io;
use std::path::absolute;
use std::time::{Duration, Instant};

/// What happens to a household.
#[derive(Debug, Clone, Copy)]
pub enum Life {
    /// The seed chooses the events of so many episodes.
    Random(u32),
    /// The seed chooses only the lines, the order of threads and the random numbers.
    Scripted(Case),
}

/// How a life has ended. It is displayed as one line, or with the diary and the command that replays a violation.
#[derive(Debug)]
pub struct Report {
    /// The first promise that was broken.
    pub violation: Option<Violation>,
    /// A hash of the diary, and of the order and times of all stopped system calls. Equal runs have equal hashes.
    pub fingerprint: blake3::Hash,
    options: Options,
    life: Life,
    diary: String,
    /// The virtual time in which the machines have run, the time that was skipped, and the real time.
    times: [Duration; 3],
}

/// Simulates a life. That needs root, and fails only if the simulation cannot begin.
pub fn simulate(options: &Options, life: Life) -> io::Result<Report> {
    let options = Options {
        program: options.program.canonicalize()?,
        logs: options.logs.as_ref().map(absolute).transpose()?,
        ..options.clone()
    };
    // The simulation changes the mounts and the working directory of its thread for good.
    let simulation = std::thread::spawn(move || {
        let (began, mut owner) = (Instant::now(), Owner::new(Household::new(&options)?));
        let verdict = match life {
            Life::Random(episodes) => live(&mut owner, episodes),
            Life::Scripted(case) => {
                (case.run)(&mut owner).and_then(|()| owner.household.check_logs())
            }
        };
        let household = &owner.household;
        options.logs.iter().for_each(|dir| household.save_logs(dir));
        let [run, skipped] = household.times();
        Ok(Report {
            violation: verdict.err(),
            fingerprint: household.fingerprint(),
            diary: household.diary(),
            times: [run, skipped, began.elapsed()],
            options,
            life,
        })
    });
    simulation
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Options {
            program,
            seed,
            is_verbose,
            ..
        } = &self.options;
        if self.violation.is_some() && !is_verbose {
            writeln!(f, "{}", self.diary)?;
        }
        let [run, skipped, real] = self.times.map(|time| time.as_secs_f64());
        let hash = self.fingerprint.to_hex();
        write!(
            f,
            "seed {seed}: {run:.0} s run and {skipped:.0} s skipped in {real:.1} s, fingerprint {hash:.16}"
        )?;
        let Some(violation) = &self.violation else {
            return Ok(());
        };
        let life = match self.life {
            Life::Random(episodes) => format!("--episodes {episodes}"),
            Life::Scripted(case) => format!("--case {}", case.name),
        };
        writeln!(f, "\nVIOLATION: {violation}")?;
        write!(
            f,
            "To replay it: just household {} --seed {seed} {life} --logs DIR",
            program.display()
        )
    }
}
