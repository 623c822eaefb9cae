//! Draws a [`Model`]. Nothing else determines what is on the screen.

use mosix_api::control::NodeRow;
use mosix_api::words::short_sentence;
use ratatui::Frame;
use ratatui::layout::{Constraint, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Cell, Clear, Paragraph, Row, Table};

use super::columns::{Column, Rest, fitting};
use super::layout::{Areas, first_row, history_lines};
use super::model::{Focus, Model, Playing, Process, Subject, View};
use crate::events::{time_in_words, time_of_day};
use crate::format::{bytes, clean, seconds};
use crate::show;

/// Characters of a bar, with its ends.
const BAR: usize = 12;

const HELP: &str = "\
Up Down PgUp PgDn Home End   select
Tab                          nodes or processes
Enter                        history, and reasons to be there
m                            move the process; asks for the node
/                            filter by command, user, node, state or pid
s, r                         next order; reverse it
q, Esc, Ctrl-C               quit

With --replay: Space pauses, Left and Right seek, + and - change the speed,
n goes to the next event.

With the mouse: click selects, a second click opens, the wheel scrolls.

Processes are those of all homes that are away or want a CPU, and parked jobs.
LOAD is how many processes want a CPU, and how many CPUs there are;
in its bar `|` are those that have one, `:` those that wait.";

/// The whole screen.
pub(crate) fn draw(frame: &mut Frame, model: &Model) {
    let areas = Areas::of(model);
    match &model.view {
        View::History { subject, scroll, .. } => return history(frame, model, subject, *scroll),
        View::Help => return popup(frame, model, "Keys", HELP.lines().map(Line::from).collect()),
        _ => {}
    }
    frame.render_widget(Paragraph::new(health(model)), areas.health);
    nodes(frame, model, areas.nodes);
    processes(frame, model, areas.processes);
    events(frame, model, areas.events);
    frame.render_widget(Paragraph::new(keys(model)), areas.keys);
    if let View::Target { id, at } = &model.view {
        let rows = model.nodes().iter().enumerate().map(|(row, node)| {
            let text = format!(
                "{:<20} {:<8} load {:.2} on {}",
                clean(&node.name),
                clean(&node.state),
                node.load,
                crate::format::count(node.cpus, "CPU", "CPUs")
            );
            Line::styled(text, if row == *at { selected() } else { Style::new() })
        });
        let first = (at + 1).saturating_sub(usize::from(model.size.height.saturating_sub(4)));
        popup(frame, model, &format!("Move process {} to", id.pid), rows.skip(first).collect());
    }
}

fn selected() -> Style {
    Style::new().add_modifier(Modifier::REVERSED)
}

/// The line also divides the screen, with or without colours.
fn titles() -> Style {
    Style::new().add_modifier(Modifier::BOLD | Modifier::UNDERLINED)
}

fn coloured(model: &Model, colour: Color) -> Style {
    if model.has_colour { Style::new().fg(colour) } else { Style::new() }
}

fn health(model: &Model) -> Line<'static> {
    match (&model.trouble, &model.status) {
        (Some(why), _) => Line::styled(format!("mosixd does not answer, trying again: {}", clean(why)), coloured(model, Color::Red)),
        (None, Some(status)) => {
            let playing = model.playing.map(played).unwrap_or_default();
            Line::styled(
                format!("{playing}{}: {}", clean(&status.this_node), clean(&status.health)),
                Style::new().add_modifier(Modifier::BOLD),
            )
        }
        (None, None) => Line::from("asking mosixd"),
    }
}

/// Time of a record, and how it is played.
fn played(Playing { time_ms, speed, is_paused, has_ended }: Playing) -> String {
    let how = match (has_ended, is_paused) {
        (true, _) => "end of the recording".to_owned(),
        (_, true) => "paused".to_owned(),
        _ => format!("x{speed}"),
    };
    format!("{} ({how})  ", time_in_words(time_ms))
}

fn keys(model: &Model) -> Line<'static> {
    match (&model.view, &model.notice) {
        (View::Filter, _) => Line::from(format!("Filter: {}_   Enter keeps it, Esc clears it", clean(&model.filter))),
        (_, Some(notice)) => Line::styled(clean(notice), coloured(model, Color::Yellow)),
        _ if model.playing.is_some() => {
            Line::from("q quit  ? help  Space pause  Left Right seek  + - speed  n next event  Enter history  / filter")
        }
        _ => Line::from(format!("q quit  ? help  Enter history  m move  / filter  Tab nodes  s order: {}", model.sort.name())),
    }
}

fn level(model: &Model, share: f64) -> Style {
    let colours = [(1.0, Color::Red), (0.8, Color::Yellow)];
    coloured(model, colours.into_iter().find(|(limit, _)| share > *limit).map_or(Color::Green, |(_, colour)| colour))
}

/// Processes that have a CPU, and behind them those that wait for one, as `[|||   ]` or `[||||::::]`.
fn load_bar(model: &Model, load: f64, cpus: f64) -> Line<'static> {
    let inside = (BAR - 2) as f64;
    let part = |share: f64| (share * inside).round() as usize;
    let busy = part(load.min(cpus) / load.max(cpus));
    let waiting = if load > cpus { part(1.0) - busy } else { 0 };
    Line::from(vec![
        Span::raw("["),
        Span::styled("|".repeat(busy), coloured(model, Color::Green)),
        Span::styled(":".repeat(waiting), coloured(model, Color::Yellow)),
        Span::raw(" ".repeat(part(1.0) - busy - waiting) + "]"),
    ])
}

/// How much of something is in use, as `[|||   ]`.
fn bar(share: f64) -> String {
    let inside = BAR - 2;
    let full = (share.clamp(0.0, 1.0) * inside as f64).round() as usize;
    format!("[{}{}]", "|".repeat(full), " ".repeat(inside - full))
}

fn right(text: String) -> Cell<'static> {
    Cell::from(Line::from(text).right_aligned())
}

/// Draws the columns that fit; each row has the cells of all.
fn table(frame: &mut Frame, area: Rect, columns: &[Column<'_>], rest: Rest, rows: impl Iterator<Item = (Vec<Cell<'static>>, Style)>) {
    let shown = fitting(columns, area.width, rest);
    let title = |(at, _): &(usize, u16)| match columns[*at].title.strip_prefix('>') {
        Some(title) => right(title.to_owned()),
        None => Cell::from(columns[*at].title.to_owned()),
    };
    let header = Row::new(shown.iter().map(title)).style(titles());
    let row = |(cells, style): (Vec<Cell<'static>>, Style)| {
        let cells = cells.into_iter().enumerate().filter(|(at, _)| shown.iter().any(|(one, _)| one == at));
        Row::new(cells.map(|(_, cell)| cell)).style(style)
    };
    let widths = shown.iter().map(|(_, width)| Constraint::Length(*width));
    frame.render_widget(Table::new(rows.map(row), widths).header(header), area);
}

const fn column(title: &str, width: u16, rank: u8) -> Column<'_> {
    Column { title, width: Some(width), rank }
}

fn paging_columns<'a>() -> impl Iterator<Item = Column<'a>> {
    show::PAGING_TITLES.into_iter().map(|title| column(title, 10, 2))
}

fn nodes(frame: &mut Frame, model: &Model, area: Rect) {
    const COLUMNS: [Column<'_>; 9] = [
        Column { title: "NODE", width: None, rank: 0 },
        column("STATE", 7, 1),
        column("", BAR as u16, 2),
        column("LOAD", 8, 0),
        column("", BAR as u16, 6),
        column("MEMORY", 9, 4),
        column(">SPEED", 5, 5),
        column(">GUESTS", 6, 0),
        column(">AWAY", 4, 3),
    ];
    let first = first_row(model.node_at(), area);
    let rows = model.nodes().iter().enumerate().skip(first).take(area.height.into()).map(|(at, node)| {
        let is_selected = model.focus == Focus::Nodes && at == model.node_at();
        (node_row(model, node), if is_selected { selected() } else { Style::new() })
    });
    let has_paging = model.nodes().iter().any(|node| node.paging.is_some());
    let columns: Vec<_> = COLUMNS.into_iter().chain(paging_columns().filter(|_| has_paging)).collect();
    table(frame, area, &columns, Rest { least: 8, most: 24 }, rows);
}

fn node_row(model: &Model, node: &NodeRow) -> Vec<Cell<'static>> {
    let name = format!("{}{}", clean(&node.name), if node.name == model.this_node() { "*" } else { "" });
    let state_colour = if node.state == "up" { Color::Green } else { Color::Yellow };
    let mut cells = vec![Cell::from(name), Cell::from(Span::styled(clean(&node.state), coloured(model, state_colour)))];
    if node.age_s.is_some() {
        let used = 1.0 - node.memory_free_bytes as f64 / node.memory_total_bytes.max(1) as f64;
        cells.extend([
            Cell::from(load_bar(model, node.load, f64::from(node.cpus.max(1)))),
            Cell::from(format!("{:.1}/{}", node.load, node.cpus)),
            Cell::from(Span::styled(bar(used), level(model, used))),
            Cell::from(bytes(node.memory_total_bytes)),
            right(format!("{:.2}", node.speed)),
            right(node.guests.to_string()),
            right(node.away.to_string()),
        ]);
        cells.extend(show::paging(node.paging).map(right));
    }
    cells
}

fn processes(frame: &mut Frame, model: &Model, area: Rect) {
    let shown = model.shown();
    let at = model.process_at(&shown);
    let rows = shown.iter().enumerate().skip(first_row(at, area)).take(area.height.into()).map(|(row, process)| {
        let is_selected = model.focus == Focus::Processes && row == at;
        (process_row(model, process), if is_selected { selected() } else { Style::new() })
    });
    let title = if model.filter.is_empty() { "COMMAND".to_owned() } else { format!("COMMAND /{}", clean(&model.filter)) };
    let mut columns = vec![
        column(">PID", 8, 0),
        column("USER", 8, 3),
        Column { title: &title, width: None, rank: 0 },
        column("HOME", 10, 3),
        column("RUNS ON", 10, 0),
        column("STATE", 8, 2),
        column(">%CPU", 4, 1),
        column(">CPU", 11, 4),
        column(">MEMORY", 10, 4),
        column(">SINCE", 11, 5),
        column(">MOVES", 5, 6),
    ];
    columns.extend(paging_columns().skip(1).filter(|_| shown.iter().any(|process| process.paging.is_some())));
    table(frame, area, &columns, Rest { least: 14, most: 80 }, rows);
}

fn process_row(model: &Model, process: &Process) -> Vec<Cell<'static>> {
    let is_away = process.node != process.id.home;
    let place = Span::styled(clean(&process.node), if is_away { coloured(model, Color::Cyan) } else { Style::new() });
    let [_, borrowed, faults] = show::paging(process.paging).map(right);
    let unless_parked = |text: String| right(if process.id.pid > 0 { text } else { "-".to_owned() });
    vec![
        unless_parked(process.id.pid.to_string()),
        Cell::from(process.details.user.as_deref().map_or_else(|| process.uid.to_string(), clean)),
        Cell::from(clean(&process.command) + &clean(&process.details.arguments)),
        Cell::from(clean(&process.id.home)),
        Cell::from(place),
        Cell::from(clean(&process.state)),
        right(process.details.cpu_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent:.0}"))),
        right(process.cpu_s.map_or_else(|| "-".to_owned(), seconds)),
        unless_parked(bytes(process.rss_bytes)),
        unless_parked(seconds(process.since_s)),
        right(process.moves.map_or_else(|| "-".to_owned(), |moves| moves.to_string())),
        borrowed,
        faults,
    ]
}

fn events(frame: &mut Frame, model: &Model, area: Rect) {
    let rows = usize::from(area.height.saturating_sub(1));
    let newest = model.events.iter().skip(model.events.len().saturating_sub(rows));
    let mut lines = vec![Line::styled(format!("{:<1$}", "EVENTS", usize::from(area.width)), titles())];
    let faint = Style::new().add_modifier(Modifier::DIM);
    lines.extend(
        newest.map(|event| Line::from(vec![Span::styled(time_of_day(event.time_ms) + " ", faint), Span::raw(short_sentence(event))])),
    );
    frame.render_widget(Paragraph::new(lines), area);
}

fn history(frame: &mut Frame, model: &Model, subject: &Subject, scroll: usize) {
    let title = match subject {
        Subject::Node(name) => format!("Node {}", clean(name)),
        Subject::Process { id, command, .. } => format!("{}, process {} of {}", clean(command), id.pid, clean(&id.home)),
    };
    let mut lines = vec![Line::styled(format!("{title}   (Esc: back)"), titles())];
    let text = history_lines(model);
    if text.is_empty() {
        lines.push(Line::from("asking mosixd"));
    }
    lines.extend(text.into_iter().skip(scroll).take(model.size.height.into()).map(Line::from));
    frame.render_widget(Paragraph::new(lines), frame.area());
}

/// A framed text in the middle.
fn popup(frame: &mut Frame, model: &Model, title: &str, lines: Vec<Line<'_>>) {
    let width = lines.iter().map(Line::width).chain([title.len() + 2]).max().unwrap_or(0) + 2;
    let (width, height) = (u16::try_from(width).unwrap_or(u16::MAX), u16::try_from(lines.len() + 2).unwrap_or(u16::MAX));
    let (width, height) = (width.min(model.size.width), height.min(model.size.height));
    let area = Rect::new((model.size.width - width) / 2, (model.size.height - height) / 2, width, height);
    frame.render_widget(Clear, area);
    frame.render_widget(Paragraph::new(lines).block(Block::bordered().title(format!(" {title} "))), area);
}
