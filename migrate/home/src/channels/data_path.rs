//! Data path between home and a group's holder that bypasses the deputy's event queue ([`mosix_runtime::shortcut`]): the task that reads a pipe writes
//! to the link, and the task that reads the link writes to the pipe.

use std::rc::Rc;

use mosix_protocol::agent::{FromAgent, ToAgent};
use mosix_protocol::peer::{FromHolder, ToHolder};
use mosix_runtime::shortcut::Shortcut;

use super::flow_control::FlowControl;
use super::output::Outputs;
use crate::Event;
use crate::files::served::Served;
use crate::order::{Downlink, Stubs};

/// Open while the deputy is idle and the group at rest with its holder.
pub(crate) type DataPath = Shortcut<Event, Direct>;

/// Handles for forwarding data in both directions.
pub(crate) struct Direct {
    pub(super) holder: Rc<Downlink>,
    pub(super) outputs: Rc<Outputs>,
    pub(super) flow_control: Rc<FlowControl>,
    pub(crate) stubs: Stubs,
    /// The source of stamps.
    pub(super) files: Option<Rc<Served>>,
}

impl Direct {
    pub(crate) fn with_stamps(self, files: Option<Rc<Served>>) -> Self {
        Self { files, ..self }
    }

    /// Sends input to the guest.
    pub(super) fn send_input(&self, id: u16, bytes: Vec<u8>) {
        self.flow_control.fill(id, bytes.len());
        let input = ToHolder::Agent(ToAgent::Data { id, bytes });
        let Some((files, stamp)) = self.files.as_ref().and_then(|files| Some((files, files.stamp()?))) else {
            return self.holder.send(&input);
        };
        // Balancing must see that the guest waits for a reply. Without a stamp it counts the refresh.
        if self.flow_control.take_has_output() {
            files.calls().note(id);
        }
        self.holder.send_stamped(ToAgent::Stamp(id, stamp), &input);
    }

    /// Writes output of the guest. Returns what the deputy has to handle: any other message, or the rest of the data.
    pub(crate) fn deliver(&self, message: FromHolder) -> Option<FromHolder> {
        let FromHolder::Agent(FromAgent::Data { id, mut bytes }) = message else { return Some(message) };
        let credit = self.outputs.write_now(id, &mut bytes);
        if credit > 0
            && let Some(credit) = self.flow_control.written(id, credit)
        {
            self.holder.send(&ToHolder::Agent(ToAgent::Credit { id, bytes: u32::try_from(credit).unwrap_or(u32::MAX) }));
        }
        if credit > 0 && bytes.is_empty() {
            return None;
        }
        Some(FromHolder::Agent(FromAgent::Data { id, bytes }))
    }
}
