//! What commands print: aligned columns for people, JSON with a schema version for programs.

use anyhow::Context;
use qsfs_proto::status::SCHEMA_VERSION;
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::io::{self, Write};

/// A table with aligned columns.
pub(crate) struct TextTable {
    rows: Vec<Vec<String>>,
}

impl TextTable {
    /// Creates a table without rows.
    pub(crate) fn new(headings: &[&str]) -> Self {
        Self {
            rows: vec![headings.iter().map(|text| (*text).to_owned()).collect()],
        }
    }

    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows
            .push(cells.into_iter().map(|cell| printable(&cell)).collect());
    }

    /// Formats the table, with two spaces between columns.
    pub(crate) fn render(&self) -> String {
        let columns = self.rows.first().map_or(0, Vec::len);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                line.push_str(&format!("{cell:width$}  "));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }

    /// Prints the table to standard output.
    pub(crate) fn print(&self) -> anyhow::Result<()> {
        print(&self.render())
    }
}

/// Writes to standard output. A closed pipe (`| head`) is not an error.
pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other.context("writing to standard output"),
    }
}

/// Prints a line that is not the result of the command, such as a warning, to standard error.
pub(crate) fn notice(text: &str) {
    // Standard error may be closed; the command continues.
    let _ = writeln!(io::stderr(), "qsfs: {text}");
}

/// Prints what a command does, and whether that has happened or is only a plan.
pub(crate) fn print_plan(plan: &str, applied: bool) -> anyhow::Result<()> {
    let end = if applied {
        "done"
    } else {
        "nothing was changed; run this again with --apply to carry it out"
    };
    print(&format!("plan: {plan}\n{end}\n"))
}

/// Replaces control characters. Texts that other machines have reported must not steer the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Prints `{"schema_version": 1, NAME: what}`.
pub(crate) fn print_json(name: &str, what: &impl Serialize) -> anyhow::Result<()> {
    let mut object = Map::new();
    object.insert("schema_version".into(), json!(SCHEMA_VERSION));
    object.insert(name.into(), serde_json::to_value(what)?);
    print_value(&Value::Object(object))
}

/// Prints a value that already contains its schema version.
pub(crate) fn print_value(value: &impl Serialize) -> anyhow::Result<()> {
    print(&(serde_json::to_string_pretty(value)? + "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_by_characters() {
        let mut table = TextTable::new(&["NAME", "STATE"]);
        table.row(vec!["größe".into(), "up".into()]);
        assert_eq!(table.render(), "NAME   STATE\ngröße  up\n");
    }
}
