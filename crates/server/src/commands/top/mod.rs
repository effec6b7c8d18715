//! `larder top`: the problems, members, groups and hot keys of the whole cluster. Live on a terminal, and one plain
//! listing otherwise.

mod details;
mod layout;
mod problems;

use std::{
    io::{self, IsTerminal},
    pin::pin,
    time::Duration,
};

use clap::Args;
use futures_util::{StreamExt, stream};
use ratatui::{
    DefaultTerminal,
    crossterm::event::{self, Event, KeyCode, KeyModifiers},
    style::Stylize,
    text::Line,
    widgets::Paragraph,
};
use serde_json::Value;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::sleep,
};

pub(super) use self::problems::problem_lines;
use super::{Failure, client::NodeClient, print, run_single_threaded};
use crate::cli::options::AdminArgs;

const PATH: &str = "/v1/overview";

/// The pause between requests. A node gathers no more often than this.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The width of the plain listing.
pub(super) const PLAIN_WIDTH: usize = 80;

/// How many key presses may wait while the screen is drawn.
const INPUT_QUEUE_LEN: usize = 16;

#[derive(Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Prints one plain listing, even on a terminal.
    #[arg(long)]
    once: bool,
}

pub(crate) fn run(args: &TopArgs) -> Result<(), Failure> {
    run_single_threaded(async {
        let client = NodeClient::for_admin(args.admin.url()?);
        // Fail before the screen is taken over.
        let overview = client.get_json(PATH).await?;
        if args.once || !io::stdout().is_terminal() {
            let lines = layout::lines(&overview, PLAIN_WIDTH, None);
            return print(
                lines.iter().map(|line| format!("{}\n", line.to_string().trim_end())).collect::<String>().as_bytes(),
            );
        }
        let shown = async { show_live(&mut ratatui::try_init()?, &client, overview).await }.await;
        let restored = ratatui::try_restore();
        shown.and(restored).map_err(|error| Failure::failed(format!("the terminal can't be used: {error}; try --once")))
    })
}

/// Redraws after each response, key and change of size, until the user quits. A failed request leaves the last figures
/// on the screen.
async fn show_live(terminal: &mut DefaultTerminal, client: &NodeClient, mut overview: Value) -> io::Result<()> {
    let (sender, mut input) = mpsc::channel(INPUT_QUEUE_LEN);
    // The thread blocks on the terminal, and ends with the process.
    std::thread::Builder::new().spawn(move || while sender.blocking_send(event::read()).is_ok() {})?;
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut responses = pin!(stream::repeat(()).then(|()| async {
        sleep(REFRESH_INTERVAL).await;
        client.get_json(PATH).await
    }));
    let (mut failure, mut scroll) = (None::<Failure>, 0_usize);
    loop {
        let mut page = 0;
        terminal.draw(|frame| {
            let area = frame.area();
            page = usize::from(area.height.saturating_sub(1));
            let lines = layout::lines(&overview, area.width.into(), Some(page));
            scroll = scroll.min(lines.len().saturating_sub(page));
            let footer = match &failure {
                Some(failure) => Line::from(format!("out of date: {failure}")).red().bold(),
                None if lines.len() > page => Line::from("q quits, ↑ and ↓ scroll").dim(),
                None => Line::from("q quits").dim(),
            };
            let mut lines: Vec<_> = lines.into_iter().skip(scroll).collect();
            lines.resize(page, Line::default());
            lines.push(footer);
            frame.render_widget(Paragraph::new(lines), area);
        })?;
        tokio::select! {
            Some(response) = responses.next() => match response {
                Ok(latest) => (overview, failure) = (latest, None),
                Err(latest) => failure = Some(latest),
            },
            Some(event) = input.recv() => if let Event::Key(key) = event? {
                match key.code {
                    KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
                    KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
                    KeyCode::Down | KeyCode::Char('j') => scroll += 1,
                    KeyCode::Up | KeyCode::Char('k') => scroll = scroll.saturating_sub(1),
                    KeyCode::PageDown | KeyCode::Char(' ') => scroll += page,
                    KeyCode::PageUp => scroll = scroll.saturating_sub(page),
                    _ => {}
                }
            },
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        }
    }
}
