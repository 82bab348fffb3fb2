//! `forebay top`: the live view in a terminal.
//!
//! This module polls once per second and handles keys. It restores the terminal on exit, including after an error,
//! signal or panic. [`text`] formats the data and [`screen`] lays it out.

mod screen;
mod text;

use std::{
    io::IsTerminal as _,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver},
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use forebay_admin::live::view::LiveView;
use ratatui::{
    DefaultTerminal,
    crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers},
};
use tokio::signal::unix::SignalKind;

use self::screen::{Pane, State};
use super::node::Node;

const EXAMPLES: &str = "\
Examples:
  forebay top
  forebay top --admin 10.0.0.5:9049
  forebay top --once | grep -A5 slowest

Any node reports on the whole cluster. Its live page shows the same data: http://ADDR:PORT/
Exit status: 0 success, 1 the node is unreachable, 2 invalid arguments.";

/// The polling interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Request timeout. A node responds within a second, even if its peers do not.
const TIMEOUT_SECONDS: u64 = 3;
/// Maximum delay until a key press or response is noticed.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    node: Node,
    /// Print the data once, as plain text.
    #[arg(long)]
    once: bool,
}

/// Shows the cluster until the user quits.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    if arguments.once {
        let view = fetch_view(&arguments.node)?;
        print!("{}", text::plain(&view));
        for (pane, table) in Pane::ALL.into_iter().filter_map(|pane| Some((pane, pane.ranking(&view)?))) {
            if table.lines().count() > 1 {
                print!("\n{}\n{table}", pane.name());
            }
        }
        return Ok(());
    }
    anyhow::ensure!(
        std::io::stdout().is_terminal(),
        "standard output is not a terminal; use `forebay top --once` for plain text"
    );
    // Fetch before switching screens, so that the error for a wrong address stays visible.
    let first = fetch_view(&arguments.node)?;
    // The default action of these signals would leave the terminal in raw mode.
    let should_quit = super::signals::watch(&[SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()])?;
    let updates = spawn_poller(arguments.node.clone());
    Screen(ratatui::try_init()?).show(State::new(first), &updates, &should_quit)
}

fn fetch_view(node: &Node) -> anyhow::Result<LiveView> {
    serde_json::from_str(&node.get("/v1/live", TIMEOUT_SECONDS)?).context("cannot decode the node's response")
}

/// Polls in a thread until the receiver is dropped.
fn spawn_poller(node: Node) -> Receiver<anyhow::Result<LiveView>> {
    let (sender, updates) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        loop {
            let started = Instant::now();
            if sender.send(fetch_view(&node)).is_err() {
                return;
            }
            std::thread::sleep(REFRESH_INTERVAL.saturating_sub(started.elapsed()));
        }
    });
    updates
}

/// A guard that restores the terminal on drop.
struct Screen(DefaultTerminal);

impl Drop for Screen {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

impl Screen {
    fn show(
        mut self,
        mut state: State,
        updates: &Receiver<anyhow::Result<LiveView>>,
        should_quit: &AtomicBool,
    ) -> anyhow::Result<()> {
        while !should_quit.load(Ordering::Relaxed) {
            updates.try_iter().for_each(|update| state.update(update));
            self.0.draw(|frame| screen::draw(frame, &mut state))?;
            if event::poll(INPUT_POLL_INTERVAL)?
                && let Event::Key(key) = event::read()?
                && key.kind == KeyEventKind::Press
                && !handle_key(&mut state, key.code, key.modifiers)
            {
                break;
            }
        }
        Ok(())
    }
}

/// Handles a key press. Returns `false` to quit.
fn handle_key(state: &mut State, key: KeyCode, modifiers: KeyModifiers) -> bool {
    match key {
        KeyCode::Char('q') | KeyCode::Esc => return false,
        KeyCode::Char('c') if modifiers.contains(KeyModifiers::CONTROL) => return false,
        KeyCode::Char('p') => state.is_paused = !state.is_paused,
        KeyCode::Char(digit @ '1'..='8') => state.choose(Pane::ALL[digit as usize - '1' as usize]),
        KeyCode::Tab | KeyCode::Right => state.choose(state.pane.next(1)),
        KeyCode::BackTab | KeyCode::Left => state.choose(state.pane.next(Pane::ALL.len() - 1)),
        KeyCode::Down => state.scroll = state.scroll.saturating_add(1),
        KeyCode::Up => state.scroll = state.scroll.saturating_sub(1),
        _ => {}
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_select_panes_scroll_pause_and_quit() {
        let mut state = State::new(LiveView::default());
        let none = KeyModifiers::NONE;
        for (key, pane) in [
            (KeyCode::Char('3'), Pane::Sources),
            (KeyCode::Tab, Pane::Exports),
            (KeyCode::Char('8'), Pane::Files),
            (KeyCode::Tab, Pane::Slowest),
            (KeyCode::BackTab, Pane::Files),
        ] {
            assert!(handle_key(&mut state, key, none));
            assert_eq!(state.pane, pane, "{key:?}");
        }
        assert!(handle_key(&mut state, KeyCode::Down, none) && handle_key(&mut state, KeyCode::Char('p'), none));
        assert_eq!((state.scroll, state.is_paused), (1, true));
        assert!(handle_key(&mut state, KeyCode::Char('c'), none));
        for (key, modifiers) in [('q', none), ('c', KeyModifiers::CONTROL)] {
            assert!(!handle_key(&mut state, KeyCode::Char(key), modifiers), "{key}");
        }
    }
}
