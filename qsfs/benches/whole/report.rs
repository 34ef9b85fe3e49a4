//! A table with one row per measurement, which compares the mount with the machine.

use std::fmt::Write as _;

/// A measurement.
pub(crate) struct Row {
    /// Description.
    pub(crate) what: String,
    /// Unit of the results.
    pub(crate) unit: &'static str,
    /// Result in a plain directory.
    pub(crate) plain: Option<f64>,
    /// Result in the memory filesystem, which uses the same FUSE crate.
    pub(crate) memory: Option<f64>,
    /// Result of QSFS.
    pub(crate) ours: f64,
    /// CPU-seconds per GiB (or per 10,000 operations, according to `what`) of all QSFS processes and the
    /// caller.
    pub(crate) cpu: Option<f64>,
}

impl Row {
    /// A result without comparisons.
    pub(crate) fn new(what: &str, unit: &'static str, ours: f64) -> Self {
        Self {
            what: what.to_owned(),
            unit,
            plain: None,
            memory: None,
            ours,
            cpu: None,
        }
    }
}

/// All measurements.
#[derive(Default)]
pub(crate) struct Report {
    rows: Vec<Row>,
}

impl Report {
    /// Adds a measurement and prints it immediately.
    pub(crate) fn row(&mut self, row: Row) {
        eprintln!("{:<58} {:>10} {}", row.what, number(row.ours), row.unit);
        self.rows.push(row);
    }

    /// Adds the median of each result. All turns must have the same rows.
    pub(crate) fn add_medians(&mut self, turns: &[Self]) {
        for (index, first) in turns[0].rows.iter().enumerate() {
            let median = |result: fn(&Row) -> Option<f64>| {
                let all = turns.iter().filter_map(|turn| result(&turn.rows[index]));
                let mut all: Vec<f64> = all.collect();
                all.sort_by(f64::total_cmp);
                all.get(all.len() / 2).copied()
            };
            self.rows.push(Row {
                what: first.what.clone(),
                plain: median(|row| row.plain),
                memory: median(|row| row.memory),
                ours: median(|row| Some(row.ours)).unwrap_or(first.ours),
                cpu: median(|row| row.cpu),
                ..*first
            });
        }
    }

    /// Formats the table as Markdown.
    pub(crate) fn markdown(&self) -> String {
        let mut text = String::from(
            "| what | unit | plain directory | memory FUSE | QSFS | of plain | of memory FUSE | CPU-s |\n\
             | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: |\n",
        );
        for row in &self.rows {
            let ratio = |base: Option<f64>| {
                base.map_or(String::from("-"), |base| format!("{:.2}", row.ours / base))
            };
            let shown = |value: Option<f64>| value.map_or(String::from("-"), number);
            let _infallible = writeln!(
                text,
                "| {} | {} | {} | {} | {} | {} | {} | {} |",
                row.what,
                row.unit,
                shown(row.plain),
                shown(row.memory),
                number(row.ours),
                ratio(row.plain),
                ratio(row.memory),
                row.cpu.map_or(String::from("-"), |cpu| format!("{cpu:.2}")),
            );
        }
        text
    }
}

fn number(value: f64) -> String {
    match value {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 1.0 => format!("{v:.1}"),
        v => format!("{v:.3}"),
    }
}
