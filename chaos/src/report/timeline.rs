//! Draws the SVG timeline of a run: panels with a common time axis, and a band for each event.

use std::fmt::Write as _;

const WIDTH: f64 = 1000.0;
const LEFT: f64 = 60.0;
const RIGHT: f64 = WIDTH - 20.0;
const TOP: f64 = 100.0;
const PANEL: f64 = 130.0;
const GAP: f64 = 34.0;
/// Events' labels take this many rows in turn, so that adjacent ones do not overlap.
const LABEL_ROWS: usize = 3;
/// The mean width of a character of a label, generously.
const CHARACTER: f64 = 7.0;
const TICK_SECONDS: [u32; 8] = [1, 2, 5, 10, 30, 60, 300, 1200];

/// A period of the run, in seconds.
#[derive(Clone, Debug)]
pub struct Event {
    pub label: String,
    pub from: f64,
    pub until: f64,
}

#[derive(Clone, Debug)]
pub struct Line {
    pub label: &'static str,
    pub colour: &'static str,
    /// Seconds and values.
    pub points: Vec<(f64, f64)>,
}

/// Lines with a common scale, which begins at 0.
#[derive(Clone, Debug)]
pub struct Panel {
    pub title: String,
    pub lines: Vec<Line>,
}

pub fn draw(title: &str, seconds: f64, events: &[Event], panels: &[Panel]) -> String {
    let bottom = TOP + panels.len() as f64 * (PANEL + GAP) - GAP;
    let (height, title) = (bottom + 30.0, escape(title));
    let to_x = |second: f64| LEFT + (second / seconds.max(1.0)).min(1.0) * (RIGHT - LEFT);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<title>{title}</title>\n<rect width=\"{WIDTH}\" height=\"{height}\" fill=\"white\"/>\n\
         <text x=\"{LEFT}\" y=\"20\" font-size=\"15\">{title}</text>\n"
    );
    for (number, event) in events.iter().enumerate() {
        let (from, until, row) = (to_x(event.from), to_x(event.until), 42.0 + 15.0 * (number % LABEL_ROWS) as f64);
        let fits = from + event.label.chars().count() as f64 * CHARACTER < WIDTH;
        let (x, anchor) = if fits { (from + 3.0, "") } else { (from - 3.0, " text-anchor=\"end\"") };
        let _ = writeln!(
            svg,
            "<rect x=\"{from:.1}\" y=\"{TOP}\" width=\"{:.1}\" height=\"{:.1}\" fill=\"#d33\" opacity=\"0.1\"/>\n\
             <line x1=\"{from:.1}\" x2=\"{from:.1}\" y1=\"{row}\" y2=\"{bottom:.1}\" stroke=\"#d33\" opacity=\"0.4\"/>\n\
             <text x=\"{x:.1}\" y=\"{row}\"{anchor} fill=\"#a11\">{}</text>",
            (until - from).max(1.0),
            bottom - TOP,
            escape(&event.label)
        );
    }
    for (number, panel) in panels.iter().enumerate() {
        draw_panel(&mut svg, TOP + number as f64 * (PANEL + GAP), panel, &to_x);
    }
    let step = TICK_SECONDS.into_iter().find(|step| f64::from(*step) * 12.0 >= seconds).unwrap_or(3600);
    for second in (0..=seconds as u32).step_by(step as usize) {
        let (x, y) = (to_x(second.into()), bottom + 18.0);
        let label = if step < 60 { format!("{second} s") } else { format!("{} min", second / 60) };
        let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"middle\" fill=\"#555\">{label}</text>");
    }
    svg + "</svg>\n"
}

fn draw_panel(svg: &mut String, top: f64, panel: &Panel, to_x: &impl Fn(f64) -> f64) {
    let values = panel.lines.iter().flat_map(|line| &line.points).map(|point| point.1);
    let (max, bottom) = (values.fold(f64::MIN_POSITIVE, f64::max), top + PANEL);
    let mut legend = escape(&panel.title);
    for Line { label, colour, points } in &panel.lines {
        let point = |(second, value): &(f64, f64)| format!("{:.1},{:.1} ", to_x(*second), bottom - value / max * PANEL);
        let points: String = points.iter().map(point).collect();
        let _ = writeln!(svg, "<polyline points=\"{points}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.6\"/>");
        if !label.is_empty() {
            let _ = write!(legend, "<tspan dx=\"14\" fill=\"{colour}\">━ {}</tspan>", escape(label));
        }
    }
    let (max, axis) = (if max < 10.0 { format!("{max:.1}") } else { format!("{max:.0}") }, LEFT - 6.0);
    let _ = writeln!(
        svg,
        "<line x1=\"{LEFT}\" x2=\"{RIGHT}\" y1=\"{bottom}\" y2=\"{bottom}\" stroke=\"#999\"/>\n\
         <text x=\"{axis}\" y=\"{:.1}\" text-anchor=\"end\" fill=\"#555\">{max}</text>\n\
         <text x=\"{axis}\" y=\"{:.1}\" text-anchor=\"end\" fill=\"#555\">0</text>\n\
         <text x=\"{LEFT}\" y=\"{:.1}\">{legend}</text>",
        top + 4.0,
        bottom + 4.0,
        top - 8.0,
    );
}

/// Escapes text for SVG and HTML, outside attributes.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_of_a_late_event_stays_inside_the_picture() {
        let events = [("early", 10.0), ("reboot of all nodes", 91.5)];
        let events = events.map(|(label, from)| Event { label: label.into(), from, until: from + 1.0 });
        let svg = draw("", 100.0, &events, &[]);
        assert!(svg.contains(r##"<text x="155.0" y="42" fill="#a11">early<"##), "{svg}");
        assert!(svg.contains(r##"<text x="898.8" y="57" text-anchor="end" fill="#a11">reboot"##), "{svg}");
    }
}
