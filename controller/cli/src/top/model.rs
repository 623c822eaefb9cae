//! All that `mosixctl top` shows: news in, wishes out. There is no I/O and no clock here.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};

use mosix_api::control::{GuestRow, NodeRow, Paging, ProcessRow, Status};
use mosix_api::events::Event;
use mosix_api::format::natural;
use mosix_api::jobs::JobState;
use mosix_api::users::Home;
use ratatui::layout::Size;

use super::details::Details;
use crate::events::{ended, is_superseded};

/// Events in memory.
const MAX_EVENTS: usize = 200;

/// What comes from outside, besides keys and the mouse.
#[derive(Debug)]
pub(crate) enum News {
    /// The daemon has answered.
    Snapshot(Box<Snapshot>),
    /// The daemon does not answer, for this reason.
    Silent(String),
    /// Answer to [`Wish::History`].
    History(Subject, Vec<String>),
    /// What came of [`Wish::Move`], or how far it is.
    Told(String),
}

/// Answers of the daemon at one time.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) status: Option<Status>,
    pub(crate) processes: Vec<ProcessRow>,
    pub(crate) guests: Vec<GuestRow>,
    /// What each home has; none in a record.
    pub(crate) homes: Vec<Home>,
    /// By PID on this node.
    pub(crate) details: BTreeMap<i32, Details>,
    /// New ones, oldest first; all if a record is played.
    pub(crate) events: Vec<Event>,
    /// This is no present state but a recorded one.
    pub(crate) playing: Option<Playing>,
}

/// How a record is being played.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Playing {
    pub(crate) time_ms: u64,
    /// Seconds of the record in one.
    pub(crate) speed: f64,
    pub(crate) is_paused: bool,
    pub(crate) has_ended: bool,
}

/// What can be done with a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Control {
    Pause,
    Faster,
    Slower,
    Back,
    Forward,
    NextEvent,
}

/// What only the caller can do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Wish {
    Quit,
    /// Find out why it is as it is.
    History(Subject),
    /// Move a process of this home.
    Move {
        pid: i32,
        to: String,
    },
    /// Play the record otherwise.
    Play(Control),
}

/// A process by its home, and its pid there. A parked job has a negative number instead.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    pub(crate) home: String,
    pub(crate) pid: i32,
}

/// Something with a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    Node(String),
    /// `is_own`: this node is its home.
    Process {
        id: ProcessId,
        command: String,
        is_own: bool,
    },
}

/// A process of any home, or a parked job.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Process {
    pub(crate) id: ProcessId,
    pub(crate) command: String,
    pub(crate) uid: u32,
    /// Where it runs.
    pub(crate) node: String,
    pub(crate) state: String,
    pub(crate) since_s: f64,
    /// Unknown of guests, as are their moves.
    pub(crate) cpu_s: Option<f64>,
    pub(crate) rss_bytes: u64,
    pub(crate) moves: Option<u32>,
    pub(crate) paging: Option<Paging>,
    pub(crate) details: Details,
}

impl Process {
    fn of(home: &str, row: ProcessRow) -> Self {
        Self {
            id: ProcessId { home: home.to_owned(), pid: row.pid },
            command: row.command,
            uid: row.uid,
            node: row.node,
            state: row.state,
            since_s: row.since_s,
            cpu_s: Some(row.cpu_s),
            rss_bytes: row.rss_bytes,
            details: Details::default(),
            moves: Some(row.moves),
            paging: row.paging,
        }
    }

    fn parked(home: &Home) -> impl Iterator<Item = Self> {
        home.jobs.iter().zip(1..).filter(|(job, _)| job.state == JobState::Parked).map(|(job, number): (_, i32)| Self {
            id: ProcessId { home: home.name.clone(), pid: -number },
            command: format!("{} (job {})", job.command, job.job.as_deref().unwrap_or_default()),
            uid: job.uid,
            node: "-".to_owned(),
            state: "parked".to_owned(),
            since_s: 0.0,
            cpu_s: None,
            rss_bytes: 0,
            details: Details::default(),
            moves: None,
            paging: None,
        })
    }
}

/// Order of processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sort {
    User,
    Node,
    Command,
    Cpu,
    Memory,
    Since,
    Pid,
}

impl Sort {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Node => "node",
            Self::Command => "command",
            Self::Cpu => "CPU",
            Self::Memory => "memory",
            Self::Since => "since",
            Self::Pid => "pid",
        }
    }

    fn next(self) -> Self {
        match self {
            Self::User => Self::Command,
            Self::Node => Self::User,
            Self::Command => Self::Cpu,
            Self::Cpu => Self::Memory,
            Self::Memory => Self::Since,
            Self::Since => Self::Pid,
            Self::Pid => Self::Node,
        }
    }

    fn compare(self, a: &Process, b: &Process) -> Ordering {
        // The largest are of most interest.
        let by = match self {
            Self::User => (a.uid, natural(&a.node)).cmp(&(b.uid, natural(&b.node))),
            Self::Node => natural(&a.node).cmp(&natural(&b.node)),
            Self::Command => a.command.cmp(&b.command),
            Self::Cpu => b.cpu_s.unwrap_or(0.0).total_cmp(&a.cpu_s.unwrap_or(0.0)),
            Self::Memory => b.rss_bytes.cmp(&a.rss_bytes),
            Self::Since => a.since_s.total_cmp(&b.since_s),
            Self::Pid => Ordering::Equal,
        };
        by.then_with(|| a.id.cmp(&b.id))
    }
}

/// The table that keys work on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Focus {
    Nodes,
    Processes,
}

/// What is in front.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum View {
    Tables,
    /// The filter is being written.
    Filter,
    Help,
    /// Text about something; `None`: it is being looked for.
    History {
        subject: Subject,
        text: Option<Vec<String>>,
        scroll: usize,
    },
    /// A node is being chosen, by its place among the nodes.
    Target {
        id: ProcessId,
        at: usize,
    },
}

/// The state of the screen.
#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) size: Size,
    pub(crate) has_colour: bool,
    pub(crate) status: Option<Status>,
    pub(crate) processes: Vec<Process>,
    pub(crate) events: VecDeque<Event>,
    /// What is shown is a record.
    pub(crate) playing: Option<Playing>,
    /// Why the figures are old.
    pub(crate) trouble: Option<String>,
    /// What came of the last order.
    pub(crate) notice: Option<String>,
    pub(crate) view: View,
    pub(crate) focus: Focus,
    pub(crate) sort: Sort,
    pub(crate) is_reversed: bool,
    pub(crate) filter: String,
    /// Selected by name, which holds when rows come and go.
    pub(crate) node: Option<String>,
    pub(crate) process: Option<ProcessId>,
}

impl Model {
    pub(crate) fn new(size: Size, has_colour: bool) -> Self {
        Self {
            size,
            has_colour,
            status: None,
            processes: Vec::new(),
            events: VecDeque::new(),
            playing: None,
            trouble: None,
            notice: None,
            view: View::Tables,
            focus: Focus::Processes,
            sort: Sort::User,
            is_reversed: false,
            filter: String::new(),
            node: None,
            process: None,
        }
    }

    /// Takes in what the daemon says.
    pub(crate) fn hear(&mut self, news: News) {
        match news {
            News::Snapshot(snapshot) => self.show(*snapshot),
            News::Silent(why) => self.trouble = Some(why),
            News::History(about, found) => {
                if let View::History { subject, text, .. } = &mut self.view
                    && *subject == about
                {
                    *text = Some(found);
                }
            }
            News::Told(words) => self.notice = Some(words),
        }
    }

    fn show(&mut self, Snapshot { status, processes, guests, homes, details, events, playing }: Snapshot) {
        let this = status.as_ref().map(|status| status.this_node.clone()).unwrap_or_default();
        let own = processes
            .into_iter()
            .map(|row| Process { details: details.get(&row.pid).cloned().unwrap_or_default(), ..Process::of(&this, row) });
        let guests = guests.into_iter().map(|row| Process {
            id: ProcessId { home: row.home, pid: row.home_pid },
            command: row.command,
            uid: row.uid,
            node: this.clone(),
            state: "guest".to_owned(),
            since_s: row.since_s,
            cpu_s: None,
            rss_bytes: row.rss_bytes,
            details: details.get(&row.pid).cloned().unwrap_or_default(),
            moves: None,
            paging: None,
        });
        let others = homes.iter().filter(|home| home.name != this);
        let others = others.flat_map(|home| home.processes.iter().map(|row| Process::of(&home.name, row.clone())));
        let all = others.chain(homes.iter().flat_map(Process::parked)).chain(own).chain(guests);
        self.processes = all.map(|process| (process.id.clone(), process)).collect::<BTreeMap<_, _>>().into_values().collect();
        let users: BTreeMap<_, _> = homes.iter().map(|home| (&home.name, &home.users)).collect();
        for process in self.processes.iter_mut().filter(|process| process.details.user.is_none()) {
            process.details.user = users.get(&process.id.home).and_then(|names| names.get(&process.uid)).cloned();
        }
        (self.status, self.trouble) = (status, None);
        self.playing = playing;
        if playing.is_some() {
            self.events.clear();
        }
        self.events.extend(events);
        let ended = ended(&self.events);
        self.events.retain(|event| !is_superseded(event, &ended));
        let surplus = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..surplus);
        self.sort_rows();
    }

    pub(crate) fn sort_rows(&mut self) {
        let (sort, is_reversed) = (self.sort, self.is_reversed);
        self.processes.sort_by(|a, b| if is_reversed { sort.compare(b, a) } else { sort.compare(a, b) });
    }

    pub(crate) fn next_order(&mut self) {
        self.sort = self.sort.next();
        self.sort_rows();
    }

    pub(crate) fn nodes(&self) -> &[NodeRow] {
        self.status.as_ref().map_or(&[], |status| &status.nodes)
    }

    pub(crate) fn this_node(&self) -> &str {
        self.status.as_ref().map_or("", |status| &status.this_node)
    }

    /// Processes that the filter lets through.
    pub(crate) fn shown(&self) -> Vec<&Process> {
        let filter = self.filter.to_lowercase();
        let has = |text: &str| text.to_lowercase().contains(&filter);
        let fits = |process: &&Process| {
            let Process { id, command, node, state, .. } = process;
            let user = &process.details.user.clone().unwrap_or_else(|| process.uid.to_string());
            filter.is_empty()
                || [command, node, &id.home, state, user].into_iter().any(|text| has(text))
                || id.pid.to_string().contains(&filter)
        };
        self.processes.iter().filter(fits).collect()
    }

    /// Place of the selected node; the first one if it is gone.
    pub(crate) fn node_at(&self) -> usize {
        self.nodes().iter().position(|row| Some(&row.name) == self.node.as_ref()).unwrap_or(0)
    }

    /// The same among the shown processes.
    pub(crate) fn process_at(&self, shown: &[&Process]) -> usize {
        shown.iter().position(|process| Some(&process.id) == self.process.as_ref()).unwrap_or(0)
    }

    /// Selects a row of the table that keys work on, or the last one.
    pub(crate) fn select(&mut self, at: usize) {
        match self.focus {
            Focus::Nodes => {
                let nodes = self.nodes();
                self.node = nodes.get(at).or(nodes.last()).map(|row| row.name.clone());
            }
            Focus::Processes => {
                let shown = self.shown();
                self.process = shown.get(at).or(shown.last()).map(|process| process.id.clone());
            }
        }
    }

    /// Place of the selected row.
    pub(crate) fn selected(&self) -> usize {
        match self.focus {
            Focus::Nodes => self.node_at(),
            Focus::Processes => self.process_at(&self.shown()),
        }
    }

    /// What is selected.
    pub(crate) fn subject(&self) -> Option<Subject> {
        match self.focus {
            Focus::Nodes => Some(Subject::Node(self.nodes().get(self.node_at())?.name.clone())),
            Focus::Processes => {
                let shown = self.shown();
                let process = shown.get(self.process_at(&shown))?;
                let is_own = process.id.home == self.this_node() && process.id.pid > 0;
                Some(Subject::Process { id: process.id.clone(), command: process.command.clone(), is_own })
            }
        }
    }
}
