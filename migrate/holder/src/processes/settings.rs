//! The holder's end of a settings stream: reports the attributes of a guest's processes, and applies changes made at home.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use mosix_attributes::Attribute;
use mosix_attributes::carried::Group;
use mosix_criu::freezer::Freezer;
use mosix_protocol::pace;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Settings, SettingsNews};
use mosix_runtime::shared_connections::Connection;
use mosix_sys::procfs::innermost_pid;
use mosix_wire::frame;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

use crate::Host;

/// Polling interval for the attributes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Polling up to this many processes takes less than 0.1 ms.
const MAX_INLINE_PROCESSES: usize = 4;

/// Serves a guest's settings stream until the guest ends here. Closes the stream if the guest is not in this shim.
///
/// # Errors
/// Writing to the stream fails, or the polling thread panics.
pub async fn serve(host: &Host, mut stream: impl Connection + 'static, home: &str, group: u64) -> Result<()> {
    let (mut guest, events) = {
        let guests = host.guests.borrow();
        let Some(found) = guests.get(&group).filter(|guest| guest.info.borrow().home == home) else { return Ok(()) };
        let (attributes, freezer) = (found.attributes.clone(), found.freezer.clone());
        (Processes { attributes, freezer, known: BTreeMap::new() }, found.events.clone())
    };
    frame::write_frame(&mut stream, &true).await?;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (pass, mut orders) = mpsc::channel(1);
    // A separate task, because reading a frame is not cancellation-safe. It ends with this function.
    let mut reading = JoinSet::new();
    reading.spawn_local(async move {
        while let Ok(order) = frame::read_frame::<Settings>(&mut reader, MAX_MESSAGE_BYTES).await {
            if pass.send(order).await.is_err() {
                return;
            }
        }
    });
    let mut order = None;
    loop {
        let news;
        // A helper thread costs more than a short poll. Only applying an order may block on a process.
        if order.is_none() && (1..=MAX_INLINE_PROCESSES).contains(&guest.known.len()) {
            news = guest.poll(None);
        } else {
            (guest, news) = spawn_blocking(move || {
                let news = guest.poll(order);
                (guest, news)
            })
            .await?;
        }
        if let Some(news) = news {
            frame::write_frame(&mut writer, &news).await?;
        }
        order = tokio::select! {
            order = orders.recv() => match order {
                Some(order) => Some(order),
                None => return Ok(()),
            },
            () = pace::sleep(INTERVAL) => None,
            () = events.closed() => return Ok(()),
        };
    }
}

/// The processes of a guest.
struct Processes {
    attributes: Arc<Group>,
    freezer: Freezer,
    /// By pid on this node: the pid at home, and the attributes last reported to home.
    known: BTreeMap<i32, (i32, Vec<Attribute>)>,
}

impl Processes {
    /// Applies home's changes, and returns what home does not know yet.
    fn poll(&mut self, order: Option<Settings>) -> Option<SettingsNews> {
        let members: BTreeSet<i32> = self.freezer.members().into_iter().collect();
        self.known.retain(|pid, _| members.contains(pid));
        for pid in members {
            if !self.known.contains_key(&pid)
                && let Some(number) = innermost_pid(pid)
            {
                self.known.insert(pid, (number, Vec::new()));
            }
        }
        // Every change is attempted, even if others fail.
        let has_taken = order.map(|order| {
            let failed = order.iter().filter(|(number, changes)| !self.change(*number, changes)).count();
            failed == 0
        });
        let mut now = Vec::new();
        for (pid, (number, reported)) in &mut self.known {
            let Ok(found) = self.attributes.settings(*pid, *number) else { continue };
            if found != *reported {
                now.push((*number, found.clone()));
                *reported = found;
            }
        }
        (has_taken.is_some() || !now.is_empty()).then_some(SettingsNews { has_taken, now })
    }

    /// Applies changes to one process. False if they may be lost; true if the process has exited.
    fn change(&self, number: i32, changes: &[Attribute]) -> bool {
        let process = self.known.iter().find(|(_, (known, _))| *known == number);
        process.is_none_or(|(pid, _)| self.attributes.change(*pid, number, changes))
    }
}
