//! Presents results as terminal tables, JSON, SVG charts and one Markdown report.
//!
//! Each part has its own file in the results directory, so parts can be measured separately. The report combines all
//! parts found there, and states when and how each was measured.

mod chart;
mod format;
mod machine;
pub(crate) mod markdown;
mod name;
mod plot;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::OnceLock,
    time::Instant,
};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

pub use self::{
    chart::{Axis, Bar, Bars, Chart, Hue, Line, Lines, Panel},
    format::{amount, bytes, rate, ratio, time},
    machine::Machine,
    name::Name,
};

/// One section of the report: a benchmark's results and their context.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Part {
    /// The file name, and the name for `--only`.
    pub name: String,
    pub title: String,
    pub machine: Machine,
    /// Whether the run used small files and short durations, so that its results should not be quoted.
    pub quick: bool,
    /// Paragraphs on the method and its limitations.
    pub how: Vec<String>,
    /// The performance targets and whether they were met.
    pub targets: Vec<Target>,
    pub tables: Vec<Table>,
    pub charts: Vec<Chart>,
    /// The raw results of every round.
    pub figures: serde_json::Value,
}

/// A table of formatted results.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Table {
    pub title: String,
    /// Names of the columns, units included.
    pub columns: Vec<String>,
    /// As many cells each as there are columns.
    pub rows: Vec<Vec<String>>,
}

/// A performance target and its result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Target {
    /// A description, including the limit.
    pub what: String,
    pub measured: String,
    /// Whether the target was met. If `None`, it could not be measured and `measured` gives the reason.
    pub reached: Option<bool>,
}

impl Part {
    /// Creates an empty part with the current time and machine.
    pub fn new(name: &str, title: &str, quick: bool) -> Self {
        Self {
            name: name.into(),
            title: title.into(),
            machine: Machine::now(),
            quick,
            how: Vec::new(),
            targets: Vec::new(),
            tables: Vec::new(),
            charts: Vec::new(),
            figures: serde_json::Value::Null,
        }
    }

    /// Prints the tables, saves the part and its charts in `directory`, and regenerates the report.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn publish(&self, directory: &Path) -> Result<()> {
        for table in &self.tables {
            println!("\n{}", table.text());
        }
        for target in &self.targets {
            println!("{}", target.text());
        }
        fs::create_dir_all(directory).with_context(|| format!("creating {}", directory.display()))?;
        for chart in &self.charts {
            write(&directory.join(format!("{}.svg", chart.name)), &plot::svg(chart)?)?;
        }
        write(&self.file(directory), &(serde_json::to_string_pretty(self)? + "\n"))?;
        let parts = read_all(directory)?;
        write(&directory.join("report.md"), &markdown::report(&parts))
    }

    fn file(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{}.json", self.name))
    }
}

impl Table {
    pub fn new(title: &str, columns: &[&str]) -> Self {
        Self { title: title.into(), columns: columns.iter().map(|name| (*name).into()).collect(), rows: Vec::new() }
    }

    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Formats the table for a terminal, with the first column left-aligned and the others right-aligned.
    pub fn text(&self) -> String {
        let all = || std::iter::once(&self.columns).chain(&self.rows);
        let width = |column: usize| all().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
        let widths: Vec<usize> = (0..self.columns.len()).map(|column| width(column).unwrap_or(0)).collect();
        let line = |row: &Vec<String>| {
            let cells = row.iter().zip(&widths).enumerate().map(|(column, (cell, &width))| match column {
                0 => format!("{cell:<width$}"),
                _ => format!("{cell:>width$}"),
            });
            cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
        };
        std::iter::once(self.title.clone()).chain(all().map(line)).collect::<Vec<_>>().join("\n")
    }
}

impl Target {
    /// Creates a target that was measured.
    pub fn new(what: &str, measured: String, reached: bool) -> Self {
        Self { what: what.into(), measured, reached: Some(reached) }
    }

    pub fn verdict(&self) -> &'static str {
        match self.reached {
            Some(true) => "reached",
            Some(false) => "NOT reached",
            None => "not measured",
        }
    }

    fn text(&self) -> String {
        format!("target: {}: {} ({})", self.what, self.verdict(), self.measured)
    }
}

/// Reads all parts in a directory, in report order. Other files are ignored.
pub(crate) fn read_all(directory: &Path) -> Result<Vec<Part>> {
    let mut parts = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            parts.extend(serde_json::from_slice::<Part>(&fs::read(&path)?));
        }
    }
    let position = |part: &Part| Name::ALL.iter().position(|name| format!("{name:?}").eq_ignore_ascii_case(&part.name));
    parts.sort_by_key(|part| (position(part).unwrap_or(usize::MAX), part.name.clone()));
    Ok(parts)
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}

/// Prints a progress message to standard error, with the seconds since the first one.
pub fn progress(message: &str) {
    static STARTED: OnceLock<Instant> = OnceLock::new();
    eprintln!("[{:4} s] {message}", STARTED.get_or_init(Instant::now).elapsed().as_secs());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_table_has_aligned_columns() {
        let mut table = Table::new("rates", &["work", "1 node", "p99 µs"]);
        table.row(["read".into(), "12".into(), "3".into()]);
        table.row(["a long work".into(), "1,200,000".into(), "40".into()]);
        let expected =
            "rates\nwork            1 node  p99 µs\nread                12       3\na long work  1,200,000      40";
        assert_eq!(table.text(), expected);
    }

    #[test]
    fn report_includes_all_published_parts() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("other.json"), "{\"not\": \"a part\"}").unwrap();
        let target = |reached| Target { what: "quick".into(), measured: "12 µs".into(), reached };
        for (name, reached) in [("one", Some(true)), ("two", Some(false)), ("three", None)] {
            let mut part = Part::new(name, &format!("Part {name}"), true);
            part.targets.push(target(reached));
            part.publish(dir.path()).unwrap();
        }
        let report = fs::read_to_string(dir.path().join("report.md")).unwrap();
        for expected in ["Part one", "Part two", "Part three", "| reached |", "**NOT reached**", "not measured"] {
            assert!(report.contains(expected), "{expected} in {report}");
        }
    }
}
