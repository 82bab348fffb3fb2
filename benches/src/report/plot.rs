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
    format,
};

type Area<'text> = DrawingArea<SVGBackend<'text>, Shift>;

const PANEL_WIDTH: i32 = 470;
const LINES_HEIGHT: i32 = 310;
const BAR_STEP: i32 = 22;
const BAR_HEIGHT: i32 = 14;
const TITLE_HEIGHT: i32 = 26;
const MARGIN: i32 = 16;
/// Room for the labels at the ends of lines.
const END_LABEL_WIDTH: i32 = 128;
const FONT_SIZE: f64 = 12.5;
/// Height of a line of text.
const LEADING: i32 = 14;

/// A light-theme colour and its dark-theme counterpart.
#[derive(Clone, Copy)]
struct ThemeColour(RGBColor, &'static str);

const BACKGROUND: ThemeColour = ThemeColour(RGBColor(0xff, 0xff, 0xff), "#0d1117");
const FOREGROUND: ThemeColour = ThemeColour(RGBColor(0x1f, 0x23, 0x28), "#e6edf3");
const MUTED: ThemeColour = ThemeColour(RGBColor(0x59, 0x63, 0x6e), "#9aa4af");
const GRID: ThemeColour = ThemeColour(RGBColor(0xdd, 0xe2, 0xe8), "#30363d");
const HUES: [Hue; 6] = [Hue::Forebay, Hue::ForebayToo, Hue::ForebayThird, Hue::Other, Hue::OtherToo, Hue::Limit];

fn colour_of(hue: Hue) -> ThemeColour {
    match hue {
        Hue::Forebay => ThemeColour(RGBColor(0x00, 0x4e, 0x8c), "#79c0ff"),
        Hue::ForebayToo => ThemeColour(RGBColor(0x1a, 0x7f, 0xc4), "#3f95e0"),
        Hue::ForebayThird => ThemeColour(RGBColor(0x00, 0x7a, 0x6b), "#3fc1ad"),
        Hue::Other => ThemeColour(RGBColor(0xc2, 0x55, 0x00), "#f0883e"),
        Hue::OtherToo => ThemeColour(RGBColor(0x9a, 0x4d, 0x7c), "#d89cc0"),
        Hue::Limit => ThemeColour(RGBColor(0x7b, 0x84, 0x8e), "#7b848f"),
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
    let total_height = heights.iter().map(|height| height + MARGIN).sum::<i32>() + TITLE_HEIGHT + MARGIN;
    let mut text = String::new();
    let root = SVGBackend::with_string(&mut text, (width as u32, total_height as u32)).into_drawing_area();
    draw(chart, columns, &heights, &root).map_err(|error| anyhow!("{}: {error}", chart.name))?;
    drop(root);
    Ok(themed(&text, &chart.title))
}

type DrawResult = Result<(), Box<dyn std::error::Error>>;

fn draw(chart: &Chart, columns: usize, heights: &[i32], root: &Area<'_>) -> DrawResult {
    root.fill(&BACKGROUND.0)?;
    write(root, &chart.title, (MARGIN, MARGIN), (FONT_SIZE + 3.0, FOREGROUND, true), HPos::Left)?;
    let mut top = TITLE_HEIGHT + MARGIN;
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
        Panel::Bars(bars) => TITLE_HEIGHT + bars.bars.len() as i32 * BAR_STEP,
        Panel::Lines(_) => LINES_HEIGHT,
    }
}

/// Estimates the width of a text in a generic sans-serif font.
fn width_of(text: &str) -> i32 {
    (text.chars().count() as f64 * FONT_SIZE * 0.56).ceil() as i32
}

fn write(
    area: &Area<'_>,
    text: &str,
    at: (i32, i32),
    (size, colour, bold): (f64, ThemeColour, bool),
    align: HPos,
) -> DrawResult {
    let style = if bold { FontStyle::Bold } else { FontStyle::Normal };
    // plotters divides font sizes by 1.24.
    let font = ("sans-serif", size * 1.24, style).into_font();
    let style = TextStyle::from(font).color(&colour.0).pos(Pos::new(align, VPos::Center));
    Ok(area.draw_text(text, &style, at)?)
}

fn draw_bars(bars: &Bars, root: &Area<'_>, (left, top): (i32, i32)) -> DrawResult {
    write(root, &bars.title, (left, top + TITLE_HEIGHT / 2 - 2), (FONT_SIZE, FOREGROUND, true), HPos::Left)?;
    let widest = |text: fn(&super::Bar) -> &String| bars.bars.iter().map(|bar| width_of(text(bar))).max().unwrap_or(0);
    let from = left + widest(|bar| &bar.label) + 8;
    let max_length = f64::from(PANEL_WIDTH - (from - left) - widest(|bar| &bar.text) - 8);
    let max = bars.bars.iter().filter_map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
    for (bar, index) in bars.bars.iter().zip(0..) {
        let middle = top + TITLE_HEIGHT + index * BAR_STEP + BAR_STEP / 2;
        write(root, &bar.label, (from - 8, middle), (FONT_SIZE, FOREGROUND, false), HPos::Right)?;
        let mut end = from;
        if let Some(value) = bar.value {
            end += ((value / max * max_length).round() as i32).max(1);
            let corners = [(from, middle - BAR_HEIGHT / 2), (end, middle + BAR_HEIGHT / 2)];
            root.draw(&Rectangle::new(corners, colour_of(bar.hue).0.filled()))?;
        }
        let colour = if bar.value.is_some() { FOREGROUND } else { MUTED };
        write(root, &bar.text, (end + 6, middle), (FONT_SIZE, colour, false), HPos::Left)?;
    }
    Ok(())
}

/// A linear axis with explicit tick marks.
struct TickAxis {
    range: Range<f64>,
    ticks: Vec<f64>,
}

impl Ranged for TickAxis {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        let share = (value - self.range.start) / (self.range.end - self.range.start);
        from + (share * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        if hint.weight().allow_light_points() { Vec::new() } else { self.ticks.clone() }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

/// A line's label and its preferred vertical position.
struct EndLabel<'text> {
    height: i32,
    text: &'text str,
    colour: ThemeColour,
}

fn draw_lines(lines: &Lines, root: &Area<'_>, (left, top): (i32, i32)) -> DrawResult {
    write(root, &lines.title, (left, top + TITLE_HEIGHT / 2 - 2), (FONT_SIZE, FOREGROUND, true), HPos::Left)?;
    let area = root.clone().shrink((left, top + TITLE_HEIGHT), (PANEL_WIDTH, LINES_HEIGHT - TITLE_HEIGHT));
    let is_visible = |point: &&(f64, f64)| lines.x.can_show(point.0) && lines.y.can_show(point.1);
    let points = || lines.lines.iter().flat_map(move |line| line.points.iter().filter(is_visible));
    let xs: Vec<f64> = points().map(|point| point.0).collect();
    let (x_from, x_to, x_ticks) = lines.x.span_at(&xs).unwrap_or_else(|| lines.x.span(&xs, 6));
    let heights: Vec<f64> =
        points().map(|point| point.1).chain(lines.limits.iter().map(|(height, _)| *height)).collect();
    let (y_from, y_to, y_ticks) = lines.y.span(&heights, 6);
    let coordinates =
        |ticks: &[f64], axis: &super::Axis| ticks.iter().map(|tick| axis.coordinate(*tick)).collect::<Vec<_>>();
    let mut plot = ChartBuilder::on(&area)
        .margin_top(8)
        .margin_right(END_LABEL_WIDTH)
        .x_label_area_size(40)
        .y_label_area_size(58)
        .build_cartesian_2d(
            TickAxis { range: x_from..x_to, ticks: coordinates(&x_ticks, &lines.x) },
            TickAxis { range: y_from..y_to, ticks: coordinates(&y_ticks, &lines.y) },
        )?;
    let small =
        |colour: &'static RGBColor| TextStyle::from(("sans-serif", (FONT_SIZE - 1.0) * 1.24).into_font()).color(colour);
    let name = |is_log: bool| move |at: &f64| format::short(if is_log { 10_f64.powf(*at) } else { *at });
    plot.configure_mesh()
        .bold_line_style(GRID.0)
        .light_line_style(TRANSPARENT)
        .axis_style(MUTED.0)
        .label_style(small(&MUTED.0))
        .axis_desc_style(small(&FOREGROUND.0))
        .x_label_formatter(&name(lines.x.is_log))
        .y_label_formatter(&name(lines.y.is_log))
        .x_desc(&lines.x.name)
        .y_desc(&lines.y.name)
        .draw()?;

    let mut labels = Vec::new();
    for (height, text) in &lines.limits {
        let at = lines.y.coordinate(*height);
        plot.draw_series(DashedLineSeries::new(
            [(x_from, at), (x_to, at)],
            5,
            4,
            colour_of(Hue::Limit).0.stroke_width(2),
        ))?;
        labels.push(EndLabel { height: plot.backend_coord(&(x_to, at)).1, text, colour: MUTED });
    }
    for line in &lines.lines {
        let colour = colour_of(line.hue);
        let plotted =
            line.points.iter().filter(is_visible).map(|(x, y)| (lines.x.coordinate(*x), lines.y.coordinate(*y)));
        let plotted: Vec<(f64, f64)> = plotted.collect();
        let Some(last) = plotted.last() else { continue };
        labels.push(EndLabel { height: plot.backend_coord(last).1, text: &line.label, colour });
        plot.draw_series(LineSeries::new(plotted.iter().copied(), colour.0.stroke_width(2)))?;
        plot.draw_series(plotted.iter().map(|point| Circle::new(*point, 3, colour.0.filled())))?;
    }
    let preferred: Vec<i32> = labels.iter().map(|label| label.height).collect();
    let bounds = (top + TITLE_HEIGHT + LEADING, top + LINES_HEIGHT - 40);
    let right = left + PANEL_WIDTH - END_LABEL_WIDTH + 8;
    for (label, height) in labels.iter().zip(spread(&preferred, LEADING, bounds)) {
        write(root, label.text, (right, height), (FONT_SIZE - 0.5, label.colour, false), HPos::Left)?;
    }
    Ok(())
}

/// Adds an accessible title and the dark-theme style sheet.
fn themed(svg: &str, title: &str) -> String {
    let hex = |RGBColor(red, green, blue): RGBColor| format!("#{red:02X}{green:02X}{blue:02X}");
    let colours = [BACKGROUND, FOREGROUND, MUTED, GRID].into_iter().chain(HUES.map(colour_of));
    let rules: String = colours
        .map(|ThemeColour(light, dark)| {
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
        let mut light: Vec<String> = [BACKGROUND, FOREGROUND, MUTED, GRID]
            .into_iter()
            .chain(HUES.map(colour_of))
            .map(|colour| format!("{:?}", colour.0))
            .collect();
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
