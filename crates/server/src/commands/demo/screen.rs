//! The demo's live output: a table on a terminal, plain lines otherwise.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use larder_bench::Report;
use ratatui::{
    DefaultTerminal, Frame, Terminal, TerminalOptions, Viewport,
    backend::CrosstermBackend,
    layout::{Constraint, Layout},
    style::{Style, Stylize},
    widgets::{Gauge, Row, Table},
};

use super::cluster::{ClusterCounts, NodeCounts};
use crate::commands::Failure;

/// The maximum number of nodes in the table, so that the totals stay on screen.
const ROWS_MAX: usize = 16;

/// The lines needed besides the node rows: header, totals, spacing and progress bar.
const EXTRA_LINES: u16 = 5;

/// Displays the demo's statistics on stdout.
pub(super) struct Screen {
    terminal: Option<DefaultTerminal>,
    live: bool,
}

impl Screen {
    pub(super) fn new() -> Self {
        Self { terminal: None, live: io::stdout().is_terminal() }
    }

    pub(super) fn is_live(&self) -> bool {
        self.live
    }

    #[expect(clippy::print_stdout, reason = "this is the command's output")]
    pub(super) fn print_paragraph(&self, text: &str) {
        println!("{text}\n");
    }

    /// Displays the current statistics. Rates cover `since_last`, while latencies cover the whole run.
    pub(super) fn show(&mut self, snapshot: &ScreenSnapshot<'_>) -> Result<(), Failure> {
        if self.live {
            return self
                .draw(snapshot)
                .map_err(|error| Failure::failed(format!("can't draw on the terminal: {error}")));
        }
        self.print(snapshot);
        Ok(())
    }

    /// Leaves the last table visible, with the cursor below it.
    pub(super) fn finish(&mut self) {
        if let Some(mut terminal) = self.terminal.take() {
            let last_line = terminal.get_frame().area().bottom().saturating_sub(1);
            // If this fails, the summary overwrites part of the table.
            let _ = terminal.set_cursor_position((0, last_line));
        }
    }

    fn draw(&mut self, snapshot: &ScreenSnapshot<'_>) -> io::Result<()> {
        let terminal = match &mut self.terminal {
            Some(terminal) => terminal,
            none => {
                let rows = u16::try_from(snapshot.counts.nodes.len().min(ROWS_MAX)).unwrap_or(u16::MAX);
                let viewport = Viewport::Inline(rows + EXTRA_LINES);
                // Stay out of raw mode, in which Ctrl-C sends no signal.
                none.insert(Terminal::with_options(CrosstermBackend::new(io::stdout()), TerminalOptions { viewport })?)
            }
        };
        terminal.draw(|frame| snapshot.render(frame)).map(drop)
    }

    #[expect(clippy::print_stdout, reason = "this is the command's output")]
    fn print(&self, snapshot: &ScreenSnapshot<'_>) {
        let ScreenSnapshot { counts, report, elapsed, .. } = snapshot;
        let latency = &report.latency;
        println!(
            "{:>4.0} s {:>8.0} gets/s  hits {:>5.1}%  loads {:>6}  p50 {:>5.0} µs  p99 {:>6.0} µs",
            elapsed.as_secs_f64(),
            snapshot.rate(|node| node.gets),
            counts.hit_percent(),
            counts.origin_requests,
            latency.p50_us,
            latency.p99_us,
        );
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.finish();
    }
}

/// The data for one screen update.
pub(super) struct ScreenSnapshot<'a> {
    pub(super) counts: &'a ClusterCounts,
    pub(super) last: &'a ClusterCounts,
    pub(super) since_last: Duration,
    pub(super) report: &'a Report,
    pub(super) elapsed: Duration,
    pub(super) duration: Duration,
}

impl ScreenSnapshot<'_> {
    /// Returns a counter's per-second rate, summed over all nodes.
    fn rate(&self, counter: fn(&NodeCounts) -> u64) -> f64 {
        let sum = |counts: &ClusterCounts| counts.nodes.iter().map(counter).sum::<u64>();
        (sum(self.counts) - sum(self.last)) as f64 / self.since_last.as_secs_f64().max(1e-3)
    }

    fn render(&self, frame: &mut Frame<'_>) {
        let nodes = self.counts.nodes.len().min(ROWS_MAX);
        let heights = [Constraint::Length(nodes as u16 + 2), Constraint::Length(1), Constraint::Length(1)];
        let [table, line, bar] = Layout::vertical(heights).areas(frame.area());
        frame.render_widget(self.table(nodes), table);
        let latency = &self.report.latency;
        let text = format!(
            "{:.0} gets/s  p50 {:.0} µs  p99 {:.0} µs  {} loads, {:.2} per 1,000 gets",
            self.rate(|node| node.gets),
            latency.p50_us,
            latency.p99_us,
            self.counts.origin_requests,
            self.counts.origin_requests as f64 * 1e3 / self.report.gets.max(1) as f64,
        );
        frame.render_widget(text.bold(), line);
        let part = (self.elapsed.as_secs_f64() / self.duration.as_secs_f64()).clamp(0.0, 1.0);
        let label = format!("{:.0} of {:.0} s", self.elapsed.as_secs_f64(), self.duration.as_secs_f64());
        frame.render_widget(Gauge::default().ratio(part).label(label).gauge_style(Style::new().green()), bar);
    }

    fn table(&self, nodes: usize) -> Table<'static> {
        let all = self.counts.nodes.iter().map(|node| node.items).sum::<u64>().max(1) as f64;
        let rows = self.counts.nodes.iter().zip(&self.last.nodes).take(nodes).map(|(node, last)| {
            let percent = |part: u64| format!("{:.1}%", 100.0 * part as f64 / node.gets.max(1) as f64);
            Row::new([
                node.name.clone(),
                format!("{:.0}", (node.gets - last.gets) as f64 / self.since_last.as_secs_f64().max(1e-3)),
                percent(node.hits_main),
                percent(node.hits_hot),
                node.loads_peer.to_string(),
                node.loads_origin.to_string(),
                node.deduped.to_string(),
                format!("{:.1}%", 100.0 * node.items as f64 / all),
            ])
        });
        let header = ["node", "gets/s", "hits main", "hits hot", "from peers", "origin loads", "deduplicated", "share"];
        Table::new(rows, [4, 8, 10, 9, 11, 13, 12, 6].map(Constraint::Length)).header(Row::new(header).bold())
    }
}
