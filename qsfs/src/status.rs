//! `qsfs status`: show the health of the cluster on one screen, starting with the verdict.

mod screen;
pub(crate) mod tail;

use crate::backend::backends_table;
use crate::connection::ClusterConnection;
use crate::exit::{CommandError, kind_of, message};
use crate::table::{print, print_value, printable};
use crate::units;
use clap::Args;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Freshness, MetadError};
use qsfs_proto::status::{
    Finding, QuorumStatus, ResilverStatus, RotStatus, SCHEMA_VERSION, Status, StatusVerdict,
    VolumeStatus,
};
use std::fmt::Write as _;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `qsfs status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArguments {
    /// Print JSON; the fields are stable
    #[arg(long)]
    json: bool,
    /// Refresh every second until interrupted
    #[arg(long)]
    watch: bool,
    /// Show everything in full, also each backend and retired ones
    #[arg(long)]
    all: bool,
}

/// Runs `qsfs status`. Without a quorum, it prints what is known and then fails, like every command that needs
/// a quorum.
pub(crate) async fn run(arguments: &StatusArguments, cluster: Option<&Path>) -> anyhow::Result<()> {
    let connection = ClusterConnection::open_for_status(cluster)?;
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
        if arguments.json {
            print_value(&status)?;
        } else {
            if arguments.watch && std::io::stdout().is_terminal() {
                print("\x1b[2J\x1b[H")?;
            }
            print(&if arguments.all {
                render(&status, stale)
            } else {
                screen::render(&status, stale, units::now_ms())
            })?;
        }
        if !arguments.watch {
            return error.map_or(Ok(()), Err);
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// A status, and its freshness if it was read without a quorum.
pub(crate) struct StatusAnswer {
    /// The status. Without a quorum, its findings include `NO_QUORUM`.
    pub(crate) status: Status,
    /// Set if one node answered without a quorum.
    pub(crate) stale: Option<Freshness>,
}

/// Reads the status. Without a quorum, it returns what one node knows.
pub(crate) async fn fetch(connection: &ClusterConnection) -> anyhow::Result<StatusAnswer> {
    let error = match connection.client().status().await {
        Ok(status) => {
            return Ok(StatusAnswer {
                status,
                stale: None,
            });
        }
        Err(error @ MetadError::NoQuorum(_)) => error,
        Err(error) => return Err(error.into()),
    };
    let (client, observed) = connection.client().stale().observed();
    let Ok(mut status) = client.status().await else {
        return Err(error.into());
    };
    let stale = observed.freshness();
    let mut finding = no_quorum_finding(&status, stale.and_then(|fresh| fresh.age_ms), &error);
    let members = connection.client().stale().members().await;
    let members = members.unwrap_or_default();
    let silent = connection.unreachable_members(&members).await;
    if !silent.is_empty() {
        let silent = silent
            .iter()
            .map(|member| format!("{} ({})", member.name, member.address));
        let silent = silent.collect::<Vec<_>>().join(", ");
        let _ = write!(
            finding.text,
            "; start the nodes that do not answer (`qsfs metad serve`): {silent}"
        );
    }
    // The former leader no longer leads.
    status.quorum.leader.clear();
    status.findings.insert(0, finding);
    status.verdict = StatusVerdict::Critical;
    Ok(StatusAnswer { status, stale })
}

fn no_quorum_finding(status: &Status, age_ms: Option<u64>, error: &MetadError) -> Finding {
    let age = match age_ms {
        Some(age_ms) => format!(
            "it was up to date {} ago",
            units::seconds(age_ms.div_ceil(1_000))
        ),
        None => "it has not been up to date since it was started".into(),
    };
    Finding {
        name: "NO_QUORUM".into(),
        subject: "metad".into(),
        text: format!(
            "no majority of the {} voters answers ({error}); this status is what one metadata node knows, and {age}",
            status.quorum.voters
        ),
        severity: StatusVerdict::Critical,
    }
}

/// Status to show if no metadata node answers.
fn unknown_status(error: &anyhow::Error) -> StatusAnswer {
    let finding = Finding {
        name: "NO_QUORUM".into(),
        subject: "metad".into(),
        text: format!(
            "no metadata node answers ({}), so the state of volumes and backends is unknown",
            message(error)
        ),
        severity: StatusVerdict::Critical,
    };
    let status = Status {
        schema_version: SCHEMA_VERSION,
        verdict: StatusVerdict::Critical,
        findings: vec![finding],
        quorum: QuorumStatus::default(),
        volumes: Vec::new(),
        resilver: ResilverStatus::default(),
        rot: RotStatus::default(),
        backends: Vec::new(),
        last_stored_backup_ms: 0,
        last_backup_ms: 0,
    };
    StatusAnswer {
        status,
        stale: None,
    }
}

fn render(status: &Status, stale: Option<Freshness>) -> String {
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
    for volume in &status.volumes {
        line(String::new());
        line(volume_lines(volume));
    }
    line(String::new());
    line(crate::heal::line(&status.resilver));
    line(crate::scrub::bad_shards_line(status));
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

/// The metadata nodes and their newest backup in one line.
pub(crate) fn metadata_line(status: &Status) -> String {
    let QuorumStatus {
        healthy,
        voters,
        leader,
        ..
    } = &status.quorum;
    let leader = if leader.is_empty() { "none" } else { leader };
    let backup = match status.last_backup_ms {
        0 => "none known".to_owned(),
        at_ms => units::since(at_ms),
    };
    format!("quorum: {healthy} of {voters} voters healthy, leader {leader}; last backup: {backup}")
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
        "backup on the backends: {}; last drill: {}",
        since(status.last_stored_backup_ms),
        since(drilled.max().unwrap_or(0))
    )
}

/// The largest kind of loss that a volume still survives.
pub(crate) fn may_still_fail(volume: &VolumeStatus) -> String {
    let budget = volume.loss_budget;
    let kinds = [
        (budget.locations, "location"),
        (budget.nodes, "node"),
        (budget.backends, "backend"),
    ];
    match kinds.into_iter().find(|(count, _)| *count > 0) {
        Some((1, kind)) => format!("1 {kind}"),
        Some((count, kind)) => format!("{count} {kind}s"),
        None => "nothing".to_owned(),
    }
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
    let budget = &volume.loss_budget;
    let _ = write!(
        text,
        "\n  may still fail: {} locations, {} nodes or {} backends\n  at risk: {}",
        budget.locations,
        budget.nodes,
        budget.backends,
        at_risk(volume)
    );
    if let Some(upload) = volume.upload {
        let _ = write!(text, "\n  upload: {upload}");
    }
    let followers = volume.followers.iter().map(tail::follower_line);
    for line in volume.tail.iter().map(tail::tail_line).chain(followers) {
        let _ = write!(text, "\n  {line}");
    }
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
    if volume.kit_recovers_cluster {
        text.push_str("\n  its kit can recover the cluster from the backends");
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

pub(crate) fn at_risk(volume: &VolumeStatus) -> String {
    let amount = match volume.at_risk_bytes {
        0 if volume.at_risk_unknown => {
            return "unknown, because the writer has not reported lately".to_owned();
        }
        0 => return "nothing".to_owned(),
        bytes => units::bytes(bytes),
    };
    if let Some(report) = &volume.tail {
        return format!(
            "{}; {amount} not pushed yet, {} in the tail",
            tail::window(report),
            units::bytes(report.stored_bytes)
        );
    }
    let lately = if volume.at_risk_unknown {
        " at the writer's last report"
    } else {
        ""
    };
    let age = units::seconds(volume.at_risk_age_s);
    format!("{amount}, the oldest for {age}{lately}")
}
