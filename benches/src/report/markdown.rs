//! Renders all parts as one Markdown report: the targets first, then each part's charts and tables.

use std::{collections::BTreeMap, fmt::Write as _};

use super::{Machine, Part, Table, Target, format};

pub fn report(parts: &[Part]) -> String {
    let mut text = String::from("# Forebay, measured\n\n");
    text.push_str(
        "Made by `forebay-benches`; `benches/README.md` says how each part is measured and how to read it.\n",
    );
    for (warning, names) in warnings(parts) {
        let scope = if names.len() == parts.len() { "everything here".into() } else { names.join(", ") };
        let _ = writeln!(text, "\n> **{warning}** ({scope})");
    }
    let targets: Vec<(&Part, &Target)> =
        parts.iter().flat_map(|part| part.targets.iter().map(move |target| (part, target))).collect();
    if !targets.is_empty() {
        text.push_str("\n## What Forebay is held to\n\n| Target | Measured | |\n|---|---|---|\n");
        for (part, target) in targets {
            let verdict = match target.reached {
                Some(false) => format!("**{}**", target.verdict()),
                _ => target.verdict().into(),
            };
            let link = format!("[{}](#{})", escaped(&target.what), anchor(&part.title));
            let _ = writeln!(text, "| {link} | {} | {verdict} |", escaped(&target.measured));
        }
    }
    for part in parts {
        section(part, &mut text);
    }
    text
}

/// Returns each warning with the names of the parts that it applies to.
fn warnings(parts: &[Part]) -> BTreeMap<String, Vec<&str>> {
    let mut warnings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for part in parts {
        let quick = part.quick.then(|| "small files and short runs (--quick): no figures to quote".to_owned());
        for warning in part.machine.warnings().into_iter().chain(quick) {
            warnings.entry(warning).or_default().push(&part.name);
        }
    }
    warnings
}

fn section(part: &Part, text: &mut String) {
    let _ = writeln!(text, "\n## {}\n", part.title);
    for chart in &part.charts {
        let _ = writeln!(text, "![{}]({}.svg)\n", escaped(&chart.title), chart.name);
    }
    for table in &part.tables {
        write_table(table, text);
    }
    text.push_str("How it was measured:\n\n");
    for paragraph in &part.how {
        let _ = writeln!(text, "- {paragraph}");
    }
    let _ = writeln!(text, "- {}", describe_machine(&part.machine));
}

fn write_table(table: &Table, text: &mut String) {
    let _ = writeln!(text, "**{}**\n", escaped(&table.title));
    let line = |cells: &[String]| {
        let cells: Vec<String> = cells.iter().map(|cell| escaped(cell)).collect();
        format!("| {} |", cells.join(" | "))
    };
    let _ = writeln!(text, "{}", line(&table.columns));
    let rule: String = (0..table.columns.len()).map(|column| if column == 0 { "---|" } else { "---:|" }).collect();
    let _ = writeln!(text, "|{rule}");
    for row in &table.rows {
        let _ = writeln!(text, "{}", line(row));
    }
    text.push('\n');
}

fn describe_machine(machine: &Machine) -> String {
    let commit = if machine.commit.is_empty() { "unknown" } else { &machine.commit };
    format!(
        "{}; {} processors ({}), {} of memory, Linux {}; Forebay at {commit}; load {:.2} before.",
        machine.when,
        machine.processors,
        machine.model,
        format::bytes(machine.memory_bytes as f64),
        machine.kernel,
        machine.load_average,
    )
}

/// Escapes pipes and newlines, which would end a table cell.
fn escaped(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}

/// Returns the link anchor of a heading.
fn anchor(title: &str) -> String {
    let slug = title.to_lowercase();
    let slug = slug.chars().filter(|character| character.is_alphanumeric() || matches!(character, ' ' | '-' | '_'));
    slug.map(|character| if character == ' ' { '-' } else { character }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_cells_are_escaped_and_headings_have_anchors() {
        let mut table = Table::new("a | b", &["x", "y"]);
        table.row(["1|2".into(), "3\n4".into()]);
        let mut text = String::new();
        write_table(&table, &mut text);
        assert_eq!(text, "**a \\| b**\n\n| x | y |\n|---|---:|\n| 1\\|2 | 3 4 |\n\n");
        assert_eq!(anchor("Clients: 1 to 500, on 3 nodes"), "clients-1-to-500-on-3-nodes");
    }
}
