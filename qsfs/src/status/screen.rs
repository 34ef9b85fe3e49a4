//! The status on one screen of 80 columns and 24 lines. If not everything fits, what needs attention comes first.
//!
//! A finding ends with its advice, so it is wrapped and never cut. A terminal gets as many whole findings as fit, and
//! at least one. A pipe gets all of them, because whoever reads a mail or a log cannot ask for more.

use crate::output::{TextTable, printable};
use crate::units;
use console::{measure_text_width, style, truncate_str};
use qsfs_admin::internal::mirror_state;
use qsfs_admin::status_text::{self, shared, tail};
use qsfs_proto::api::Freshness;
use qsfs_proto::api::TailReport;
use qsfs_proto::status::{Finding, Status, StatusVerdict, VolumeStatus};
use std::cmp::Reverse;
use std::collections::BTreeSet;

const COLUMNS: usize = 80;
/// Lines that the status may take. The last line of the screen is left for the prompt.
const LINES: usize = 23;
/// The tables get this many lines, however many findings there are.
const TABLE_LINES_MIN: usize = 6;
/// Number of reasons that are shown for what may still fail.
const LIMITS_MAX: usize = 3;
/// Number of volumes for which each kind of sentence is shown.
const SENTENCES_MAX: usize = 2;
/// What the further lines of a wrapped text begin with.
const INDENT: &str = "    ";
/// Lines for followers, shared mounts and their locks together.
const MOUNT_LINES_MAX: usize = 4;
const LOCK_LINES_MAX: usize = 2;
const UPLOAD_LINES_MAX: usize = 2;
const RETENTION_LINES_MAX: usize = 2;
const MIRROR_LINES_MAX: usize = 2;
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

/// What the screen depends on besides the status.
pub(super) struct Circumstances {
    /// Set if the status was read without a quorum.
    pub(super) stale: Option<Freshness>,
    pub(super) now_ms: u64,
    /// The sentence about the clock of this machine, if it is wrong.
    pub(super) wrong_clock: Option<String>,
    pub(super) is_terminal: bool,
}

pub(super) fn render(status: &Status, circumstances: &Circumstances) -> String {
    // A pipe has room for everything.
    let limit = |lines, most| {
        limit(
            lines,
            if circumstances.is_terminal {
                most
            } else {
                usize::MAX
            },
        )
    };
    let date = units::date(circumstances.now_ms);
    let verdict = format!("{:<56}{date}", super::verdict(status));
    let mut summary = vec![at_risk(&status.volumes)];
    summary.extend(limit(only_at_home(&status.volumes), UPLOAD_LINES_MAX));
    summary.extend([
        status_text::resilver_line(&status.resilver),
        status_text::metadata_line(status),
        super::recovery_line(status),
    ]);
    let to_reencode: u64 = status.volumes.iter().map(|volume| volume.to_reencode).sum();
    if to_reencode > 0 {
        summary.push(format!(
            "new policy: {to_reencode} datafiles left to re-encode"
        ));
    }
    summary.extend(status_text::forecast_line(status));
    summary.extend(limit(uploads(&status.volumes), UPLOAD_LINES_MAX));
    summary.extend(slowdown(&status.volumes));
    summary.extend(limit(retentions(&status.volumes), RETENTION_LINES_MAX));
    summary.extend(limit(mirrors(&status.volumes), MIRROR_LINES_MAX));
    summary.extend(mounts(&status.volumes));
    summary.extend(circumstances.stale.map(super::stale_line));
    summary.extend(
        circumstances
            .wrong_clock
            .iter()
            .flat_map(|line| wrap("", line)),
    );
    if !circumstances.is_terminal {
        let whole = |line: String| match measure_text_width(&line) > COLUMNS {
            true => wrap("", &line),
            false => vec![line],
        };
        summary = summary.into_iter().flat_map(whole).collect();
    }
    let volumes = volumes(status);
    let limits = limits(&status.volumes);
    let locations = locations(status);
    let table_lines = (volumes.len() + locations.len()).min(TABLE_LINES_MIN);
    // The verdict and two empty lines take three lines.
    let room = LINES.saturating_sub(summary.len() + limits.len() + 3);
    let finding_lines = match circumstances.is_terminal {
        true => room.saturating_sub(table_lines),
        false => usize::MAX,
    };
    let findings = findings(&status.findings, finding_lines);
    let room = room.saturating_sub(findings.len());
    // On a terminal, findings and tables matter more than these sentences.
    let mut sentences = sentences(&status.volumes);
    if circumstances.is_terminal && sentences.len() + table_lines > room {
        sentences.clear();
    }
    let room = match circumstances.is_terminal {
        true => room.saturating_sub(sentences.len()),
        false => room,
    };
    let room = room.max(table_lines);
    let mut volumes = limit(volumes, room.saturating_sub(locations.len()).max(room / 2));
    let locations = limit(locations, room.saturating_sub(volumes.len()));
    volumes.extend(limits);
    volumes.extend(sentences);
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

/// Breaks a text into lines between words. A command in backticks stays on one line if it fits, so that it can be
/// copied. A word that is longer than a line is left to the terminal.
fn wrap(first_indent: &str, text: &str) -> Vec<String> {
    let text = printable(text);
    let mut lines: Vec<String> = Vec::new();
    let mut is_in_command = false;
    let ends_phrase = |char: char| {
        is_in_command ^= char == '`';
        char == ' ' && !is_in_command
    };
    for phrase in text.split(ends_phrase) {
        let is_too_long = INDENT.len() + measure_text_width(phrase) > COLUMNS;
        for part in phrase.split(|char| char == ' ' && is_too_long) {
            match lines.last_mut() {
                None => lines.push(format!("{first_indent}{part}")),
                Some(line) if measure_text_width(line) + measure_text_width(part) < COLUMNS => {
                    line.extend([" ", part]);
                }
                Some(_) => lines.push(format!("{INDENT}{part}")),
            }
        }
    }
    lines
}

/// The lines of the first findings that fit into `room` lines, and at least those of the first one.
fn findings(findings: &[Finding], room: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for (shown, finding) in findings.iter().enumerate() {
        let text = format!("{} {}: {}", finding.name, finding.subject, finding.text);
        let wrapped = wrap("  ", &text);
        let left = findings.len() - shown;
        // Unless this is the last finding, a line must remain to say that others are left out.
        if shown > 0 && lines.len() + wrapped.len() + usize::from(left > 1) > room {
            lines.push(format!("  … and {left} more: qsfs status --all"));
            break;
        }
        lines.extend(wrapped.iter().map(|line| coloured(line, finding.severity)));
    }
    lines
}

/// What the files survive, and the advice for policies and disks. A sentence names its volume only if volumes differ.
fn sentences(volumes: &[VolumeStatus]) -> Vec<String> {
    let are_alike = volumes
        .iter()
        .all(|volume| volume.survives == volumes[0].survives);
    let survives = volumes.iter().map(|volume| match are_alike {
        true => volume.survives.clone(),
        false => format!("{}: {}", volume.name, volume.survives),
    });
    let survives = survives.take(if are_alike { 1 } else { usize::MAX });
    let texts = [survives.collect::<Vec<_>>(), status_text::advice(volumes)].map(|mut texts| {
        texts.retain(|text| !text.is_empty());
        limit(texts, SENTENCES_MAX)
    });
    texts
        .iter()
        .flatten()
        .flat_map(|text| wrap("", text))
        .collect()
}

/// The reasons why less may fail than the shards survive. Most volumes have the same reasons.
fn limits(volumes: &[VolumeStatus]) -> Vec<String> {
    let all = volumes.iter().flat_map(|volume| &volume.limited_by);
    let distinct = all.collect::<BTreeSet<_>>().into_iter();
    let lines = distinct.map(|reason| wrap("", &format!("limit: {reason}")).join("\n"));
    let shown = limit(lines.collect(), LIMITS_MAX).join("\n");
    shown.lines().map(str::to_owned).collect()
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

/// One line for each volume with data that waits at home, the oldest first.
fn only_at_home(volumes: &[VolumeStatus]) -> Vec<String> {
    let all = volumes
        .iter()
        .filter_map(|volume| Some((&volume.name, volume.offsite?)));
    let mut waiting = Vec::from_iter(all.filter(|(_, offsite)| offsite.waiting_bytes > 0));
    waiting.sort_by_key(|(_, offsite)| Reverse(offsite.age_ms));
    let lines = waiting
        .iter()
        .map(|(name, offsite)| format!("{}, only at home: {offsite}", cut(name, NAME_COLUMNS)));
    lines.collect()
}

/// Why the writer of the first such volume slows its programs down. The volumes share the link.
fn slowdown(volumes: &[VolumeStatus]) -> Vec<String> {
    let slowed = volumes.iter().find(|volume| !volume.slowdown.is_empty());
    slowed.map_or_else(Vec::new, |volume| {
        let name = cut(&volume.name, NAME_COLUMNS);
        wrap(
            "",
            &format!(
                "{name}, writers are slowed down: {}",
                printable(&volume.slowdown)
            ),
        )
    })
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

/// One line for each mirror, beginning with the one that has lacked changes for the longest time.
fn mirrors(volumes: &[VolumeStatus]) -> Vec<String> {
    let mut lines = Vec::new();
    for volume in volumes {
        for mirror in &volume.mirrors {
            let line = format!(
                "mirror of {}: {} ({})",
                cut(&volume.name, NAME_COLUMNS),
                mirror_state(volume, mirror),
                mirror.target
            );
            lines.push((mirror.head == volume.head, mirror.current_ms, line));
        }
    }
    lines.sort();
    lines.into_iter().map(|(_, _, line)| line).collect()
}

fn at_risk(volumes: &[VolumeStatus]) -> String {
    let mut all = VolumeStatus::default();
    for volume in volumes {
        all.at_risk_bytes = all.at_risk_bytes.saturating_add(volume.at_risk_bytes);
        all.at_risk_age_s = all.at_risk_age_s.max(volume.at_risk_age_s);
        all.at_risk_unknown |= volume.at_risk_unknown;
        all.tail_absent |= volume.tail_absent;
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
    let mut table = TextTable::new(&["LOCATION", "NODES", "DISKS UP", "USED", "FREE", "TOTAL"]);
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
mod tests;
