//! `qsfs history`: the retained states of a volume.

use crate::output::{TextTable, print, print_value};
use crate::units;
use clap::Args;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::api::{RetainedState, Retention};
use qsfs_proto::clock::format_rfc3339;
use qsfs_proto::internal::BreakKind;
use qsfs_proto::status::SCHEMA_VERSION;
use qsfs_zstor::id::VolumeName;
use serde_json::{Value, json};

#[derive(Debug, Args)]
pub(crate) struct HistoryArguments {
    /// Name of the volume
    volume: VolumeName,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(
    arguments: &HistoryArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    let name = &arguments.volume;
    let volume = connection.volume(name).await?;
    let client = connection.client();
    let (retention, states, breaks) = tokio::try_join!(
        client.retention(volume.id),
        client.history(volume.id),
        client.breaks(volume.id)
    )?;
    let left = |state: &RetainedState| {
        let mut breaks = breaks.breaks.iter();
        breaks.find(|one| one.left_state == state.number && one.kind != BreakKind::Rollback)
    };
    if arguments.json {
        let states: Vec<_> = states.iter().map(to_json).collect();
        return print_value(
            &json!({ "schema_version": SCHEMA_VERSION, "retention": retention, "states": states }),
        );
    }
    if !retention.is_on() && states.is_empty() {
        return print(&format!(
            "volume {name} has no retention; to keep its states from now on: qsfs volume set {name} --retain 30d\n"
        ));
    }
    let mut table = TextTable::new(&[
        "STATE", "TIME", "SIZE", "ADDED", "REMOVED", "EXPIRES", "FREES", "NOTE",
    ]);
    for (index, state) in states.iter().enumerate() {
        // Without retention, these are states that a takeover has set aside.
        let next = states.get(index + 1).filter(|_| retention.is_on());
        let is_kept = states[..=index]
            .iter()
            .filter_map(left)
            .any(|left| left.is_kept);
        let expires_ms = next
            .filter(|_| !is_kept)
            .map(|next| next.time_ms + retention.retain_ms);
        table.row(vec![
            state.number.to_string(),
            format_rfc3339(state.time_ms),
            units::bytes(state.bytes),
            units::bytes(state.added_bytes),
            units::bytes(state.removed_bytes),
            expires_ms.map_or("-".to_owned(), format_rfc3339),
            units::bytes(state.frees_bytes),
            match left(state) {
                Some(left) if left.is_kept => "left behind".to_owned(),
                Some(_) => "left behind, discarded".to_owned(),
                None => note(state, index.checked_sub(1).map(|before| &states[before])),
            },
        ]);
    }
    print(&format!(
        "{}\n{}, and holds {} that the volume no longer uses\n",
        table.render(),
        summary(&retention),
        units::bytes(retention.held_bytes)
    ))
}

/// Describes the setting, such as `retention is 30 d 0 h`.
pub(crate) fn summary(retention: &Retention) -> String {
    let duration = |ms| match ms {
        0 => "off".to_owned(),
        _ => units::seconds(ms / 1_000),
    };
    let later = retention.shortening.map_or(String::new(), |change| {
        format!(
            " ({} from {} on)",
            duration(change.value_ms),
            units::date(change.effective_ms)
        )
    });
    format!("retention is {}{later}", duration(retention.retain_ms))
}

fn note(state: &RetainedState, before: Option<&RetainedState>) -> String {
    match state.rolled_back_to_ms {
        Some(to_ms) => format!("rolled back to {}", format_rfc3339(to_ms)),
        None if before.is_some_and(|before| before.key_id != state.key_id) => "new key".to_owned(),
        None => String::new(),
    }
}

fn to_json(state: &RetainedState) -> Value {
    let mut shown = json!(state);
    shown["time"] = format_rfc3339(state.time_ms).into();
    shown["key_id"] = state.key_id.to_string().into();
    shown
}
