//! A table with one row per measurement, for the parts that measure only QSFS.

use std::fmt::Write as _;

/// A measurement.
pub(crate) struct Row {
    /// Description.
    pub(crate) what: String,
    /// Unit of the results.
    pub(crate) unit: &'static str,
    /// Result of QSFS.
    pub(crate) ours: f64,
    /// CPU-seconds per GiB of all QSFS processes and the caller.
    pub(crate) cpu: Option<f64>,
}

impl Row {
    /// A result without CPU time.
    pub(crate) fn new(what: &str, unit: &'static str, ours: f64) -> Self {
        Self {
            what: what.to_owned(),
            unit,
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
                median(all.collect())
            };
            self.rows.push(Row {
                what: first.what.clone(),
                ours: median(|row| Some(row.ours)).unwrap_or(first.ours),
                cpu: median(|row| row.cpu),
                ..*first
            });
        }
    }

    /// Formats the table as Markdown.
    pub(crate) fn markdown(&self) -> String {
        let mut text =
            String::from("| what | unit | QSFS | CPU-s/GiB |\n| --- | --- | ---: | ---: |\n");
        for row in &self.rows {
            let cpu = row.cpu.map_or(String::from("-"), number);
            let _infallible = writeln!(
                text,
                "| {} | {} | {} | {cpu} |",
                row.what,
                row.unit,
                number(row.ours)
            );
        }
        text
    }
}

pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let upper = values.get(values.len() / 2)?;
    Some(upper.midpoint(values[(values.len() - 1) / 2]))
}

pub(crate) fn number(value: f64) -> String {
    match value {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 1.0 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}
