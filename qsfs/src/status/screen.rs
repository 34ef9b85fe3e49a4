//! The status on one screen of 80 columns and 24 lines. If not everything fits, what needs attention comes first.

use crate::output::{TextTable, printable};
use crate::units;
use console::{style, truncate_str};
use qsfs_admin::status_text::{self, shared, tail};
use qsfs_proto::api::Freshness;
use qsfs_proto::api::TailReport;
use qsfs_proto::status::{Finding, Status, StatusVerdict, VolumeStatus};
use std::cmp::Reverse;

const COLUMNS: usize = 80;
/// Lines that the status may take. The last line of the screen is left for the prompt.
const LINES: usize = 23;
/// The tables get this many lines if that leaves a line for the findings, however many findings there are.
const TABLE_LINES_MIN: usize = 8;
/// Lines for followers, shared mounts and their locks together.
const MOUNT_LINES_MAX: usize = 4;
const LOCK_LINES_MAX: usize = 2;
const UPLOAD_LINES_MAX: usize = 2;
const RETENTION_LINES_MAX: usize = 2;
/// Maximum number of characters of a name in a table.
const NAME_COLUMNS: usize = 16;

fn cut(text: &str, columns: usize) -> String {
    truncate_str(&printable(text), columns, "…").into_owned()
}

fn coloured(line: &str, severity: StatusVerdict) -> String {
    let line = style(line);
    match severity {
        StatusVerdict::Ok => line.green(),
        StatusVerdict::Warning => line.yellow(),
        StatusVerdict::Critical => line.red(),
    }
    .to_string()
}

/// Keeps at most `most` lines. The last line then says how many are left out.
fn limit(mut lines: Vec<String>, most: usize) -> Vec<String> {
    if lines.len() > most {
        let more = lines.split_off(most - 1).len();
        lines.push(format!("… and {more} more: qsfs status --all"));
    }
    lines
}

pub(super) fn render(status: &Status, stale: Option<Freshness>, now_ms: u64) -> String {
    let verdict = format!("{:<56}{}", super::verdict(status), units::date(now_ms));
    let mut summary = vec![
        at_risk(&status.volumes),
        status_text::resilver_line(&status.resilver),
        status_text::metadata_line(status),
        super::recovery_line(status),
    ];
    let to_reencode: u64 = status.volumes.iter().map(|volume| volume.to_reencode).sum();
    if to_reencode > 0 {
        summary.push(format!(
            "new policy: {to_reencode} datafiles left to re-encode"
        ));
    }
    summary.extend(status_text::forecast_line(status));
    summary.extend(limit(uploads(&status.volumes), UPLOAD_LINES_MAX));
    summary.extend(limit(retentions(&status.volumes), RETENTION_LINES_MAX));
    summary.extend(mounts(&status.volumes));
    summary.extend(stale.map(super::stale_line));
    let volumes = volumes(status);
    let locations = locations(status);
    // The verdict and two empty lines take three lines.
    let mut room = LINES - summary.len() - 3;
    let table_lines = (volumes.len() + locations.len()).min(TABLE_LINES_MIN);
    let findings = findings(&status.findings, room.saturating_sub(table_lines).max(1));
    room -= findings.len();
    let volumes = limit(volumes, room.saturating_sub(locations.len()).max(room / 2));
    let locations = limit(locations, room - volumes.len());
    let mut lines = vec![coloured(&cut(&verdict, COLUMNS), status.verdict)];
    lines.extend(findings);
    lines.extend(
        [summary, volumes, locations]
            .join(&String::new())
            .iter()
            .map(|line| cut(line, COLUMNS)),
    );
    lines.join("\n") + "\n"
}

fn findings(findings: &[Finding], room: usize) -> Vec<String> {
    let each = (room / findings.len().max(1)).max(1);
    let lines = findings.iter().flat_map(|finding| {
        let mut lines = vec![format!("  {} {}:", finding.name, finding.subject)];
        for word in finding.text.split(' ') {
            let is_last = lines.len() == each;
            match lines.last_mut() {
                Some(line) if is_last || line.len() + word.len() < COLUMNS => {
                    line.extend([" ", word])
                }
                _ => lines.push(format!("    {word}")),
            }
        }
        lines
            .into_iter()
            .map(|line| coloured(&cut(&line, COLUMNS), finding.severity))
    });
    limit(lines.collect(), room)
}

/// The locks that programs wait for, the shared mounts and the followers. The longest waits, the leading mounts, the
/// mounts with a problem and the oldest followers come first.
fn mounts(volumes: &[VolumeStatus]) -> Vec<String> {
    let mut waits = Vec::new();
    let mut mounts = Vec::new();
    let mut followers = Vec::new();
    for volume in volumes {
        let line = |text: String| format!("{}, {text}", cut(&volume.name, NAME_COLUMNS));
        for wait in shared::lock_waits(volume) {
            waits.push((wait.waited_s, line(shared::lock_wait(wait))));
        }
        for mount in &volume.shared_mounts {
            let rank = u64::from(mount.report.leads) + u64::from(mount.report.problem().is_some());
            mounts.push((rank, line(shared::mount_line(mount))));
        }
        for follower in &volume.followers {
            followers.push((follower.age_ms, line(tail::follower_line(follower))));
        }
    }
    let [waits, mounts, followers] = [waits, mounts, followers].map(|mut lines| {
        lines.sort_by_key(|(rank, _)| Reverse(*rank));
        lines.into_iter().map(|(_, line)| line).collect::<Vec<_>>()
    });
    let mut lines = limit(waits, LOCK_LINES_MAX);
    lines.extend(limit(
        [mounts, followers].concat(),
        MOUNT_LINES_MAX - lines.len(),
    ));
    lines
}

/// One line for each running upload, the largest first.
fn uploads(volumes: &[VolumeStatus]) -> Vec<String> {
    let mut uploads: Vec<_> = volumes
        .iter()
        .filter_map(|volume| Some((&volume.name, volume.upload?)))
        .collect();
    uploads.sort_by_key(|(_, upload)| Reverse(upload.left_bytes));
    let lines = uploads
        .iter()
        .map(|(name, upload)| format!("upload of {}: {upload}", cut(name, NAME_COLUMNS)));
    lines.collect()
}

/// One line for each volume with retention, beginning with the volume that holds most.
fn retentions(volumes: &[VolumeStatus]) -> Vec<String> {
    let mut retentions: Vec<_> = volumes
        .iter()
        .filter_map(|volume| Some((&volume.name, volume.retention.as_ref()?)))
        .collect();
    retentions.sort_by_key(|(_, retention)| Reverse(retention.held_bytes));
    let lines = retentions.iter().map(|(name, retention)| {
        format!(
            "retention of {} holds {}",
            cut(name, NAME_COLUMNS),
            status_text::held(retention)
        )
    });
    lines.collect()
}

fn at_risk(volumes: &[VolumeStatus]) -> String {
    let mut all = VolumeStatus::default();
    for volume in volumes {
        all.at_risk_bytes = all.at_risk_bytes.saturating_add(volume.at_risk_bytes);
        all.at_risk_age_s = all.at_risk_age_s.max(volume.at_risk_age_s);
        all.at_risk_unknown |= volume.at_risk_unknown;
    }
    // If a volume with unpushed data has no tail, the sum has no tail either, so all unpushed data counts as at risk.
    let mut written = volumes
        .iter()
        .filter(|volume| volume.at_risk_bytes > 0 || volume.at_risk_unknown);
    all.tail = written.try_fold(TailReport::default(), |sum, volume| {
        let tail = volume.tail.as_ref()?;
        Some(TailReport {
            window_ms: sum.window_ms.max(tail.window_ms),
            stored_bytes: sum.stored_bytes.saturating_add(tail.stored_bytes),
            ..sum
        })
    });
    format!("at risk: {}", status_text::at_risk(&all))
}

fn volumes(status: &Status) -> Vec<String> {
    let mut volumes: Vec<_> = status.volumes.iter().collect();
    volumes.sort_by_key(|volume| {
        (
            Reverse((volume.unreadable > 0, volume.below_policy > 0)),
            &volume.name,
        )
    });
    let mut table = TextTable::new(&[
        "VOLUME",
        "POLICY",
        "SIZE",
        "AT RISK",
        "MAY STILL FAIL",
        "WRITER",
    ]);
    for volume in volumes {
        let at_risk = tail::at_risk_cell(volume);
        table.row(vec![
            cut(&volume.name, NAME_COLUMNS),
            volume.policy.clone(),
            units::bytes(volume.bytes),
            at_risk,
            status_text::may_still_fail(volume),
            volume.writer.as_deref().unwrap_or("none").to_owned(),
        ]);
    }
    table.render().lines().map(str::to_owned).collect()
}

fn locations(status: &Status) -> Vec<String> {
    let mut locations = crate::location::sum(status);
    locations.sort_by_key(|location| location.backends_up == location.backends);
    let mut table = TextTable::new(&["LOCATION", "NODES", "BACKENDS UP", "USED", "FREE", "TOTAL"]);
    for location in locations {
        table.row(vec![
            cut(&location.name, NAME_COLUMNS),
            location.nodes.to_string(),
            format!("{} of {}", location.backends_up, location.backends),
            units::bytes(location.used_bytes),
            units::bytes(location.free_bytes),
            units::bytes(location.capacity_bytes),
        ]);
    }
    table.render().lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_proto::api::SharedReport;
    use qsfs_proto::status::{BackendStatus, SharedMountStatus};

    #[test]
    fn any_cluster_fits_the_screen() {
        let long = "a long \x1b[2J text\n".repeat(40);
        let first = qsfs_admin::status::unknown_status(&anyhow::anyhow!("{long}")).status;
        let report = SharedReport {
            lock_waits: vec![Default::default()],
            ..SharedReport::default()
        };
        let counts = [0, 1, 2, 5, 12, 50];
        for findings in counts {
            for volumes in counts {
                for locations in counts {
                    let volume = VolumeStatus {
                        name: long.clone(),
                        writer: Some(long.clone()),
                        to_reencode: 1,
                        upload: Some(Default::default()),
                        retention: Some(Default::default()),
                        followers: vec![Default::default()],
                        shared_mounts: vec![SharedMountStatus::new(long.clone(), report.clone())],
                        ..VolumeStatus::default()
                    };
                    let backend = |number: usize| BackendStatus {
                        location: number.to_string(),
                        ..BackendStatus::default()
                    };
                    let status = Status {
                        findings: vec![first.findings[0].clone(); findings],
                        volumes: vec![volume; volumes],
                        backends: (0..locations).map(backend).collect(),
                        ..first.clone()
                    };
                    let text = render(
                        &status,
                        Some(Freshness {
                            applied: 1,
                            age_ms: None,
                        }),
                        0,
                    );
                    assert!(
                        text.lines().count() <= LINES && !text.contains("\x1b[2J"),
                        "{text}"
                    );
                    assert!(
                        text.lines()
                            .all(|line| console::measure_text_width(line) <= COLUMNS),
                        "{text}"
                    );
                    assert!(
                        text.contains("VOLUME") && text.contains("LOCATION"),
                        "{text}"
                    );
                }
            }
        }
    }
}
