//! The metrics of all mounts of a node on one page, each with the label of its volume.

use crate::mounts::Mounts;
use crate::requests::name;
use futures::future::join_all;
use qsfs_metrics::gauges::MOUNT_UP;
use qsfs_volume::control::requests;
use std::collections::BTreeMap;

pub(crate) async fn render(mounts: &Mounts) -> String {
    let staged = mounts.staged();
    let answers = join_all(
        staged
            .iter()
            .map(|volume| volume.dir.ask(requests::Metrics)),
    )
    .await;
    let mut page = MetricsPage::default();
    qsfs_metrics::refresh(|| {
        MOUNT_UP.clear();
        for (volume, answer) in staged.iter().zip(answers) {
            let name = name(&volume.request.volume_id).unwrap_or_default();
            if let Ok(Some(text)) = &answer {
                page.add(text, &name);
            }
            MOUNT_UP.set([&name], u64::from(matches!(answer, Ok(Some(_)))));
        }
    });
    // Of this process's own metrics, keep only `qsfs_mount_up`. The others come from pushing data that mounts left
    // behind, and belong to no staged volume.
    let own = qsfs_metrics::render();
    let up = own.lines().filter(|line| line.contains("qsfs_mount_up"));
    up.map(|line| format!("{line}\n"))
        .chain(page.families.into_values())
        .collect()
}

/// The text of each metric, by name. Prometheus requires that a metric is described only once, and that all its samples
/// are together.
#[derive(Default)]
struct MetricsPage {
    families: BTreeMap<String, String>,
}

impl MetricsPage {
    fn add(&mut self, text: &str, volume: &str) {
        for family in text.split("# HELP ").skip(1) {
            let name = family.split(' ').next().unwrap_or_default();
            let mut lines = family.lines();
            let description: Vec<_> = lines.by_ref().take(2).collect();
            let text = self.families.entry(name.to_owned());
            let text = text.or_insert_with(|| format!("# HELP {}\n", description.join("\n")));
            text.extend(lines.map(|sample| with_volume(sample, volume) + "\n"));
        }
    }
}

fn with_volume(sample: &str, volume: &str) -> String {
    match sample.split_once('{') {
        Some((_, labels)) if labels.contains("volume=\"") => sample.to_owned(),
        Some((name, labels)) => format!("{name}{{volume=\"{volume}\",{labels}"),
        None => sample.replacen(' ', &format!("{{volume=\"{volume}\"}} "), 1),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_sample_gets_its_volume_and_every_metric_one_description() {
        let mut page = super::MetricsPage::default();
        for volume in ["a", "b"] {
            let text = format!(
                "# HELP x X.\n# TYPE x gauge\nx 1\n\
                 # HELP y Y.\n# TYPE y gauge\ny{{k=\"v\"}} 2\ny{{volume=\"{volume}\"}} 3\n"
            );
            page.add(&text, volume);
        }
        assert_eq!(
            page.families["x"],
            "# HELP x X.\n# TYPE x gauge\nx{volume=\"a\"} 1\nx{volume=\"b\"} 1\n"
        );
        assert!(page.families["y"].ends_with("y{volume=\"b\",k=\"v\"} 2\ny{volume=\"b\"} 3\n"));
    }
}
