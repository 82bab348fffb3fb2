//! Draws the SVG timeline of a run: operations per second, maximum latency, and faults.

use std::fmt::Write as _;

use super::{Report, TimelineSample};

const WIDTH: f64 = 1000.0;
const LEFT: f64 = 60.0;
const TOP: f64 = 70.0;
const PANEL: f64 = 170.0;
const GAP: f64 = 46.0;

pub fn draw(report: &Report) -> String {
    let seconds = &report.timeline;
    let height = TOP + 2.0 * PANEL + GAP + 40.0;
    let scale = (WIDTH - LEFT - 20.0) / (seconds.len().max(2) - 1) as f64;
    let to_x = |second: f64| LEFT + second * scale;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"{WIDTH}\" height=\"{height}\" fill=\"white\"/>\n\
         <text x=\"{LEFT}\" y=\"20\" font-size=\"15\">{}, seed {}, {} clients</text>\n",
        report.plan.scenario, report.plan.seed, report.plan.clients
    );
    for (number, fault) in report.faults.iter().enumerate() {
        let (from, until) = (to_x(fault.from), to_x(fault.until.unwrap_or(fault.from + 1.0)));
        // Alternate labels between two rows, so that adjacent ones do not overlap.
        let (bottom, line) = (TOP + 2.0 * PANEL + GAP, 42.0 + 15.0 * (number % 2) as f64);
        let _ = writeln!(
            svg,
            "<rect x=\"{from:.1}\" y=\"{TOP}\" width=\"{:.1}\" height=\"{:.1}\" fill=\"#d33\" opacity=\"0.14\"/>\n\
             <line x1=\"{from:.1}\" x2=\"{from:.1}\" y1=\"{line}\" y2=\"{bottom:.1}\" stroke=\"#d33\"/>\n\
             <text x=\"{:.1}\" y=\"{line}\" fill=\"#a11\">{}</text>",
            (until - from).max(1.0),
            bottom - TOP,
            from + 3.0,
            escape(&fault.what)
        );
    }
    panel(&mut svg, TOP, "operations per second", "#26a", seconds, &to_x, |second| f64::from(second.operations));
    let longest = "longest latency, s";
    panel(&mut svg, TOP + PANEL + GAP, longest, "#a50", seconds, &to_x, |second| second.longest_ms / 1e3);
    let step = (seconds.len() / 10).max(1);
    for second in (0..seconds.len()).step_by(step) {
        let (x, y) = (to_x(second as f64), TOP + 2.0 * PANEL + GAP + 18.0);
        let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"middle\" fill=\"#555\">{second} s</text>");
    }
    svg.push_str("</svg>\n");
    svg
}

fn panel(
    svg: &mut String,
    top: f64,
    title: &str,
    colour: &str,
    seconds: &[TimelineSample],
    to_x: &impl Fn(f64) -> f64,
    value: impl Fn(&TimelineSample) -> f64,
) {
    let max = seconds.iter().map(&value).fold(f64::MIN_POSITIVE, f64::max);
    let bottom = top + PANEL;
    let mut points = String::new();
    for (second, sample) in seconds.iter().enumerate() {
        let _ = write!(points, "{:.1},{:.1} ", to_x(second as f64), bottom - value(sample) / max * (PANEL - 10.0));
    }
    let max = if max < 10.0 { format!("{max:.1}") } else { format!("{max:.0}") };
    let _ = writeln!(
        svg,
        "<line x1=\"{LEFT}\" x2=\"{:.1}\" y1=\"{bottom}\" y2=\"{bottom}\" stroke=\"#999\"/>\n\
         <polyline points=\"{points}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.6\"/>\n\
         <text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\" fill=\"#555\">{max}</text>\n\
         <text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\" fill=\"#555\">0</text>\n\
         <text x=\"{:.1}\" y=\"{:.1}\" fill=\"{colour}\">{title}</text>",
        WIDTH - 20.0,
        LEFT - 6.0,
        top + 14.0,
        LEFT - 6.0,
        bottom + 4.0,
        LEFT + 4.0,
        top - 4.0,
    );
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
