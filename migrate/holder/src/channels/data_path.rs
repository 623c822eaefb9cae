//! Data between a guest and its home that bypasses the guest task's event queue ([`mosix_runtime::shortcut`]): the task that reads the agent's
//! socket writes to home, and the task that reads from home writes into the guest's pipes.

use std::rc::Rc;

use mosix_protocol::agent::{FromAgent, ToAgent};
use mosix_protocol::peer::{FromHolder, ToHolder};
use mosix_protocol::sender::Sender;
use mosix_runtime::shortcut::Shortcut;

use super::input::Inputs;
use crate::task::Event;

/// The bypass; open while the guest task is idle.
pub(crate) type DataPath = Shortcut<Event, Direct>;

/// Forwarding state for both directions.
pub(crate) struct Direct {
    /// `None` while other guests read some of the output.
    pub(super) home: Option<Sender<FromHolder>>,
    pub(super) inputs: Rc<Inputs>,
}

impl Direct {
    /// Writes input into the guest's pipe or socket. Returns what the guest task has to handle: any other message, the rest of the data, or
    /// a request for more.
    fn deliver(&self, message: ToHolder) -> Option<Event> {
        let ToHolder::Agent(ToAgent::Data { id, mut bytes }) = message else { return Some(Event::Home(message)) };
        if self.inputs.write_now(id, &mut bytes) {
            self.inputs.ask(id).map(|bytes| Event::HasRoom { id, bytes })
        } else {
            Some(Event::Home(ToHolder::Agent(ToAgent::Data { id, bytes })))
        }
    }

    /// Sends output to home. Returns it if the guest task has to handle it.
    fn send_output(&self, news: FromAgent) -> Option<FromAgent> {
        match &self.home {
            Some(home) if matches!(news, FromAgent::Data { .. }) && !home.is_behind() => {
                home.send(&FromHolder::Agent(news));
                None
            }
            _ => Some(news),
        }
    }
}

/// Handles a message from home as far as that is possible without the guest task. Returns the event for that task.
pub(crate) fn from_home(path: &DataPath, message: ToHolder) -> Option<Event> {
    match path.get() {
        Some(direct) => direct.deliver(message),
        None => Some(Event::Home(message)),
    }
}

/// Like [`from_home`], for a message from the agent. `news` is `None` if the agent has ended.
pub(crate) fn from_agent(path: &DataPath, news: Option<FromAgent>) -> Option<Event> {
    match (news, path.get()) {
        (Some(news), Some(direct)) => direct.send_output(news).map(|news| Event::Agent(Some(news))),
        (news, _) => Some(Event::Agent(news)),
    }
}
