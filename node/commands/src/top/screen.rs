//! The layout of `forebay top` for any terminal size. 80 by 24 shows everything, with one list at a time.

use std::time::Instant;

use forebay_admin::live::view::{History, LiveView};
use ratatui::{
    Frame,
    buffer::Buffer,
    layout::{Constraint, Layout, Rect},
    style::{Color, Stylize as _},
    text::{Line, Span},
    widgets::Paragraph,
};

use super::text::{self, COLOURS};
use crate::clients::{render_clients, render_ranking};
use forebay_cache::tiers::Tiers;

/// Minimum size for showing four lists at once.
const LARGE: (u16, u16) = (150, 40);
/// Minimum width for showing all node columns.
const WIDE: u16 = 140;
/// Minimum height of the chart.
const CHART_MIN: u16 = 4;
const CHART_MAX: u16 = 12;
const BLOCKS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A list in the lower part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pane {
    Slowest,
    Events,
    /// File servers.
    Sources,
    Exports,
    Clients,
    Users,
    Directories,
    Files,
}

impl Pane {
    /// All panes, in the order of their number keys.
    pub const ALL: [Self; 8] = [
        Self::Slowest,
        Self::Events,
        Self::Sources,
        Self::Exports,
        Self::Clients,
        Self::Users,
        Self::Directories,
        Self::Files,
    ];

    /// The pane `by` positions later, wrapping around.
    pub fn next(self, by: usize) -> Self {
        Self::ALL[(self as usize + by) % Self::ALL.len()]
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Slowest => "slowest operations",
            Self::Events => "events",
            Self::Sources => "sources",
            Self::Exports => "exports",
            Self::Clients => "busiest clients",
            Self::Users => "busiest users",
            Self::Directories => "busiest directories",
            Self::Files => "busiest files",
        }
    }

    /// The table of a pane that ranks by activity.
    pub fn ranking(self, view: &LiveView) -> Option<String> {
        match self {
            Self::Clients => Some(render_clients(&view.clients)),
            Self::Users => Some(render_ranking("USER", &view.busiest.users)),
            Self::Directories => Some(render_ranking("DIRECTORY", &view.busiest.directories)),
            Self::Files => Some(render_ranking("FILE", &view.busiest.files)),
            _ => None,
        }
    }

    fn lines(self, view: &LiveView) -> Vec<Line<'static>> {
        let styled = |(index, line): (usize, &str)| {
            if index == 0 { Line::from(line.to_owned()).dim() } else { line.to_owned().into() }
        };
        match self {
            Self::Slowest => text::slowest(view),
            Self::Events => text::events(view),
            Self::Sources => text::sources(view),
            Self::Exports => text::exports(view),
            _ => self.ranking(view).unwrap_or_default().lines().enumerate().map(styled).collect(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct State {
    view: LiveView,
    updated: Instant,
    failed: Option<String>,
    /// The selected list, which is the only one shown on a small screen.
    pub pane: Pane,
    /// Rows of that list that are scrolled out of view.
    pub scroll: u16,
    /// New responses are ignored.
    pub is_paused: bool,
}

impl State {
    /// Creates the state from the first response.
    pub fn new(view: LiveView) -> Self {
        Self { view, updated: Instant::now(), failed: None, pane: Pane::Slowest, scroll: 0, is_paused: false }
    }

    /// Records a response or an error. After an error, the previous data stays visible.
    pub fn update(&mut self, response: anyhow::Result<LiveView>) {
        if self.is_paused {
            return;
        }
        match response {
            Ok(view) => (self.view, self.updated, self.failed) = (view, Instant::now(), None),
            Err(error) => self.failed = Some(error.to_string()),
        }
    }

    /// Shows another list.
    pub fn choose(&mut self, pane: Pane) {
        (self.pane, self.scroll) = (pane, 0);
    }

    fn problems(&self) -> Vec<Line<'static>> {
        match &self.failed {
            Some(reason) => {
                let age = self.updated.elapsed().as_secs();
                vec![Line::from(format!("{reason} Showing data from {age} s ago.")).fg(Color::Red).bold()]
            }
            None => text::problems(&self.view),
        }
    }
}

pub(crate) fn draw(frame: &mut Frame<'_>, state: &mut State) {
    let area = frame.area();
    let is_wide = area.width >= WIDE;
    let nodes = text::nodes(&state.view, is_wide);
    let mut problems = state.problems();
    let more = problems.len().saturating_sub(1);
    problems.truncate(1);
    if let (Some(first), 1..) = (problems.first_mut(), more) {
        first.push_span(format!("  (and {more} more)"));
    }
    // Nodes get at most a third of the height. The rest are summarised as a count.
    let nodes_height = (nodes.len() as u16).min((area.height / 3).max(4));
    let chart_height = (area.height / 4).clamp(CHART_MIN, CHART_MAX);
    let [head, node_table, chart, legend, _, lists, keys] = Layout::vertical([
        Constraint::Length(3),
        Constraint::Length(nodes_height + 1),
        Constraint::Length(chart_height),
        Constraint::Length(1),
        Constraint::Length(1),
        Constraint::Min(3),
        Constraint::Length(1),
    ])
    .areas(area);
    let title = Line::from(text::title(&state.view)).bold();
    let top = [title].into_iter().chain(problems).chain([text::sums(&state.view, is_wide)]);
    frame.render_widget(Paragraph::new(top.collect::<Vec<_>>()), head);
    let hidden = nodes.len().saturating_sub(usize::from(nodes_height));
    let mut shown: Vec<_> = nodes.into_iter().take(usize::from(nodes_height)).collect();
    if let (Some(last), 1..) = (shown.last_mut(), hidden) {
        *last = Line::from(format!("and {} more nodes", hidden + 1)).dim();
    }
    frame.render_widget(Paragraph::new(shown), node_table);
    draw_chart(frame.buffer_mut(), chart, &state.view.history);
    frame.render_widget(text::legend(&state.view), legend);
    if area.width >= LARGE.0 && area.height >= LARGE.1 {
        let halves = Layout::vertical([Constraint::Fill(1); 2]).split(lists);
        for (half, panes) in halves.iter().zip(Pane::ALL[state.pane as usize / 4 * 4..].chunks(2)) {
            let columns = Layout::horizontal([Constraint::Fill(1); 2]).spacing(2).split(*half);
            panes.iter().zip(columns.iter()).for_each(|(pane, column)| draw_list(frame, *column, *pane, state));
        }
    } else {
        draw_list(frame, lists, state.pane, state);
    }
    let key_help = "q quit   1-4 lists   5-8 busiest   ↑↓ scroll   p pause";
    let paused = if state.is_paused { "   PAUSED" } else { "" };
    frame.render_widget(Line::from(vec![Span::from(key_help).dim(), Span::from(paused).bold()]), keys);
}

fn draw_list(frame: &mut Frame<'_>, area: Rect, pane: Pane, state: &mut State) {
    let mut lines = pane.lines(&state.view);
    let head = Line::from(format!("{} {}", pane as usize + 1, pane.name())).bold();
    if lines.len() == 1 {
        lines = vec![Line::from("none").dim()];
    }
    let height = usize::from(area.height.saturating_sub(1));
    if pane == state.pane {
        // Keep the table's header, and stop scrolling once the last row is visible.
        let scroll_max = lines.len().saturating_sub(height.max(1));
        state.scroll = state.scroll.min(u16::try_from(scroll_max).unwrap_or(u16::MAX));
        lines.drain(1..1 + usize::from(state.scroll));
    }
    let all: Vec<_> = std::iter::once(head).chain(lines).collect();
    frame.render_widget(Paragraph::new(all), area);
}

/// Draws the history as a stacked bar chart, with one colour per tier.
fn draw_chart(buffer: &mut Buffer, area: Rect, history: &History) {
    if area.is_empty() {
        return;
    }
    let columns = resample(history, usize::from(area.width));
    let peak = columns.iter().map(|column| column.total()).max().unwrap_or(0).max(1);
    for (x, column) in (area.x..area.right()).zip(&columns) {
        for (y, (block, colour)) in (area.y..area.bottom()).rev().zip(stack(*column, peak, area.height)) {
            if let Some(cell) = buffer.cell_mut((x, y)) {
                cell.set_char(block).set_fg(colour);
            }
        }
    }
    let label = if peak == 1 { "no reads in the last ten minutes".into() } else { text::peak_label(peak) };
    buffer.set_stringn(area.x, area.y, label, usize::from(area.width), ratatui::style::Style::new().dim());
}

/// Resamples the history to `width` columns, oldest first.
fn resample(history: &History, width: usize) -> Vec<Tiers<u64>> {
    let steps = history.served.ram.len();
    let column = |number: usize| {
        let from = number * steps / width;
        let to = ((number + 1) * steps / width).clamp(from + 1, steps.max(from + 1));
        let mean = |values: &Vec<u64>| {
            let slice = values.get(from..to).unwrap_or_default();
            slice.iter().sum::<u64>() / slice.len().max(1) as u64
        };
        let Tiers { ram, nvme, peer, source, local, .. } = &history.served;
        let [ram, nvme, peer, source, local] = [ram, nvme, peer, source, local].map(mean);
        Tiers { ram, nvme, peer, source, local }
    };
    (0..width).map(column).collect()
}

/// The cells of a column from the bottom up, in eighths of a cell. Each has the colour of the tier at its middle.
fn stack(column: Tiers<u64>, peak: u64, height: u16) -> impl Iterator<Item = (char, Color)> {
    let eighths = |bytes: u64| (bytes as f64 * f64::from(height) * 8.0 / peak as f64).round() as u64;
    let mut below = 0;
    let tops = column.named().map(|(_, bytes)| {
        below += bytes;
        eighths(below)
    });
    let all = eighths(column.total());
    (0..u64::from(height)).map(move |row| {
        let filled = all.saturating_sub(row * 8).min(8);
        let middle = row * 8 + filled / 2;
        let tier = tops.iter().position(|top| *top > middle).unwrap_or(0);
        (BLOCKS[filled as usize], COLOURS[tier])
    })
}

#[cfg(test)]
mod tests {
    use ratatui::{Terminal, backend::TestBackend};

    use super::{super::text::tests::farm, *};

    fn drawn(width: u16, height: u16, state: &mut State) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, state)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn all_essentials_fit_in_80_by_24() {
        let mut state = State::new(farm());
        let screen = drawn(80, 24, &mut state);
        for part in [
            "farm  2 nodes serving",
            "reported by node 1",
            "node 3 does not respond",
            "2.0 GiB/s read",
            "0 relayed/s",
            "READ",
            "silent",
            "█",
            "RAM 1.8 GiB/s",
            "812.2 ms  READ",
            "q quit",
        ] {
            assert!(screen.contains(part), "{part}\n{screen}");
        }
        assert!(!screen.contains("2 events"), "{screen}");
        state.choose(Pane::Events);
        assert!(drawn(80, 24, &mut state).contains("node 3 is lost"));
        let large = drawn(200, 60, &mut state);
        for part in ["1 slowest operations", "2 events", "3 sources", "4 exports", "CONNECTIONS"] {
            assert!(large.contains(part), "{part}\n{large}");
        }
        state.choose(Pane::Users);
        assert!(drawn(200, 60, &mut state).contains("8 busiest files"));
    }

    #[test]
    fn any_terminal_size_and_response_can_be_drawn() {
        let mut many = farm();
        many.nodes = (0..200).map(|node| forebay_admin::live::view::NodeRow { node, ..Default::default() }).collect();
        for view in [LiveView::default(), farm(), many] {
            let mut state = State::new(view);
            state.scroll = 99;
            for (width, height) in [(1, 1), (20, 5), (80, 24), (300, 100)] {
                drawn(width, height, &mut state);
            }
            state.update(Err(anyhow::anyhow!("cannot reach a node.")));
            assert!(drawn(80, 24, &mut state).contains("cannot reach a node. Showing data from 0 s ago."));
        }
    }

    #[test]
    fn a_column_is_stacked_in_eighths() {
        let column = Tiers { ram: 50, nvme: 0, peer: 0, source: 25, ..Tiers::default() };
        let stacked: Vec<_> = stack(column, 100, 2).collect();
        assert_eq!(stacked, [('█', Color::Blue), ('▄', Color::Red)]);
        let history = History { served: Tiers { ram: vec![1, 3, 5, 7], ..Tiers::default() }, ..History::default() };
        let ram = |width| resample(&history, width).iter().map(|column| column.ram).collect::<Vec<_>>();
        assert_eq!((ram(2), ram(8)), (vec![2, 6], vec![1, 1, 3, 3, 5, 5, 7, 7]));
    }
}
