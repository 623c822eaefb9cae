//! `mosixctl top`: the cluster on one screen.
//!
//! [`model`] is the state, [`input`] changes it by keys, [`draw`] shows it. This module has the terminal and asks the daemon, each in a thread of its own;
//! instead of the daemon [`replay`] can have a record.

mod columns;
mod details;
mod draw;
mod input;
mod layout;
mod model;
mod replay;

use std::io::{IsTerminal, stdout};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use mosix_api::control::{Reply, Request};
use mosix_api::events::{Event as Recorded, Query};
use mosix_api::users::ListHomes;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{DisableMouseCapture, EnableMouseCapture, Event, KeyEventKind};
use ratatui::crossterm::{event, execute};
use ratatui::layout::Size;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::client::Client;
use crate::output::Output;
use crate::{events, explain, show, unexpected};
use model::{Control, Model, News, Snapshot, Subject, Wish};
use replay::Player;

/// Between two questions to the daemon.
const PERIOD: Duration = Duration::from_secs(1);
/// Events shown at the start, and of one process or node.
const FIRST_EVENTS: usize = 50;
const HISTORY: usize = 500;
/// Events, and lines in all, that `--once` prints at most.
const ONCE_EVENTS: usize = 10;
const ONCE_LINES: usize = 5000;
/// Width of `--once` in a file or pipe.
const ONCE_WIDTH: u16 = 140;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print one frame as text, and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    replay: replay::ReplayOptions,
}

/// What the screen waits for.
enum Input {
    News(News),
    Terminal(Event),
    /// The terminal is gone, or somebody wants us to end.
    End,
}

/// The verb.
pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<()> {
    if output.is_json() {
        bail!("`top` has no JSON output: use `status`, `ps`, `guests` or `events`");
    }
    let player = options.replay.replay.then(|| Player::open(&options.replay, options.once)).transpose()?;
    if options.once {
        let snapshot = player
            .map_or_else(|| Ok(look(client, None, &mut details::Tracker::default())?.0), |mut player| anyhow::Ok(player.snapshot()))?;
        return Output::print_text(&once(snapshot));
    }
    if !stdout().is_terminal() {
        bail!("`top` needs a terminal: `top --once` prints one frame");
    }
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM]).context("cannot watch signals")?;
    let (sender, inputs) = mpsc::channel();
    let ending = sender.clone();
    thread::spawn(move || signals.forever().next().map(|_| ending.send(Input::End)));
    let controls = start(player, client, &sender);
    let mut screen = Screen::open()?;
    let reading = sender.clone();
    thread::spawn(move || read_terminal(&reading));
    let mut model = Model::new(Size::default(), has_colour());
    loop {
        let drawing = screen.0.draw(|frame| {
            model.size = frame.area().as_size();
            draw::draw(frame, &model);
        });
        drawing.context("cannot write to the terminal")?;
        let first = inputs.recv().context("the input thread has stopped")?;
        // One frame for all that has come.
        for input in std::iter::once(first).chain(inputs.try_iter()) {
            let wish = match input {
                Input::News(news) => {
                    model.hear(news);
                    None
                }
                Input::Terminal(Event::Key(key)) if key.kind != KeyEventKind::Release => model.press(key),
                Input::Terminal(Event::Mouse(mouse)) => model.point(mouse),
                Input::Terminal(_) => None,
                Input::End => Some(Wish::Quit),
            };
            match wish {
                None => {}
                Some(Wish::Quit) => return Ok(()),
                Some(Wish::Play(control)) => controls.send(control).context("the replay has stopped")?,
                // The daemon knows only the present.
                Some(Wish::History(subject)) if model.playing.is_some() => {
                    let events = model.events.iter().filter(|event| about(&subject).selects(event)).cloned().collect();
                    model.hear(News::History(subject, in_lines(events)));
                }
                Some(wish) => {
                    let (client, sender) = (client.clone(), sender.clone());
                    thread::spawn(move || fulfil(&client, wish, &sender));
                }
            }
        }
    }
}

/// Starts what has something to show: the record, or else the daemon. The record obeys what is sent.
fn start(player: Option<Player>, client: &Client, sender: &Sender<Input>) -> Sender<Control> {
    let (controls, wanted) = mpsc::channel();
    let (client, sender) = (client.clone(), sender.clone());
    thread::spawn(move || match player {
        Some(player) => player.play(&wanted, |snapshot| sender.send(Input::News(News::Snapshot(Box::new(snapshot)))).is_ok()),
        None => watch(&client, &sender),
    });
    controls
}

/// <https://no-color.org>
fn has_colour() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// The terminal in its special state, which ends with this, also by a panic.
struct Screen(ratatui::DefaultTerminal);

impl Screen {
    fn open() -> Result<Self> {
        let terminal = ratatui::try_init().inspect_err(|_| drop(ratatui::try_restore())).context("cannot use this terminal")?;
        let restore = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let _ = execute!(stdout(), DisableMouseCapture);
            restore(panic);
        }));
        let screen = Self(terminal);
        execute!(stdout(), EnableMouseCapture).context("cannot use the mouse")?;
        Ok(screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = execute!(stdout(), DisableMouseCapture);
        ratatui::restore();
    }
}

fn read_terminal(sender: &Sender<Input>) {
    while let Ok(event) = event::read() {
        if sender.send(Input::Terminal(event)).is_err() {
            return;
        }
    }
    let _ = sender.send(Input::End);
}

/// Asks again and again, also while the daemon is restarted.
fn watch(client: &Client, sender: &Sender<Input>) {
    let (mut last, mut tracker) = (None, details::Tracker::default());
    loop {
        let news = match look(client, last, &mut tracker) {
            Ok((snapshot, newest)) => {
                last = newest;
                News::Snapshot(Box::new(snapshot))
            }
            Err(error) => News::Silent(format!("{error:#}")),
        };
        if sender.send(Input::News(news)).is_err() {
            return;
        }
        thread::sleep(PERIOD);
    }
}

/// The present state, the events after number `last`, and the number of the newest one.
fn look(client: &Client, last: Option<u64>, tracker: &mut details::Tracker) -> Result<(Snapshot, Option<u64>)> {
    let mut snapshot = Snapshot::default();
    for request in [Request::Status, Request::Ps { all: false }, Request::Guests] {
        match client.ask(&request)? {
            Reply::Status(status) => snapshot.status = Some(status),
            Reply::Ps { processes } => snapshot.processes = processes,
            Reply::Guests { guests } => snapshot.guests = guests,
            other => bail!("{}", unexpected(&other)),
        }
    }
    snapshot.homes = client.invoke(None, &ListHomes::default()).unwrap_or_default();
    tracker.complete(&mut snapshot);
    let answer = events::ask(client, &Query { after: last, limit: FIRST_EVENTS, ..Query::default() }).ok();
    let newest = answer.as_ref().map(|answer| answer.last);
    snapshot.events = answer.map(|answer| answer.events).unwrap_or_default();
    Ok((snapshot, newest))
}

/// One frame with all rows, as text.
fn once(mut snapshot: Snapshot) -> String {
    let old = snapshot.events.len().saturating_sub(ONCE_EVENTS);
    snapshot.events.drain(..old);
    let rows = snapshot.status.as_ref().map_or(0, |status| status.nodes.len()) + snapshot.processes.len() + snapshot.guests.len();
    let rows = rows + snapshot.homes.iter().map(|home| home.processes.len() + home.jobs.len()).sum::<usize>();
    // A fifth of the screen is for events.
    let height = (rows + 6 * ONCE_EVENTS + 5).min(ONCE_LINES);
    let width =
        if stdout().is_terminal() { ratatui::crossterm::terminal::size().map_or(80, |(width, _)| width.max(80)) } else { ONCE_WIDTH };
    let mut model = Model::new(Size::new(width, u16::try_from(height).unwrap_or(u16::MAX)), false);
    model.hear(News::Snapshot(Box::new(snapshot)));
    let lines = rendered(&model);
    // The last line is about keys, and there is no selection.
    let text = lines.iter().take(lines.len().saturating_sub(1)).filter(|line| !line.is_empty());
    text.map(|line| format!("{line}\n")).collect()
}

/// Lines of a frame, without spaces at their ends.
fn rendered(model: &Model) -> Vec<String> {
    let Ok(mut terminal) = Terminal::new(TestBackend::new(model.size.width, model.size.height));
    let Ok(frame) = terminal.draw(|frame| draw::draw(frame, model));
    let cells = frame.buffer.content().chunks(usize::from(model.size.width.max(1)));
    cells.map(|row| row.iter().map(|cell| cell.symbol()).collect::<String>().trim_end().to_owned()).collect()
}

fn fulfil(client: &Client, wish: Wish, sender: &Sender<Input>) {
    let news = match wish {
        Wish::Quit | Wish::Play(_) => return,
        Wish::History(subject) => {
            let text = history(client, &subject).unwrap_or_else(|error| vec![format!("{error:#}")]);
            News::History(subject, text)
        }
        Wish::Move { pid, to } => {
            let stage = |stage: &str| drop(sender.send(Input::News(News::Told(format!("process {pid}: {stage} ...")))));
            News::Told(match client.ask_with_progress(&Request::Migrate { pid, target: to }, stage) {
                Ok(Reply::Moved(moved)) => show::moved(&moved).lines().next().unwrap_or_default().to_owned(),
                Ok(other) => unexpected(&other),
                Err(error) => format!("{error:#}"),
            })
        }
    };
    // Perhaps the screen is closed by now.
    let _ = sender.send(Input::News(news));
}

/// Selects the events about something.
fn about(subject: &Subject) -> Query {
    let query = Query { limit: HISTORY, ..Query::default() };
    match subject {
        Subject::Node(name) => Query { node: Some(name.clone()), ..query },
        Subject::Process { id, .. } => Query { pid: Some(id.pid), ..query },
    }
}

/// Reasons and events.
fn history(client: &Client, subject: &Subject) -> Result<Vec<String>> {
    let mut text = Vec::new();
    if let Subject::Process { id, is_own, .. } = subject {
        if *is_own {
            match client.ask(&Request::Explain { pid: id.pid, cases: false }) {
                Ok(Reply::Explained(explained)) => text.extend(explain::summary(&explained).lines().map(str::to_owned)),
                Ok(other) => text.push(unexpected(&other)),
                Err(error) => text.push(format!("{error:#}")),
            }
        } else if id.pid > 0 {
            text.push(format!("At its home {}, run `mosixctl explain {}`.", id.home, id.pid));
        }
    }
    let mut found = events::ask(client, &about(subject))?.events;
    // Decisions are left to `explain --details`.
    found.retain(|event| !event.is_detail());
    Ok(in_lines(found).into_iter().chain([String::new()]).chain(text).collect())
}

/// Events with a title, newest first.
fn in_lines(mut found: Vec<Recorded>) -> Vec<String> {
    let ended = events::ended(&found);
    found.retain(|event| !events::is_superseded(event, &ended));
    let title = if found.is_empty() { "No events recorded." } else { "Events, newest first:" };
    std::iter::once(title.to_owned()).chain(found.iter().rev().map(events::line)).collect()
}

#[cfg(test)]
mod tests;
