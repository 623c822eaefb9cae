//! A page that shows the cluster in a browser on this machine, with the data of `mosixctl top`. It changes nothing.

mod history;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use history::{History, STEP};
use mosix_api::events::{Event, Query, Reader, What};
use mosix_api::users::Home;
use mosix_api::view::View;
use mosix_api::words::sentence;
use serde::Serialize;
use tokio::task::spawn_local;

use crate::control::{homes, view};
use crate::daemon::Daemon;
use crate::http::{Request, Response};
use crate::recorder::Found;

/// Events in one answer.
const MAX_EVENTS: usize = 100;
/// So many are looked through for them: on a quiet node most are its load of each minute.
const LOOKED_AT: usize = 1000;

/// Its files, with their media types.
const FILES: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("page.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("page.css")),
    ("/page.js", "text/javascript; charset=utf-8", include_str!("page.js")),
    ("/nodes.js", "text/javascript; charset=utf-8", include_str!("nodes.js")),
    ("/charts.js", "text/javascript; charset=utf-8", include_str!("charts.js")),
    ("/dom.js", "text/javascript; charset=utf-8", include_str!("dom.js")),
    ("/icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

/// The page, and what it remembers.
pub(crate) struct Page {
    daemon: Rc<Daemon>,
    history: Rc<RefCell<History>>,
}

/// What the page shows, asked for every second.
#[derive(Serialize)]
struct State<'a> {
    /// With another one the page has to be loaded again.
    version: &'static str,
    time_ms: u64,
    #[serde(flatten)]
    view: View,
    /// The processes and jobs of all homes.
    homes: Vec<Home>,
    /// Oldest first.
    events: Vec<Told>,
    /// Number of the last event.
    last: u64,
    /// Only if all is asked for, not what is new.
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<&'a History>,
}

#[derive(Serialize)]
struct Told {
    #[serde(flatten)]
    event: Event,
    sentence: String,
    /// It matters only to who looks for a reason.
    is_detail: bool,
}

impl Page {
    /// From now on loads are remembered.
    pub(crate) fn new(daemon: Rc<Daemon>) -> Self {
        let history = Rc::new(RefCell::new(History::default()));
        let (watched, kept) = (daemon.clone(), history.clone());
        spawn_local(async move {
            loop {
                kept.borrow_mut().add(&view(&watched).nodes);
                tokio::time::sleep(STEP).await;
            }
        });
        Self { daemon, history }
    }

    /// One of the files, or the present state.
    pub(crate) async fn answer(&self, request: &Request) -> Response {
        if request.path != "/state" || !request.is_local {
            return file(request);
        }
        let after = request.query.strip_prefix("after=").and_then(|number| number.parse().ok());
        let found = self.daemon.recorder.find(Query { after, details: true, limit: LOOKED_AT, ..Query::default() }, Reader::Anybody).await;
        let homes = homes::all(&self.daemon).await;
        let history = self.history.borrow();
        state(view(&self.daemon), homes, found, after.is_none().then_some(&history))
    }
}

fn file(request: &Request) -> Response {
    if !request.is_local {
        return Response::refusal("403 Forbidden", "This page is for this machine only: open it as http://localhost:PORT");
    }
    match FILES.iter().find(|(path, ..)| *path == request.path) {
        Some((_, kind, text)) => Response::new(kind, *text),
        None => Response::refusal("404 Not Found", "Only / and /metrics are available"),
    }
}

fn state(view: View, homes: Vec<Home>, Found { mut events, last, .. }: Found, history: Option<&History>) -> Response {
    events.retain(|event| !matches!(event.what, What::Load { .. } | What::Unknown));
    let old = events.len().saturating_sub(MAX_EVENTS);
    let events =
        events.into_iter().skip(old).map(|event| Told { sentence: sentence(&event), is_detail: event.is_detail(), event }).collect();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let state = State { version: mosix_api::release!(), time_ms, view, homes, events, last, history };
    match serde_json::to_string(&state) {
        Ok(text) => Response::new("application/json", text),
        Err(error) => Response::refusal("500 Internal Server Error", &error.to_string()),
    }
}

#[cfg(test)]
mod tests;
