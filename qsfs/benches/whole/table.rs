//! The results of the comparison: a column per system, and the median of all rounds in each cell.

use crate::report::{median, number};
use std::collections::HashMap;

#[derive(Default)]
pub(crate) struct ComparisonTable {
    /// The first two cells of each row, in the order of the first results.
    rows: Vec<String>,
    /// The results of all rounds, by row and system.
    results: HashMap<(String, String), Vec<f64>>,
}

impl ComparisonTable {
    /// Adds a result and prints it immediately.
    pub(crate) fn add(&mut self, what: &str, unit: &str, system: &str, value: f64) {
        eprintln!("{system:<27} {what:<42} {:>9} {unit}", number(value));
        let row = format!("{what} | {unit}");
        if !self.rows.contains(&row) {
            // A system may lack a row, so put another unit of the same work next to the first one.
            let sibling = self
                .rows
                .iter()
                .position(|other| other.starts_with(&format!("{what} |")));
            self.rows.insert(
                sibling.map_or(self.rows.len(), |index| index + 1),
                row.clone(),
            );
        }
        self.results
            .entry((row, system.to_owned()))
            .or_default()
            .push(value);
    }

    /// Formats the results as two tables of Markdown: the values, and their ratios to those of the first system.
    pub(crate) fn markdown(&self, systems: &[&str]) -> String {
        let head = |first: &str, systems: &[&str]| {
            let columns = " ---: |".repeat(systems.len());
            format!(
                "| {first} | unit | {} |\n| --- | --- |{columns}\n",
                systems.join(" | ")
            )
        };
        let mut values = head("work", systems);
        let mut ratios = head(&format!("ratio to the {}", systems[0]), &systems[1..]);
        for row in &self.rows {
            let result = |system: &&str| {
                median(
                    self.results
                        .get(&(row.clone(), (*system).to_owned()))?
                        .clone(),
                )
            };
            let line = |systems: &[&str], format: &dyn Fn(f64) -> String| {
                let cells = systems
                    .iter()
                    .map(|system| result(system).map_or_else(|| "-".to_owned(), format));
                format!("| {row} | {} |\n", cells.collect::<Vec<_>>().join(" | "))
            };
            values += &line(systems, &number);
            if let Some(base) = result(&systems[0]) {
                ratios += &line(&systems[1..], &|value| ratio(value / base));
            }
        }
        format!("{values}\n{ratios}")
    }
}

fn ratio(value: f64) -> String {
    let decimals = if value < 0.1 { 3 } else { 2 };
    format!("{value:.decimals$}")
}
