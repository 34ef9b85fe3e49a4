//! Measures what the cluster of the life test holds and what its routine work costs, and judges the figures.

use super::Life;
use crate::dev_cluster::shell;
use crate::process;
use crate::wait::{holds, wait_for};
use anyhow::{Context as _, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Costs depend on the number of journals since the last checkpoint, so they are always measured with about as many.
const JOURNALS: Range<u64> = 60..68;
/// The traffic of the idle cluster is counted this often, for this long each time. The median leaves out the backup and
/// the deletions that follow the last push.
const QUIET_PERIODS: usize = 5;
const QUIET_TIME: Duration = Duration::from_secs(6);

/// A figure that has a budget.
#[derive(Debug, Clone, Copy)]
struct Figure {
    name: &'static str,
    value: u64,
    budget: u64,
}

/// What was measured at one age.
#[derive(Debug, Clone)]
pub(super) struct Costs {
    pushes: u64,
    figures: Vec<Figure>,
    /// These are shown, but not judged, because they depend on the load of the machine.
    times: [(&'static str, Duration); 4],
}

impl Costs {
    /// Returns a table in Markdown, with one column for each age.
    pub(super) fn table(ages: &[Self]) -> String {
        let row = |name: &str, cell: &dyn Fn(&Self) -> String| {
            let cells: Vec<_> = ages.iter().map(cell).collect();
            format!("| {name} | {} |\n", cells.join(" | "))
        };
        let mut table =
            row("pushes", &|age| age.pushes.to_string()) + &row("---", &|_| "---:".to_owned());
        for first in ages.iter().take(1) {
            for (at, figure) in first.figures.iter().enumerate() {
                table += &row(figure.name, &|age| age.figures[at].value.to_string());
            }
            for (at, (name, _)) in first.times.iter().enumerate() {
                table += &row(name, &|age| {
                    format!("{:.1}", age.times[at].1.as_secs_f64() * 1e3)
                });
            }
        }
        table
    }
}

/// Checks that every figure is within its budget, and that the last year has added at most a quarter of the budget.
pub(super) fn judge(ages: &[Costs]) -> anyhow::Result<()> {
    for figure in ages.iter().flat_map(|age| &age.figures) {
        ensure!(figure.value <= figure.budget, "over the budget: {figure:?}");
    }
    let [before, last] = ages.last_chunk().context("too few measurements")?;
    for (before, last) in before.figures.iter().zip(&last.figures) {
        ensure!(
            last.value <= before.value + last.budget / 4,
            "still growing: {before:?}, then {last:?}"
        );
    }
    Ok(())
}

fn median<T: Ord>(
    mut measure: impl FnMut() -> anyhow::Result<T>,
    runs: usize,
) -> anyhow::Result<T> {
    let mut values = (0..runs)
        .map(|_| measure())
        .collect::<Result<Vec<_>, _>>()?;
    values.sort();
    Ok(values.swap_remove(runs / 2))
}

fn memory_mib(pid: i32) -> u64 {
    process::resident_bytes(pid).map_or(0, |(now, _)| now >> 20)
}

fn descriptors(pid: i32) -> u64 {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, |links| links.count() as u64)
}

impl Life {
    /// Measures the cluster at rest, then restarts the mount, and moves it to a new machine.
    pub(super) fn measure(&mut self) -> anyhow::Result<Costs> {
        self.say("the costs are measured");
        let push = median(|| self.push(), 101)?;
        while !JOURNALS.contains(&self.local_files(".meta.")) {
            self.push()?;
        }
        let records = wait_for("the retained states to expire", || {
            let volume = self.cluster.volume()?;
            let is_held = volume
                .retention
                .as_ref()
                .is_some_and(|retention| retention.held_bytes > 0);
            holds(!is_held, format!("{volume:?}")).map(|()| volume.datafiles)
        });
        let pid_of = |name| self.cluster.pid(name).context("a process has ended");
        // No event restarts the first location.
        let (mount, agent, metad) = (
            self.mount_pid()?,
            pid_of("agent-loc1-1")?,
            pid_of("metad-1")?,
        );
        let mut figures = vec![
            ("records", records, 400),
            ("local files of the mount", self.local_files(""), 600),
            ("memory of the mount, MiB", memory_mib(mount), 256),
            ("memory of an agent, MiB", memory_mib(agent), 128),
            ("memory of a metadata node, MiB", memory_mib(metad), 256),
            ("descriptors of the mount", descriptors(mount), 400),
            ("descriptors of an agent", descriptors(agent), 200),
            ("descriptors of a metadata node", descriptors(metad), 200),
            (
                "sent on a quiet day by all processes, MB",
                median(|| Ok(self.quiet_megabytes()), QUIET_PERIODS)?,
                2000,
            ),
        ];
        let restart = median(|| self.kill_mount().map(|()| self.mount()), 3)?;
        let new_mount = median(|| self.take_over(), 3)?;
        figures.push((
            "journals that a new mount fetches",
            self.local_files(".meta."),
            130,
        ));
        let fsck = || {
            let begun = Instant::now();
            self.cluster
                .run(&format!("fsck dev --kit {}", self.kit))
                .ok();
            Ok(begun.elapsed())
        };
        let fsck = median(fsck, 3)?;
        self.check_files()?;
        let figure = |(name, value, budget)| Figure {
            name,
            value,
            budget,
        };
        Ok(Costs {
            pushes: self.pushes,
            figures: figures.into_iter().map(figure).collect(),
            times: [
                ("a push, ms", push),
                ("a restart, ms", restart),
                ("a new mount, ms", new_mount),
                ("`fsck`, ms", fsck),
            ],
        })
    }

    /// Counts the local datafiles whose names contain this text.
    fn local_files(&self, text: &str) -> u64 {
        let entries = fs::read_dir(self.state_dir().join("datafiles"))
            .into_iter()
            .flatten()
            .flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names
            .filter(|name| name.ends_with(".pushed") && name.contains(text))
            .count() as u64
    }

    /// Returns what the processes would send over TCP in a day at their present rate, without the headers of packets.
    fn quiet_megabytes(&self) -> u64 {
        let processes = process::all_naming(self.cluster.base()).into_iter();
        let pids: BTreeSet<_> = processes.map(|(pid, _)| format!("pid={pid},")).collect();
        // Each connection, by its addresses, with the bytes that it has sent.
        let sent = || -> Vec<(String, u64)> {
            let listed = shell(
                self.cluster.base(),
                "ss --tcp --info --numeric --processes --oneline --no-header",
            );
            let own = listed
                .lines()
                .filter(|line| pids.iter().any(|pid| line.contains(pid)));
            let parse = |line: &str| {
                let words: Vec<_> = line.split_whitespace().collect();
                let bytes = words
                    .iter()
                    .find_map(|word| word.strip_prefix("bytes_sent:")?.parse().ok())?;
                Some((words.get(3..5)?.join(" "), bytes))
            };
            own.filter_map(parse).collect()
        };
        let before: BTreeMap<_, _> = sent().into_iter().collect();
        std::thread::sleep(QUIET_TIME);
        let since = |(connection, bytes): (String, u64)| {
            bytes.saturating_sub(*before.get(&connection).unwrap_or(&0))
        };
        let bytes: u64 = sent().into_iter().map(since).sum();
        bytes * (24 * 3_600 / QUIET_TIME.as_secs()) / 1_000_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_that_keeps_growing_or_exceeds_its_budget_fails() {
        let passes = |values: [u64; 3]| {
            let age = |value| Costs {
                pushes: 0,
                figures: vec![Figure {
                    name: "records",
                    value,
                    budget: 100,
                }],
                times: [("", Duration::ZERO); 4],
            };
            judge(&values.map(age)).is_ok()
        };
        assert!(passes([10, 60, 70]));
        assert!(!passes([10, 40, 70]));
        assert!(!passes([101, 60, 60]));
    }
}
