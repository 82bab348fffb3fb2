//! Charts as pure data: their contents, order and units. [`super::plot`] draws them.
//!
//! Every element has a text label, so no information depends on colour alone.

use serde::{Deserialize, Serialize};

/// Minimum distance between tick marks as a fraction of the axis, so that their labels do not overlap.
const TICK_GAP: f64 = 0.08;

/// A grid of panels.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Chart {
    /// The file name without its extension.
    pub name: String,
    pub title: String,
    /// Panels in a row.
    pub columns: usize,
    /// The panels in row-major order.
    pub panels: Vec<Panel>,
}

/// One panel of a chart.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Panel {
    /// A bar chart.
    Bars(Bars),
    /// A line chart.
    Lines(Lines),
}

/// Horizontal bars that start at zero, each with a label and a value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bars {
    /// What is compared, and in which unit.
    pub title: String,
    /// From top to bottom.
    pub bars: Vec<Bar>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bar {
    pub label: String,
    pub hue: Hue,
    /// The bar's length, or `None` if there is no result.
    pub value: Option<f64>,
    /// The formatted value, or the reason why there is none.
    pub text: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Lines {
    pub title: String,
    pub x: Axis,
    pub y: Axis,
    /// The curves, labelled at their ends.
    pub lines: Vec<Line>,
    /// Horizontal reference lines, each with its value and label.
    pub limits: Vec<(f64, String)>,
}

/// An axis's label and scale.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Axis {
    /// Its name with the unit.
    pub name: String,
    /// Whether the scale is logarithmic, which omits values that are not positive.
    pub is_log: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    pub label: String,
    pub hue: Hue,
    /// From left to right.
    pub points: Vec<(f64, f64)>,
}

/// Colours by role. They also differ in lightness, and remain distinct under common forms of colour blindness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hue {
    Forebay,
    /// A second Forebay configuration.
    ForebayToo,
    ForebayThird,
    /// Another server.
    Other,
    /// A second configuration of another server.
    OtherToo,
    /// The machine's limit, or another baseline.
    Limit,
}

impl Axis {
    /// Creates a linear axis.
    pub fn linear(name: &str) -> Self {
        Self { name: name.into(), is_log: false }
    }

    /// Creates a logarithmic axis.
    pub fn log(name: &str) -> Self {
        Self { name: name.into(), is_log: true }
    }

    /// Maps a value to its linear plot coordinate.
    pub fn coordinate(&self, value: f64) -> f64 {
        if self.is_log { value.log10() } else { value }
    }

    /// Whether a value can be shown.
    pub fn can_show(&self, value: f64) -> bool {
        value.is_finite() && (!self.is_log || value > 0.0)
    }

    /// Like [`Axis::span`], but with ticks at the values themselves. Returns `None` if they are too close together or
    /// fewer than two.
    pub fn span_at(&self, values: &[f64]) -> Option<(f64, f64, Vec<f64>)> {
        let mut ticks: Vec<f64> = values.iter().copied().filter(|value| self.can_show(*value)).collect();
        ticks.sort_by(f64::total_cmp);
        ticks.dedup();
        let (from, to) = (self.coordinate(*ticks.first()?), self.coordinate(*ticks.last()?));
        let mut gaps = ticks.windows(2).map(|pair| self.coordinate(pair[1]) - self.coordinate(pair[0]));
        let is_readable = ticks.len() > 1 && gaps.all(|gap| gap >= (to - from) * TICK_GAP);
        is_readable.then_some((from, to, ticks))
    }

    /// Returns the coordinate range that covers `values`, and up to about `max_ticks` round tick values.
    pub fn span(&self, values: &[f64], max_ticks: usize) -> (f64, f64, Vec<f64>) {
        let shown = || values.iter().copied().filter(|value| self.can_show(*value));
        let (low, high) = (shown().fold(f64::INFINITY, f64::min), shown().fold(f64::NEG_INFINITY, f64::max));
        if !low.is_finite() {
            return (self.coordinate(1.0), self.coordinate(10.0), vec![1.0, 10.0]);
        }
        if self.is_log {
            let ticks = log_ticks(low, high, max_ticks);
            let (first, last) = (ticks[0].min(low), ticks[ticks.len() - 1].max(high));
            return (first.log10(), last.log10(), ticks);
        }
        let step = round_step((high.max(0.0) - low.min(0.0)).max(f64::MIN_POSITIVE) / max_ticks.max(1) as f64);
        let (first, last) = ((low.min(0.0) / step).floor() as i64, (high.max(0.0) / step).ceil() as i64);
        let ticks: Vec<f64> = (first..=last.max(first + 1)).map(|tick| tick as f64 * step).collect();
        (ticks[0], ticks[ticks.len() - 1], ticks)
    }
}

/// 1, 2 or 5 times a power of ten, not below `min_step`.
fn round_step(min_step: f64) -> f64 {
    let power = 10_f64.powf(min_step.log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .into_iter()
        .map(|factor| factor * power)
        .find(|step| *step >= min_step * 0.999)
        .unwrap_or(power)
}

/// Powers of ten around a range, or 1, 2 and 5 times those if there are few.
fn log_ticks(low: f64, high: f64, max_ticks: usize) -> Vec<f64> {
    let (first, last) = (low.log10().floor() as i32, high.log10().ceil() as i32);
    let decades = (last - first).max(1) as usize;
    let factors: &[f64] = if decades * 3 <= max_ticks { &[1.0, 2.0, 5.0] } else { &[1.0] };
    let every = decades.div_ceil(max_ticks.max(1)).max(1);
    let powers = (first..=last.max(first + 1)).step_by(every);
    let all: Vec<f64> =
        powers.flat_map(|power| factors.iter().map(move |factor| factor * 10_f64.powi(power))).collect();
    // Keep only one tick beyond each end of the range.
    let from = all.iter().rposition(|tick| *tick <= low * 1.001).unwrap_or(0);
    let to = all.iter().position(|tick| *tick >= high * 0.999).unwrap_or(all.len() - 1);
    all[from..=to.max(from + 1).min(all.len() - 1)].to_vec()
}

/// Moves label positions just enough to be `gap` apart within `from..=to`, preserving their order. If they do not all
/// fit, the first ones end up before `from`.
pub fn spread(heights: &[i32], gap: i32, (from, to): (i32, i32)) -> Vec<i32> {
    let mut order: Vec<usize> = (0..heights.len()).collect();
    order.sort_by_key(|index| heights[*index]);
    let mut moved = heights.to_vec();
    let mut min = from;
    for index in &order {
        moved[*index] = moved[*index].max(min);
        min = moved[*index] + gap;
    }
    let mut max = to;
    for index in order.iter().rev() {
        moved[*index] = moved[*index].min(max);
        max = moved[*index] - gap;
    }
    moved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_ticks_are_round_and_enclose_all_values() {
        let linear = Axis::linear("x");
        assert_eq!(linear.span(&[3.0, 17.0], 5), (0.0, 20.0, vec![0.0, 5.0, 10.0, 15.0, 20.0]));
        assert_eq!(linear.span(&[0.0], 5).2.len(), 2);
        let log = Axis::log("x");
        assert_eq!(log.span(&[1000.0, 1e7], 6), (3.0, 7.0, vec![1e3, 1e4, 1e5, 1e6, 1e7]));
        assert_eq!(log.span(&[1.0, 16.0], 8).2, [1.0, 2.0, 5.0, 10.0, 20.0]);
        let (low, high, ticks) = log.span(&[0.0, f64::NAN, 300.0, 310.0], 6);
        assert!(low <= 300_f64.log10() && high >= 310_f64.log10() && ticks.len() >= 2, "{low} {high} {ticks:?}");
        for values in [&[] as &[f64], &[f64::NAN], &[-1.0]] {
            assert!(log.span(values, 5).2.len() >= 2);
        }
        assert_eq!(log.span(&[1.0, 1e12], 4).2, [1.0, 1e3, 1e6, 1e9, 1e12]);
    }

    #[test]
    fn few_values_become_the_axis_ticks() {
        let log = Axis::log("x");
        assert_eq!(log.span_at(&[16.0, 1.0, 4.0, 4.0]).unwrap().2, [1.0, 4.0, 16.0]);
        assert_eq!(Axis::linear("x").span_at(&[1.0, 2.0, 6.0]).unwrap().0, 1.0);
        for values in [&[] as &[f64], &[1.0], &[0.0, 1.0], &[1.0, 1.1, 100.0]] {
            assert!(log.span_at(values).is_none(), "{values:?}");
        }
    }

    #[test]
    fn labels_are_moved_apart_and_stay_inside() {
        assert_eq!(spread(&[10, 50, 90], 12, (0, 100)), [10, 50, 90]);
        assert_eq!(spread(&[50, 50, 50], 12, (0, 100)), [50, 62, 74]);
        assert_eq!(spread(&[98, 100], 12, (0, 100)), [88, 100]);
        let many = spread(&[5, 5, 5, 95, 95, 95], 12, (0, 100));
        for pair in many.windows(2) {
            assert!(pair[1] - pair[0] >= 12, "{many:?}");
        }
        assert!(many.iter().all(|height| (0..=100).contains(height)));
    }
}
