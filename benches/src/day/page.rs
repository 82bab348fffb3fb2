//! The report as one HTML page.

use forebay_chaos::timeline::escape;

use crate::report::{Part, Table};

pub(super) const FILE: &str = "farm-day.html";

const STYLE: &str = "body{font:15px/1.45 system-ui,sans-serif;max-width:1000px;margin:2em auto;padding:0 1em;color:#1f2328;\
    background:#fff}h2{font-size:1.15em;margin-top:1.8em}table{border-collapse:collapse;width:100%}\
    td,th{text-align:left;vertical-align:top;padding:.25em .8em .25em 0;border-bottom:1px solid #dde2e8;overflow-wrap:anywhere}\
    .missed{color:#b01818;font-weight:600}";

/// `timeline` is an SVG element.
pub(super) fn html(part: &Part, timeline: &str) -> String {
    let target = |target: &crate::report::Target| {
        let class = if target.reached == Some(false) { " class=\"missed\"" } else { "" };
        format!("<tr{class}>{}</tr>\n", cells("td", [&target.what, target.verdict(), &target.measured]))
    };
    let (title, targets) = (escape(&part.title), part.targets.iter().map(target).collect::<String>());
    let tables: String = part.tables.iter().map(table).collect();
    let method: String = part.how.iter().map(|paragraph| format!("<p>{}</p>\n", escape(paragraph))).collect();
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{title}</title><style>{STYLE}</style>\n<h1>{title}</h1>\n{timeline}<h2>Checks</h2>\n\
         <table><col width=\"38%\"><col width=\"13%\">\n{targets}</table>\n{tables}<h2>Method</h2>\n{method}</html>\n"
    )
}

fn table(table: &Table) -> String {
    let row = |tag, row: &[String]| format!("<tr>{}</tr>\n", cells(tag, row.iter().map(String::as_str)));
    let rows: String = table.rows.iter().map(|cells| row("td", cells)).collect();
    format!("<h2>{}</h2>\n<table>\n{}{rows}</table>\n", escape(&table.title), row("th", &table.columns))
}

fn cells<'a>(tag: &str, texts: impl IntoIterator<Item = &'a str>) -> String {
    texts.into_iter().map(|text| format!("<{tag}>{}</{tag}>", escape(text))).collect()
}
