//! Prints rows in aligned columns.

use comfy_table::{CellAlignment, Table, presets::NOTHING};
use forebay_admin::query::NodeError;
use forebay_telemetry::text::escape;

/// Cells are escaped. A heading that starts with a space aligns its column to the right.
pub(super) fn render(headings: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_header(headings.iter().map(|heading| heading.trim()));
    table.add_rows(rows.map(|row| row.iter().map(|cell| escape(cell).into_owned()).collect::<Vec<_>>()));
    for (column, heading) in table.column_iter_mut().zip(headings) {
        column.set_padding((0, 2));
        column.set_cell_alignment(if heading.starts_with(' ') { CellAlignment::Right } else { CellAlignment::Left });
    }
    table.trim_fmt() + "\n"
}

/// Fails if a result lacks the part of some nodes.
pub(super) fn require_all(unresponsive: &[NodeError]) -> anyhow::Result<()> {
    let nodes: Vec<_> = unresponsive.iter().map(|NodeError { node, error }| format!("node {node} ({error})")).collect();
    anyhow::ensure!(nodes.is_empty(), "the list is incomplete: no response from {}", nodes.join(", "));
    Ok(())
}
