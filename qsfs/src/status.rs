//! `qsfs status`: show the health of the cluster on one screen, starting with the verdict.

mod screen;

use crate::backend::backends_table;
use crate::exit::{CommandError, kind_of};
use crate::output::{notice, print, print_value, printable};
use crate::units;
use clap::Args;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::{mirror_details, mirror_state};
use qsfs_admin::status::{StatusAnswer, fetch, unknown_status};
use qsfs_admin::status_text::{
    at_risk, bad_shards_line, forecast_line, held, metadata_line, resilver_line, retained_states,
    shared, tail,
};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::Freshness;
use qsfs_proto::identity::VolumeScope;
use qsfs_proto::status::{LossBudget, Status, StatusVerdict, VolumeStatus};
use std::fmt::Write as _;
use std::io::IsTerminal;
use std::time::Duration;

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct StatusArguments {
    /// Print JSON; the fields are stable
    #[arg(long)]
    json: bool,
    /// Refresh every second until interrupted
    #[arg(long)]
    watch: bool,
    /// Show all details, including every backend, even retired ones
    #[arg(long)]
    all: bool,
}

/// Runs `qsfs status`. Without a quorum, it prints what is known and then fails, like every command that needs
/// a quorum.
pub(crate) async fn run(
    arguments: &StatusArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let connection = cluster.connect_for_status()?;
    loop {
        let (StatusAnswer { status, stale }, error) = match fetch(&connection).await {
            Ok(asked) => {
                let text = "no majority of the metadata nodes answers; the status above is what one of them knows";
                let error = asked
                    .stale
                    .map(|_| CommandError::new(ErrorKind::NoQuorum, text).into());
                (asked, error)
            }
            // Scripts always get JSON, and `--watch` continues through an outage.
            Err(error)
                if (arguments.json || arguments.watch)
                    && kind_of(&error) == ErrorKind::NoQuorum =>
            {
                (unknown_status(&error), Some(error))
            }
            Err(error) => return Err(error),
        };
        let now_ms = units::now_ms();
        let wrong_clock = connection
            .client()
            .clock()
            .heard_ms()
            .and_then(|at_ms| own_clock_line(now_ms, at_ms));
        if arguments.json {
            if let Some(line) = &wrong_clock {
                notice(line);
            }
            print_value(&status)?;
        } else {
            let is_terminal = std::io::stdout().is_terminal();
            if arguments.watch && is_terminal {
                print("\x1b[2J\x1b[H")?;
            }
            print(&if arguments.all {
                render(&status, stale, wrong_clock)
            } else {
                let circumstances = screen::Circumstances {
                    stale,
                    now_ms,
                    wrong_clock,
                    is_terminal,
                };
                screen::render(&status, &circumstances)
            })?;
            let scope = connection.context().identity().peer().volume_scope();
            if matches!(scope, Some(VolumeScope::One(_))) {
                print(
                    "The certificate of this machine is for one volume, so no others are shown.\n",
                )?;
            }
        }
        if !arguments.watch {
            return error.map_or(Ok(()), Err);
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Says that the clock of this machine differs from the cluster's, if it does. The cluster has no finding for that.
fn own_clock_line(own_ms: u64, cluster_ms: u64) -> Option<String> {
    let off_ms = own_ms.abs_diff(cluster_ms);
    let side = if own_ms < cluster_ms {
        "behind"
    } else {
        "ahead of"
    };
    (off_ms > crate::doctor::CLOCK_DIFFERENCE_MAX_MS).then(|| {
        format!(
            "the clock of this machine is {} {side} that of the cluster, so the ages shown are wrong; check `date` \
             here and on the metadata nodes, and correct the wrong clock with `timedatectl set-ntp true`",
            units::seconds(off_ms / 1_000)
        )
    })
}

fn render(status: &Status, stale: Option<Freshness>, wrong_clock: Option<String>) -> String {
    let mut text = String::new();
    let mut line = |what: String| {
        let lines: Vec<_> = what.lines().map(printable).collect();
        text.push_str(&lines.join("\n"));
        text.push('\n');
    };
    if let Some(fresh) = stale {
        line(format!("{} (applied {})", stale_line(fresh), fresh.applied));
    }
    line(verdict(status));
    for finding in &status.findings {
        line(format!(
            "  {} {}: {}",
            finding.name, finding.subject, finding.text
        ));
    }
    if let Some(wrong_clock) = wrong_clock {
        line(wrong_clock);
    }
    for volume in &status.volumes {
        line(String::new());
        line(volume_lines(volume));
    }
    line(String::new());
    line(resilver_line(&status.resilver));
    line(bad_shards_line(status));
    if let Some(forecast) = forecast_line(status) {
        line(forecast);
    }
    line(recovery_line(status));
    line(format!(
        "{}; term {}, applied {}",
        metadata_line(status),
        status.quorum.term,
        status.quorum.applied
    ));
    line(String::new());
    text.push_str(&backends_table(&status.backends).render());
    text
}

fn stale_line(fresh: Freshness) -> String {
    let age = fresh.age_ms.map_or("of unknown age".to_owned(), |age_ms| {
        format!("at most {} old", units::seconds(age_ms.div_ceil(1_000)))
    });
    format!("NO QUORUM: this status is what one metadata node knows, {age}")
}

fn verdict(status: &Status) -> String {
    let word = match status.verdict {
        StatusVerdict::Ok => "ok",
        StatusVerdict::Warning => "WARNING",
        StatusVerdict::Critical => "CRITICAL",
    };
    match status.findings.len() {
        0 => format!("{word}: nothing to do"),
        1 => format!("{word}: 1 finding (`qsfs explain NAME` for details)"),
        many => format!("{word}: {many} findings (`qsfs explain NAME` for details)"),
    }
}

/// The newest backup on the backends, and the newest drill of any volume.
fn recovery_line(status: &Status) -> String {
    let since = |at_ms| {
        if at_ms == 0 {
            "none".to_owned()
        } else {
            units::since(at_ms)
        }
    };
    let drilled = status
        .volumes
        .iter()
        .filter_map(|volume| Some(volume.drills.as_ref()?.last.as_ref()?.ended_ms));
    format!(
        "backup on the data disks: {}; last drill: {}",
        since(status.last_stored_backup_ms),
        since(drilled.max().unwrap_or(0))
    )
}

fn losses(budget: LossBudget) -> String {
    format!(
        "{} locations, {} nodes or {} backends",
        budget.locations, budget.nodes, budget.backends
    )
}

/// What is on its way to the other locations. Each line begins with a line break.
fn upload_lines(volume: &VolumeStatus) -> String {
    let mut text = String::new();
    if let Some(upload) = volume.upload {
        let _ = write!(text, "\n  upload: {upload}");
    }
    if let Some(offsite) = volume.offsite {
        let _ = write!(text, "\n  only at home: {offsite}");
    }
    if !volume.slowdown.is_empty() {
        let _ = write!(
            text,
            "\n  writers are slowed down: {}",
            printable(&volume.slowdown)
        );
    }
    text
}

fn drill_lines(volume: &VolumeStatus) -> String {
    let mut text = String::new();
    if let Some(last) = volume
        .drills
        .as_ref()
        .and_then(|drills| drills.last.as_ref())
    {
        let _ = write!(
            text,
            "\n  drill {}: {}",
            units::since(last.ended_ms),
            crate::drill::describe(last)
        );
    }
    if let Some(due_ms) = volume.drills.as_ref().and_then(|drills| drills.due_ms()) {
        let _ = write!(text, "\n  next drill: {}", units::date(due_ms));
    }
    text
}

fn volume_lines(volume: &VolumeStatus) -> String {
    let mut text = format!(
        "volume {}: policy {}, {} in {} datafiles, head {}, epoch {}, writer {}",
        volume.name,
        volume.policy,
        units::bytes(volume.bytes),
        volume.datafiles,
        volume.head,
        volume.epoch,
        volume.writer.as_deref().unwrap_or("none")
    );
    let left = volume.may_still_fail.unwrap_or(volume.loss_budget);
    let _ = write!(text, "\n  may still fail: {}", losses(left));
    if let Some(capacity) = &volume.capacity {
        let [free, total] = [capacity.free_bytes, capacity.total_bytes].map(units::bytes);
        let _ = write!(text, "\n  room at this policy: {free} of {total}");
    }
    let disks = volume.capacity.as_ref().map(|capacity| &capacity.advice);
    for sentence in [&volume.survives, &volume.advice].into_iter().chain(disks) {
        if !sentence.is_empty() {
            let _ = write!(text, "\n  {}", printable(sentence));
        }
    }
    for limit in &volume.limited_by {
        let _ = write!(text, "\n  limit: {}", printable(limit));
    }
    if left != volume.loss_budget && volume.datafiles > 0 {
        let _ = write!(
            text,
            "\n  the shards alone survive: {}",
            losses(volume.loss_budget)
        );
    }
    if volume.journals_without_extra_parity > 0 {
        let _ = write!(
            text,
            "\n  journals that still lack their extra parity: {}",
            volume.journals_without_extra_parity
        );
    }
    let _ = write!(text, "\n  at risk: {}", at_risk(volume));
    if volume.snapshot_bytes > 0 {
        let _ = write!(
            text,
            "\n  snapshots hold: {}",
            units::bytes(volume.snapshot_bytes)
        );
    }
    text.push_str(&upload_lines(volume));
    if let Some(retention) = &volume.retention {
        let _ = write!(
            text,
            "\n  retention: {}; holds {}",
            retained_states(retention),
            held(retention)
        );
    }
    for mirror in &volume.mirrors {
        let line = format!(
            "mirror {}: {}; {}",
            mirror.target,
            mirror_state(volume, mirror),
            mirror_details(mirror)
        );
        let _ = write!(text, "\n  {}", crate::output::printable(&line));
    }
    let followers = volume.followers.iter().map(tail::follower_line);
    for line in volume.tail.iter().map(tail::tail_line).chain(followers) {
        let _ = write!(text, "\n  {line}");
    }
    let mounts = volume.shared_mounts.iter().map(shared::mount_line);
    for line in mounts.chain(shared::lock_waits(volume).map(shared::lock_wait)) {
        let _ = write!(text, "\n  {}", printable(&line));
    }
    text.push_str(&drill_lines(volume));
    if volume.kit_recovers_cluster {
        text.push_str("\n  its kit can recover the cluster from the disks");
    }
    if volume.to_reencode > 0 {
        let _ = write!(text, "\n  to re-encode: {} datafiles", volume.to_reencode);
    }
    if volume.below_policy > 0 || volume.unreadable > 0 {
        let _ = write!(
            text,
            "\n  below policy: {} datafiles, unreadable now: {}",
            volume.below_policy, volume.unreadable
        );
    }
    text
}
