//! The HTML of the web page. It has no scripts, and the templates escape every text.

use crate::history::{ChartSample, DAY_MS, SAMPLE_INTERVAL};
use maud::{DOCTYPE, Html, html};
use qsfs_admin::answers::{self, WhoIsTold};
use qsfs_admin::internal::HomeCopy;
use qsfs_admin::internal::{mirror_details, mirror_state};
use qsfs_admin::status_text::{self, shared};
use qsfs_admin::units;
use qsfs_proto::api::AuditEvent;
use qsfs_proto::clock;
use qsfs_proto::status::{BackendState, BackendStatus, Status, VolumeStatus};
use std::collections::BTreeMap;
use std::fmt::Write as _;

fn document(title: &str, body: &Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="refresh" content="15";
                link rel="stylesheet" href="/style.css";
                title { (title) }
            }
            body {
                header { b { "QSFS" } small { (clock::format_utc(clock::now_ms())) } }
                main { (body) }
            }
        }
    };
    page.into_string()
}

/// Renders a message, and formats the commands between backticks as code.
fn message(text: &str) -> Html {
    html! {
        @for (position, part) in text.split('`').enumerate() {
            @if position % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

pub(crate) fn notice(text: &str) -> String {
    document("QSFS", &html! { p.card { (message(text)) } })
}

/// What the page shows to one visitor.
pub(crate) struct PageFacts {
    pub(crate) status: Status,
    /// What the second home has, while the main home does not answer.
    pub(crate) copy: Option<HomeCopy>,
    /// `None` if the nodes have not answered.
    pub(crate) told: Option<WhoIsTold>,
    /// The newest first. The list is empty for a visitor who may not read the audit log.
    pub(crate) events: Vec<AuditEvent>,
}

pub(crate) fn overview(facts: &PageFacts, samples: &[ChartSample]) -> String {
    let status = &facts.status;
    let number = |count: u64| count.to_string();
    let body = html! {
        (questions(facts))
        (problems(status))
        (events(&facts.events))
        h2 { "Disks" }
        .grid { (storage(status)) }
        h2 { "Volumes" }
        .grid { (volumes(status)) }
        h2 { "Repairs and metadata" }
        .card {
            p { (status_text::resilver_line(&status.resilver)) }
            p { (status_text::bad_shards_line(status)) }
            p { (status_text::metadata_line(status)) }
        }
        h2 { "Last 24 hours" }
        .grid {
            (chart("Used space", samples, |sample| sample.used_bytes, units::bytes))
            (chart("Not pushed yet", samples, |sample| sample.at_risk_bytes, units::bytes))
            (chart("Shards to repair", samples, |sample| sample.shards_to_rebuild, number))
            (chart("Disks up", samples, |sample| sample.backends_up, number))
        }
    };
    document(&format!("QSFS: {}", status.verdict.as_str()), &body)
}

fn questions(facts: &PageFacts) -> Html {
    let status = &facts.status;
    let copy = facts.copy.as_ref();
    let (alarm, safety) = match copy {
        Some(copy) => answers::safety_without_main(status, copy, "here"),
        None => answers::safety(status),
    };
    let paragraphs = |texts: Vec<String>| html! { @for text in texts { p { (message(&text)) } } };
    html! {
        h1 { "Are my files safe?" }
        p.answer.(alarm.as_str()) { (safety) }
        .grid.questions {
            section.card { h2 { "What should I do?" } (paragraphs(answers::tasks(status, copy))) }
            section.card { h2 { "What may fail?" } (paragraphs(answers::survival(status))) }
            section.card { h2 { "When was that last proven?" } (paragraphs(answers::proofs(status))) }
            section.card { h2 { "When are the disks full?" } p { (answers::space(status)) } }
            section.card { h2 { "How far can I go back?" } (paragraphs(answers::snapshots(status))) }
            section.card {
                h2 { "Who is told?" }
                @if let Some(told) = &facts.told {
                    @for problem in &told.problems { p.warning { (message(problem)) } }
                    (paragraphs(told.facts.clone()))
                } @else {
                    p { "That is not known now." }
                }
            }
        }
    }
}

fn events(events: &[AuditEvent]) -> Html {
    html! {
        @if !events.is_empty() {
            h2 { "What has happened lately?" }
            .card {
                @for event in events {
                    .row { b { (answers::event_title(event.action)) } small { (clock::format_utc(event.time_ms)) } }
                    p.event { (answers::event_details(event)) }
                }
            }
        }
    }
}

fn problems(status: &Status) -> Html {
    html! {
        @if !status.findings.is_empty() { h2 { "Problems" } }
        @for finding in &status.findings {
            .card.finding {
                h3 { span.(finding.severity.as_str()) { (finding.name) } small { (finding.subject) } }
                p { (message(&finding.text)) }
                @if let Some(kind) = finding.kind() {
                    p { b { "What to do: " } (message(kind.advice())) }
                }
            }
        }
    }
}

fn volumes(status: &Status) -> Html {
    html! {
        @if status.volumes.is_empty() { p.card { (message("None yet: `qsfs volume create` makes one.")) } }
        @for volume in &status.volumes {
            @let unfinished = volume.below_policy.max(volume.to_reencode);
            .card {
                h3 { (volume.name) small { (units::bytes(volume.bytes)) ", policy " (volume.policy) } }
                dl {
                    dt { "At risk" } dd { (status_text::at_risk(volume)) }
                    @if let Some(upload) = volume.upload { dt { "Upload" } dd { (upload.to_string()) } }
                    @if let Some(offsite) = volume.offsite { dt { "Only at home" } dd { (offsite.to_string()) } }
                    @if !volume.slowdown.is_empty() { dt { "Writers are slowed down" } dd { (volume.slowdown) } }
                    @if volume.snapshot_bytes > 0 {
                        dt { "Snapshots hold" } dd { (units::bytes(volume.snapshot_bytes)) }
                    }
                    @if let Some(retention) = &volume.retention {
                        dt { "Retention" } dd { (status_text::retained_states(retention)) }
                        dt { "Held" } dd { (status_text::held(retention)) }
                    }
                    dt { "May still fail" } dd { (status_text::may_still_fail(volume)) }
                    @for limit in &volume.limited_by { dt { "Limit" } dd { (limit) } }
                    dt { "Writer" } dd { (volume.writer.as_deref().unwrap_or("none")) }
                }
                (shared_mounts(volume))
                (mirrors(volume))
                @if unfinished > 0 {
                    @let done = volume.datafiles.saturating_sub(unfinished);
                    label {
                        small { (done) " of " (volume.datafiles) " datafiles are stored as the policy says" }
                        progress value=(done) max=(volume.datafiles) {}
                    }
                }
            }
        }
    }
}

fn mirrors(volume: &VolumeStatus) -> Html {
    html! {
        @if !volume.mirrors.is_empty() { h4 { "Mirrors" } }
        @for mirror in &volume.mirrors {
            label.row {
                span { (mirror.target) }
                small.warning[!mirror.problem.is_empty()] { (mirror_state(volume, mirror)) }
                @if mirror.state_ms == 0 {
                    progress value=(mirror.state_bytes.saturating_sub(mirror.left_bytes)) max=(mirror.state_bytes) {}
                }
            }
            p { small { (message(&mirror_details(mirror))) } }
        }
    }
}

fn shared_mounts(volume: &VolumeStatus) -> Html {
    html! {
        @if !volume.shared_mounts.is_empty() { h4 { "Shared mounts" } }
        @for mount in &volume.shared_mounts {
            .row {
                span { (mount.holder) }
                small.warning[mount.report.problem().is_some()] { (shared::state(&mount.report)) }
            }
        }
        @if shared::lock_waits(volume).next().is_some() { h4 { "Locks that programs wait for" } }
        @for wait in shared::lock_waits(volume) { p { (shared::lock_wait(wait)) } }
    }
}

fn storage(status: &Status) -> Html {
    let mut locations = BTreeMap::<&str, BTreeMap<&str, Vec<&BackendStatus>>>::new();
    for backend in status
        .backends
        .iter()
        .filter(|backend| !backend.is(BackendState::Retired))
    {
        locations
            .entry(&backend.location)
            .or_default()
            .entry(&backend.node)
            .or_default()
            .push(backend);
    }
    html! {
        @if locations.is_empty() { p.card { (message("None yet: `qsfs join` adds disks.")) } }
        @for (location, nodes) in &locations {
            @let free_bytes = nodes.values().flatten().map(|backend| backend.free_bytes).sum();
            .card {
                h3 { (location) small { (units::bytes(free_bytes)) " free" } }
                @for (node, backends) in nodes {
                    h4 { (node) }
                    @for backend in backends {
                        label.row {
                            span {
                                (backend.path) " " small { "disk " (backend.id) } " "
                                b.(backend.state) { (backend.state) }
                                @if let Some(label) = answers::disk_label(backend) { br; small { (label) } }
                            }
                            small { (units::bytes(backend.used_bytes)) " of " (units::bytes(backend.capacity_bytes)) }
                            progress value=(backend.used_bytes) max=(backend.capacity_bytes) {}
                        }
                    }
                }
            }
        }
    }
}

/// Renders a line chart of one day, with a gap wherever samples are missing.
fn chart(
    title: &str,
    samples: &[ChartSample],
    value: fn(&ChartSample) -> u64,
    show: fn(u64) -> String,
) -> Html {
    let (now_ms, now) = samples
        .last()
        .map_or((0, 0), |last| (last.at_ms, value(last)));
    let highest = samples.iter().map(value).max().unwrap_or(0);
    let mut line = String::new();
    let mut previous_ms = 0;
    for sample in samples {
        let x = 100.0 - 100.0 * (now_ms - sample.at_ms) as f64 / DAY_MS as f64;
        let y = 100.0 - 100.0 * value(sample) as f64 / highest.max(1) as f64;
        let is_gap = sample.at_ms.abs_diff(previous_ms) > 2 * clock::millis(SAMPLE_INTERVAL);
        // `h0` draws a sample without neighbours as a dot.
        let _ = write!(line, "{}{x:.1} {y:.1}h0", if is_gap { 'M' } else { 'L' });
        previous_ms = sample.at_ms;
    }
    html! {
        .card {
            h3 { (title) span { (show(now)) } }
            small { "highest: " (show(highest)) }
            svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label=(title) { path d=(line) {} }
            .row { small { "24 h ago" } small { "12 h ago" } small { "now" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_proto::status::{
        Finding, FindingKind, LossBudget, QuorumStatus, ResilverStatus, RotStatus, SCHEMA_VERSION,
        StatusVerdict,
    };

    fn status_with(volume: VolumeStatus) -> Status {
        Status {
            schema_version: SCHEMA_VERSION,
            verdict: StatusVerdict::Warning,
            findings: Vec::new(),
            quorum: QuorumStatus::default(),
            volumes: vec![volume],
            resilver: ResilverStatus::default(),
            rot: RotStatus::default(),
            backends: Vec::new(),
            last_backup_ms: 0,
            last_stored_backup_ms: 0,
            full_in_s: None,
        }
    }

    fn page_of(status: Status) -> String {
        overview(
            &PageFacts {
                status,
                copy: None,
                told: None,
                events: Vec::new(),
            },
            &[],
        )
    }

    fn page_with(volume: VolumeStatus) -> String {
        page_of(status_with(volume))
    }

    /// A volume at two homes with two disks each, which survives the loss of either.
    fn two_homes() -> Status {
        let mut status = status_with(VolumeStatus {
            name: "photos".into(),
            loss_budget: LossBudget {
                locations: 1,
                nodes: 1,
                backends: 2,
            },
            ..VolumeStatus::default()
        });
        status
            .backends
            .extend(
                ["home", "home", "parents", "parents"].map(|location| BackendStatus {
                    location: location.into(),
                    ..BackendStatus::in_state(BackendState::Up)
                }),
            );
        status
    }

    /// The page said "Yes" in green while the second home had no file, and while the mount was down.
    #[test]
    fn full_protection_is_not_promised_with_one_copy_or_without_a_mount() {
        for (kind, words) in [
            (
                FindingKind::OnlyAtHome,
                "Not against a fire. The files of photos",
            ),
            (FindingKind::MountDown, "The stored files are, but"),
            (FindingKind::StillCounting, "That is being checked"),
        ] {
            let mut status = two_homes();
            status
                .findings
                .push(Finding::new(kind, "photos", StatusVerdict::Warning, ""));
            let page = page_of(status);
            assert!(
                page.contains(&format!("answer warning\">{words}")),
                "{page}"
            );
            assert!(!page.contains("full protection"), "{page}");
        }
    }

    #[test]
    fn a_dead_disk_has_its_label_and_the_home_that_must_not_fail_is_named() {
        let mut status = two_homes();
        status.backends[0].state = BackendState::Down.as_str().into();
        status.backends[0].model = "<WD> Red".into();
        status.backends[0].serial = "WX12".into();
        status.volumes[0].below_policy = 1;
        status.volumes[0].needs_locations = vec!["parents".into()];
        let page = page_of(status);
        assert!(
            page.contains("(&lt;WD&gt; Red, serial number WX12) does not answer"),
            "{page}"
        );
        assert!(
            page.contains("The loss of parents would now cost files of photos."),
            "{page}"
        );
    }

    #[test]
    fn the_page_says_what_fits_and_which_disk_to_buy() {
        let advice = "With another 1 TiB at par, it would hold more.";
        let capacity = qsfs_proto::internal::VolumeCapacity {
            free_bytes: 5 << 30,
            advice: advice.to_owned(),
            ..Default::default()
        };
        let page = page_with(VolumeStatus {
            capacity: Some(capacity),
            ..VolumeStatus::default()
        });
        assert!(
            page.contains("another 5.0 GiB of data fit") && page.contains(advice),
            "{page}"
        );
    }

    #[test]
    fn files_are_not_called_safe_while_a_tail_is_absent() {
        let page = page_with(VolumeStatus {
            name: "docs".into(),
            tail_absent: true,
            ..VolumeStatus::default()
        });
        assert!(page.contains("Not all. Recent changes in docs"), "{page}");
        assert!(page.contains("a tail is on an absent disk"), "{page}");
    }
}
