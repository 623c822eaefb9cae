//! Description of a group for its next holder.

use mosix_eligibility::eligible::{Channel, ChannelKind};
use mosix_eligibility::judging::parent_of;
use mosix_files::protocol::{CACHED, IN_HOME_TREE, WRITE_BEHIND};
use mosix_protocol::agent::{ChannelSpec, Direction, ServedSpec, TtySpec, Window};
use mosix_protocol::clock::Clocks;
use mosix_protocol::peer::{Offer, Process, Share};

use crate::channels::stdio::{Stdio, TERMINAL};
use crate::deputy::DeputyTask;
use crate::network::Network;
use crate::{Info, Spent};

impl DeputyTask {
    pub(crate) fn offer(&self) -> Option<Offer> {
        let info = self.info.borrow();
        let request = self.order.as_ref().map(|order| order.request.clone());
        let stdio = self.stdio.as_ref();
        let direction = |channel: &Channel| match stdio.and_then(|stdio| stdio.socket(channel.id)) {
            Some(socket) => Direction::Both(socket),
            None if channel.kind == ChannelKind::PipeIn => Direction::Input,
            None => Direction::Output,
        };
        let key =
            |id: u16, own: &str| self.keys.iter().find(|(other, _)| *other == id).map_or_else(|| own.to_owned(), |(_, key)| key.clone());
        let goes_home = self.order.as_ref().is_some_and(|order| order.target == self.node.id());
        let (mut channels, mut served) = (Vec::new(), Vec::new());
        for channel in &self.plan.channels {
            let (id, key) = (channel.id, key(channel.id, &channel.key));
            match channel.kind {
                ChannelKind::Served { stream, access, cached, write_behind, .. } => {
                    let in_home_tree = cached && goes_home && self.served.as_ref().is_some_and(|served| served.is_in_tree(id));
                    let marks = [(cached, CACHED), (write_behind, WRITE_BEHIND), (in_home_tree, IN_HOME_TREE)];
                    let marks = marks.into_iter().filter(|(is_so, _)| *is_so);
                    served.push(ServedSpec { id, key, stream, access: marks.fold(access, |access, (_, mark)| access | mark) });
                }
                ChannelKind::Listener(_) | ChannelKind::Datagrams => {}
                _ => channels.push(ChannelSpec { id, direction: direction(channel), key, place: None, is_file: false }),
            }
        }
        channels.extend(stdio.map(Stdio::places).unwrap_or_default());
        let tty = self.plan.tty.as_ref().map(|tty| TtySpec {
            id: TERMINAL,
            number: tty.number(),
            window: stdio.and_then(Stdio::window).unwrap_or(Window { size: (24, 80), foreground: self.plan.root.pgid }),
            keys: match self.body {
                Some(_) => self.plan.external_terminals(),
                None => self.keys.iter().filter(|(id, _)| *id == TERMINAL).map(|(_, key)| key.clone()).collect(),
            },
        });
        let work_s = if self.body.is_some() { self.spent().work_s } else { info.work_s };
        Some(Offer {
            stamp: self.machine.stamp(),
            source: self.node.name_of(info.node),
            request: request?,
            lease: self.node.config.lease(),
            clocks: Clocks::now().with_lead(info.clock_lead.offsets()),
            process: Process {
                pid: self.plan.root.pid,
                ppid: self.parent().max(1),
                pgid: self.plan.root.pgid,
                sid: self.plan.root.sid,
                uid: self.plan.root.uid,
                comm: self.plan.root.comm.clone(),
                hostname: self.plan.hostname.clone(),
                channels,
                served,
                listeners: stdio.map(Stdio::listeners).unwrap_or_default(),
                datagrams: stdio.map(Stdio::datagrams).unwrap_or_default(),
                tty,
                numbers: self.pid_range(),
                work_s,
                age_s: info.born.elapsed().as_secs_f64(),
                share: self.share_after(&info),
                network: self.network.as_ref().map(Network::identity),
                names: if self.network.is_some() { crate::network::names() } else { Vec::new() },
            },
        })
    }

    /// The root's parent at home. For a stub it is read anew, because the original parent may have ended.
    pub(crate) fn parent(&self) -> i32 {
        let now = if self.body.is_none() { parent_of(self.plan.root.pid) } else { None };
        now.unwrap_or(self.plan.root.ppid)
    }

    fn spent(&self) -> Spent {
        self.order.as_ref().map(|order| order.spent).unwrap_or_default()
    }

    /// Lag and move count of the group, including the current move.
    pub(crate) fn share_after(&self, info: &Info) -> Share {
        let lag_s = if self.body.is_some() { self.spent().lag_s } else { info.share.lag_s };
        Share { lag_s, restless: self.node.params.restless(info.share.restless, info.since.elapsed().as_secs_f64()) + 1.0 }
    }
}
