//! What keys and the mouse do.

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers, MouseButton, MouseEvent, MouseEventKind};
use ratatui::layout::Position;

use super::layout::{Areas, first_row, history_lines};
use super::model::{Control, Focus, Model, Subject, View, Wish};

/// Rows that the wheel moves.
const WHEEL: isize = 3;

/// What a key does to a record that is played.
fn control(code: KeyCode) -> Option<Control> {
    match code {
        KeyCode::Char(' ') => Some(Control::Pause),
        KeyCode::Char('+' | '=') => Some(Control::Faster),
        KeyCode::Char('-') => Some(Control::Slower),
        KeyCode::Left => Some(Control::Back),
        KeyCode::Right => Some(Control::Forward),
        KeyCode::Char('n') => Some(Control::NextEvent),
        _ => None,
    }
}

impl Model {
    /// A key was pressed.
    pub(crate) fn press(&mut self, key: KeyEvent) -> Option<Wish> {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return Some(Wish::Quit);
        }
        self.notice = None;
        if let Some(control) = control(key.code).filter(|_| self.playing.is_some() && self.view != View::Filter) {
            return Some(Wish::Play(control));
        }
        match &mut self.view {
            View::Tables => return self.press_in_tables(key.code),
            View::Filter => match key.code {
                KeyCode::Enter => self.view = View::Tables,
                KeyCode::Esc => {
                    self.filter.clear();
                    self.view = View::Tables;
                }
                KeyCode::Backspace => drop(self.filter.pop()),
                KeyCode::Char(letter) => self.filter.push(letter),
                _ => {}
            },
            View::Help => self.view = View::Tables,
            View::History { .. } => match key.code {
                KeyCode::Esc | KeyCode::Enter | KeyCode::Char('q') => self.view = View::Tables,
                code => self.go(code),
            },
            View::Target { id, at } => match key.code {
                KeyCode::Esc | KeyCode::Char('q') => self.view = View::Tables,
                KeyCode::Enter => {
                    let (pid, at) = (id.pid, *at);
                    let to = self.nodes().get(at).map(|row| row.name.clone());
                    self.view = View::Tables;
                    self.notice = to.as_ref().map(|to| format!("moving process {pid} to {to}"));
                    return to.map(|to| Wish::Move { pid, to });
                }
                code => self.go(code),
            },
        }
        None
    }

    fn press_in_tables(&mut self, code: KeyCode) -> Option<Wish> {
        match code {
            KeyCode::Char('q') => return Some(Wish::Quit),
            KeyCode::Esc if self.filter.is_empty() => return Some(Wish::Quit),
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Char('?' | 'h') | KeyCode::F(1) => self.view = View::Help,
            KeyCode::Char('/') => (self.view, self.focus) = (View::Filter, Focus::Processes),
            KeyCode::Char('s') => self.next_order(),
            KeyCode::Char('r') => {
                self.is_reversed = !self.is_reversed;
                self.sort_rows();
            }
            KeyCode::Tab | KeyCode::BackTab => {
                self.focus = if self.focus == Focus::Nodes { Focus::Processes } else { Focus::Nodes };
            }
            KeyCode::Enter => return self.open(),
            KeyCode::Char('m') => self.choose_target(),
            code => self.go(code),
        }
        None
    }

    fn open(&mut self) -> Option<Wish> {
        let subject = self.subject()?;
        self.view = View::History { subject: subject.clone(), text: None, scroll: 0 };
        Some(Wish::History(subject))
    }

    fn choose_target(&mut self) {
        match self.subject() {
            _ if self.playing.is_some() => self.notice = Some("cannot move processes in a replay".to_owned()),
            Some(Subject::Process { id, is_own: true, .. }) => {
                // Most often one wants it elsewhere.
                let here = self.processes.iter().find(|process| process.id == id).map(|process| process.node.clone());
                let at = self.nodes().iter().position(|row| Some(&row.name) != here.as_ref() && row.state == "up").unwrap_or(0);
                self.view = View::Target { id, at };
            }
            Some(Subject::Process { id, .. }) => {
                self.notice = Some(format!(
                    "the process is a guest: move it at its home {}, or send guests away with `mosixctl node evict`",
                    id.home
                ));
            }
            _ => self.notice = Some("select a process first (Tab)".to_owned()),
        }
    }

    fn go(&mut self, code: KeyCode) {
        let page = isize::try_from(self.size.height / 2).unwrap_or(1).max(1);
        let steps = match code {
            KeyCode::Up | KeyCode::Char('k') => -1,
            KeyCode::Down | KeyCode::Char('j') => 1,
            KeyCode::PageUp => -page,
            KeyCode::PageDown | KeyCode::Char(' ') => page,
            KeyCode::Home => isize::MIN,
            KeyCode::End => isize::MAX,
            _ => return,
        };
        self.go_by(steps);
    }

    fn go_by(&mut self, steps: isize) {
        let nodes = self.nodes().len();
        let lines = history_lines(self).len();
        match &mut self.view {
            View::Target { at, .. } => *at = at.saturating_add_signed(steps).min(nodes.saturating_sub(1)),
            View::History { scroll, .. } => {
                let last = lines.saturating_sub(usize::from(self.size.height.saturating_sub(2)));
                *scroll = scroll.saturating_add_signed(steps).min(last);
            }
            _ => self.select(self.selected().saturating_add_signed(steps)),
        }
    }

    /// The mouse was used.
    pub(crate) fn point(&mut self, mouse: MouseEvent) -> Option<Wish> {
        match mouse.kind {
            MouseEventKind::ScrollUp => self.go_by(-WHEEL),
            MouseEventKind::ScrollDown => self.go_by(WHEEL),
            MouseEventKind::Down(MouseButton::Left) if self.view == View::Tables => {
                let areas = Areas::of(self);
                let at = Position::new(mouse.column, mouse.row);
                let (focus, area) = if areas.nodes.contains(at) {
                    (Focus::Nodes, areas.nodes)
                } else if areas.processes.contains(at) {
                    (Focus::Processes, areas.processes)
                } else {
                    return None;
                };
                let was_focus = std::mem::replace(&mut self.focus, focus);
                // The titles are above the rows.
                let row = usize::from(mouse.row - area.y).checked_sub(1)?;
                let before = self.selected();
                let wanted = row + first_row(before, area);
                if was_focus == focus && wanted == before {
                    return self.open();
                }
                self.select(wanted);
            }
            MouseEventKind::Down(_) if self.view == View::Help => self.view = View::Tables,
            _ => {}
        }
        None
    }
}
