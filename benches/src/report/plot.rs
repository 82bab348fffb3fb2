//! Draws a [`Chart`] as SVG for both light and dark pages.
//!
//! Everything is drawn in the light theme. An embedded style sheet maps each colour, including the background, to its
//! dark counterpart when the reader prefers that.

use std::ops::Range;

use anyhow::{Result, anyhow};
use plotters::{
    coord::{
        Shift,
        ranged1d::{DefaultFormatting, KeyPointHint, Ranged},
    },
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use super::{
    chart::{Bars, Chart, Hue, Lines, Panel, spread},
    words,
};

type Area<'text> = DrawingArea<SVGBackend<'text>, Shift>;

const PANEL_WIDTH: i32 = 470;
const LINES_HEIGHT: i32 = 310;
const BAR_STEP: i32 = 22;
const BAR_HEIGHT: i32 = 14;
const TITLE: i32 = 26;
const MARGIN: i32 = 16;
/// Room for the labels at the ends of lines.
const END_LABELS: i32 = 128;
const TEXT: f64 = 12.5;
/// Height of a line of text.
const LEADING: i32 = 14;

/// A light-theme colour and its dark-theme counterpart.
#[derive(Clone, Copy)]
struct Ink(RGBColor, &'static str);

const PAPER: Ink = Ink(RGBColor(0xff, 0xff, 0xff), "#0d1117");
const WORDS: Ink = Ink(RGBColor(0x1f, 0x23, 0x28), "#e6edf3");
const QUIET: Ink = Ink(RGBColor(0x59, 0x63, 0x6e), "#9aa4af");
const GRID: Ink = Ink(RGBColor(0xdd, 0xe2, 0xe8), "#30363d");
const HUES: [Hue; 6] = [Hue::Forebay, Hue::ForebayToo, Hue::ForebayThird, Hue::Other, Hue::OtherToo, Hue::Limit];

fn ink(hue: Hue) -> Ink {
    match hue {
        Hue::Forebay => Ink(RGBColor(0x00, 0x4e, 0x8c), "#79c0ff"),
        Hue::ForebayToo => Ink(RGBColor(0x1a, 0x7f, 0xc4), "#3f95e0"),
        Hue::ForebayThird => Ink(RGBColor(0x00, 0x7a, 0x6b), "#3fc1ad"),
        Hue::Other => Ink(RGBColor(0xc2, 0x55, 0x00), "#f0883e"),
        Hue::OtherToo => Ink(RGBColor(0x9a, 0x4d, 0x7c), "#d89cc0"),
        Hue::Limit => Ink(RGBColor(0x7b, 0x84, 0x8e), "#7b848f"),
    }
}

/// Renders a chart as SVG.
///
/// # Errors
/// Fails if drawing fails, which indicates a bug.
pub fn svg(chart: &Chart) -> Result<String> {
    let columns = chart.columns.clamp(1, chart.panels.len().max(1));
    let heights: Vec<i32> = chart.panels.chunks(columns).map(|row| row.iter().map(height).max().unwrap_or(0)).collect();
    // The title's font is larger and bold.
    let title = width_of(&chart.title) * 7 / 5 + 2 * MARGIN;
    let width = title.max(columns as i32 * (PANEL_WIDTH + MARGIN) + MARGIN);
    let all = heights.iter().map(|height| height + MARGIN).sum::<i32>() + TITLE + MARGIN;
    let mut text = String::new();
    let root = SVGBackend::with_string(&mut text, (width as u32, all as u32)).into_drawing_area();
    draw(chart, columns, &heights, &root).map_err(|error| anyhow!("{}: {error}", chart.name))?;
    drop(root);
    Ok(themed(&text, &chart.title))
}

type Drawn = Result<(), Box<dyn std::error::Error>>;

fn draw(chart: &Chart, columns: usize, heights: &[i32], root: &Area<'_>) -> Drawn {
    root.fill(&PAPER.0)?;
    write(root, &chart.title, (MARGIN, MARGIN), (TEXT + 3.0, WORDS, true), HPos::Left)?;
    let mut top = TITLE + MARGIN;
    for (row, height) in chart.panels.chunks(columns).zip(heights) {
        for (panel, column) in row.iter().zip(0..) {
            let corner = (MARGIN + column * (PANEL_WIDTH + MARGIN), top);
            match panel {
                Panel::Bars(bars) => draw_bars(bars, root, corner)?,
                Panel::Lines(lines) => draw_lines(lines, root, corner)?,
            }
        }
        top += height + MARGIN;
    }
    Ok(root.present()?)
}

fn height(panel: &Panel) -> i32 {
    match panel {
        Panel::Bars(bars) => TITLE + bars.bars.len() as i32 * BAR_STEP,
        Panel::Lines(_) => LINES_HEIGHT,
    }
}

/// Estimates the width of a text in a generic sans-serif font.
fn width_of(text: &str) -> i32 {
    (text.chars().count() as f64 * TEXT * 0.56).ceil() as i32
}

fn write(area: &Area<'_>, text: &str, at: (i32, i32), (size, ink, bold): (f64, Ink, bool), side: HPos) -> Drawn {
    let style = if bold { FontStyle::Bold } else { FontStyle::Normal };
    // plotters divides font sizes by 1.24.
    let font = ("sans-serif", size * 1.24, style).into_font();
    let style = TextStyle::from(font).color(&ink.0).pos(Pos::new(side, VPos::Center));
    Ok(area.draw_text(text, &style, at)?)
}

fn draw_bars(bars: &Bars, root: &Area<'_>, (left, top): (i32, i32)) -> Drawn {
    write(root, &bars.title, (left, top + TITLE / 2 - 2), (TEXT, WORDS, true), HPos::Left)?;
    let widest = |text: fn(&super::Bar) -> &String| bars.bars.iter().map(|bar| width_of(text(bar))).max().unwrap_or(0);
    let from = left + widest(|bar| &bar.label) + 8;
    let room = f64::from(PANEL_WIDTH - (from - left) - widest(|bar| &bar.text) - 8);
    let most = bars.bars.iter().filter_map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
    for (bar, place) in bars.bars.iter().zip(0..) {
        let middle = top + TITLE + place * BAR_STEP + BAR_STEP / 2;
        write(root, &bar.label, (from - 8, middle), (TEXT, WORDS, false), HPos::Right)?;
        let mut end = from;
        if let Some(value) = bar.value {
            end += ((value / most * room).round() as i32).max(1);
            let corners = [(from, middle - BAR_HEIGHT / 2), (end, middle + BAR_HEIGHT / 2)];
            root.draw(&Rectangle::new(corners, ink(bar.hue).0.filled()))?;
        }
        let ink = if bar.value.is_some() { WORDS } else { QUIET };
        write(root, &bar.text, (end + 6, middle), (TEXT, ink, false), HPos::Left)?;
    }
    Ok(())
}

/// A linear axis with explicit tick marks.
struct Marked {
    range: Range<f64>,
    marks: Vec<f64>,
}

impl Ranged for Marked {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        let share = (value - self.range.start) / (self.range.end - self.range.start);
        from + (share * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        if hint.weight().allow_light_points() { Vec::new() } else { self.marks.clone() }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

/// A line's label and its preferred vertical position.
struct EndLabel<'text> {
    height: i32,
    text: &'text str,
    ink: Ink,
}

fn draw_lines(lines: &Lines, root: &Area<'_>, (left, top): (i32, i32)) -> Drawn {
    write(root, &lines.title, (left, top + TITLE / 2 - 2), (TEXT, WORDS, true), HPos::Left)?;
    let area = root.clone().shrink((left, top + TITLE), (PANEL_WIDTH, LINES_HEIGHT - TITLE));
    let shown = |point: &&(f64, f64)| lines.x.shows(point.0) && lines.y.shows(point.1);
    let points = || lines.lines.iter().flat_map(move |line| line.points.iter().filter(shown));
    let across: Vec<f64> = points().map(|point| point.0).collect();
    let (x_from, x_to, x_marks) = lines.x.span_at(&across).unwrap_or_else(|| lines.x.span(&across, 6));
    let heights: Vec<f64> =
        points().map(|point| point.1).chain(lines.limits.iter().map(|(height, _)| *height)).collect();
    let (y_from, y_to, y_marks) = lines.y.span(&heights, 6);
    let place = |marks: &[f64], axis: &super::Axis| marks.iter().map(|mark| axis.place(*mark)).collect::<Vec<_>>();
    let mut plane = ChartBuilder::on(&area)
        .margin_top(8)
        .margin_right(END_LABELS)
        .x_label_area_size(40)
        .y_label_area_size(58)
        .build_cartesian_2d(
            Marked { range: x_from..x_to, marks: place(&x_marks, &lines.x) },
            Marked { range: y_from..y_to, marks: place(&y_marks, &lines.y) },
        )?;
    let small =
        |colour: &'static RGBColor| TextStyle::from(("sans-serif", (TEXT - 1.0) * 1.24).into_font()).color(colour);
    let name = |is_log: bool| move |at: &f64| words::short(if is_log { 10_f64.powf(*at) } else { *at });
    plane
        .configure_mesh()
        .bold_line_style(GRID.0)
        .light_line_style(TRANSPARENT)
        .axis_style(QUIET.0)
        .label_style(small(&QUIET.0))
        .axis_desc_style(small(&WORDS.0))
        .x_label_formatter(&name(lines.x.is_log))
        .y_label_formatter(&name(lines.y.is_log))
        .x_desc(&lines.x.name)
        .y_desc(&lines.y.name)
        .draw()?;

    let mut labels = Vec::new();
    for (height, text) in &lines.limits {
        let at = lines.y.place(*height);
        plane.draw_series(DashedLineSeries::new(
            [(x_from, at), (x_to, at)],
            5,
            4,
            ink(Hue::Limit).0.stroke_width(2),
        ))?;
        labels.push(EndLabel { height: plane.backend_coord(&(x_to, at)).1, text, ink: QUIET });
    }
    for line in &lines.lines {
        let ink = ink(line.hue);
        let placed = line.points.iter().filter(shown).map(|(x, y)| (lines.x.place(*x), lines.y.place(*y)));
        let placed: Vec<(f64, f64)> = placed.collect();
        let Some(last) = placed.last() else { continue };
        labels.push(EndLabel { height: plane.backend_coord(last).1, text: &line.label, ink });
        plane.draw_series(LineSeries::new(placed.iter().copied(), ink.0.stroke_width(2)))?;
        plane.draw_series(placed.iter().map(|point| Circle::new(*point, 3, ink.0.filled())))?;
    }
    let wanted: Vec<i32> = labels.iter().map(|label| label.height).collect();
    let room = (top + TITLE + LEADING, top + LINES_HEIGHT - 40);
    let right = left + PANEL_WIDTH - END_LABELS + 8;
    for (label, height) in labels.iter().zip(spread(&wanted, LEADING, room)) {
        write(root, label.text, (right, height), (TEXT - 0.5, label.ink, false), HPos::Left)?;
    }
    Ok(())
}

/// Adds an accessible title and the dark-theme style sheet.
fn themed(svg: &str, title: &str) -> String {
    let hex = |RGBColor(red, green, blue): RGBColor| format!("#{red:02X}{green:02X}{blue:02X}");
    let inks = [PAPER, WORDS, QUIET, GRID].into_iter().chain(HUES.map(ink));
    let rules: String = inks
        .map(|Ink(light, dark)| {
            let light = hex(light);
            format!("[fill=\"{light}\"]{{fill:{dark}}}[stroke=\"{light}\"]{{stroke:{dark}}}")
        })
        .collect();
    let title = title.replace('&', "&amp;").replace('<', "&lt;");
    let Some((head, body)) = svg.split_once('>') else { return svg.into() };
    format!(
        "{head} role=\"img\">\n<title>{title}</title>\n<style>@media (prefers-color-scheme: dark){{{rules}}}</style>{body}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Axis, Bar, Line};

    fn bar(label: &str, value: Option<f64>) -> Bar {
        Bar { label: label.into(), hue: Hue::Other, value, text: "12 & more".into() }
    }

    fn chart(panels: Vec<Panel>) -> Chart {
        Chart { name: "test".into(), title: "a < b".into(), columns: 2, panels }
    }

    /// Parses an SVG and returns its texts and the width and height of each rectangle. Panics if it is malformed.
    fn read(svg: &str) -> (Vec<String>, Vec<(i32, i32)>) {
        let mut reader = quick_xml::Reader::from_str(svg);
        let (mut texts, mut rectangles) = (Vec::new(), Vec::new());
        loop {
            match reader.read_event().expect("well-formed") {
                quick_xml::events::Event::Eof => return (texts, rectangles),
                quick_xml::events::Event::Text(text) => {
                    let text = String::from_utf8_lossy(&text).trim().to_owned();
                    texts.extend((!text.is_empty()).then_some(text));
                }
                quick_xml::events::Event::Empty(tag) if tag.name().as_ref() == b"rect" => {
                    let number = |name: &str| {
                        let attribute = tag.try_get_attribute(name).unwrap().expect("a rectangle has a size");
                        String::from_utf8_lossy(&attribute.value).parse().unwrap()
                    };
                    rectangles.push((number("width"), number("height")));
                }
                _ => {}
            }
        }
    }

    #[test]
    fn bars_are_proportional_and_labelled() {
        let bars = vec![bar("one", Some(10.0)), bar("two", Some(5.0)), bar("none to be had", None)];
        let svg = svg(&chart(vec![Panel::Bars(Bars { title: "rates, GB/s".into(), bars })])).unwrap();
        let (texts, rectangles) = read(&svg);
        for expected in ["rates, GB/s", "one", "two", "none to be had"] {
            assert!(texts.iter().any(|text| text == expected), "{expected} in {texts:?}");
        }
        let bars: Vec<i32> =
            rectangles.iter().filter(|(_, height)| *height == BAR_HEIGHT).map(|(width, _)| *width).collect();
        let [long, short] = bars[..] else { panic!("{bars:?}") };
        assert!((long - 2 * short).abs() <= 1 && long > 100, "{bars:?}");
    }

    #[test]
    fn line_chart_is_labelled_even_with_unplottable_points() {
        for points in [vec![], vec![(1.0, 5.0)], vec![(1.0, 1e3), (10.0, 0.0), (f64::NAN, 2.0), (500.0, 1e6)]] {
            let many = points.len() > 1;
            let line = Line { label: "three nodes".into(), hue: Hue::Forebay, points };
            let lines = Lines {
                title: "p99".into(),
                x: Axis::log("clients"),
                y: Axis::log("time, µs"),
                lines: vec![line],
                limits: vec![(600.0, "held to".into())],
            };
            let svg = svg(&chart(vec![Panel::Lines(lines)])).unwrap();
            let (texts, _) = read(&svg);
            for expected in ["clients", "time, µs", "held to"] {
                assert!(texts.iter().any(|text| text == expected), "{expected} in {texts:?}");
            }
            assert!(!many || texts.iter().any(|text| text == "three nodes"));
        }
    }

    #[test]
    fn every_colour_has_a_counterpart_for_dark_pages() {
        let mut light: Vec<String> =
            [PAPER, WORDS, QUIET, GRID].into_iter().chain(HUES.map(ink)).map(|ink| format!("{:?}", ink.0)).collect();
        let count = light.len();
        light.sort();
        light.dedup();
        assert_eq!(light.len(), count, "two uses of one colour cannot differ on dark pages");
        let bars = vec![bar("one", Some(10.0))];
        let svg = svg(&chart(vec![Panel::Bars(Bars { title: "x".into(), bars })])).unwrap();
        let (style, body) = svg.split_once("</style>").expect("a style sheet");
        let colours = body.split(['"']).filter(|word| word.starts_with('#'));
        assert!(colours.clone().count() > 3);
        colours.for_each(|colour| assert!(style.contains(colour), "{colour} is the same on dark pages"));
    }
}
