//! Description of a group for its next holder.

use mosix_eligibility::eligible::ChannelKind;
use mosix_eligibility::judging::parent_of;
use mosix_protocol::agent::{ServedSpec, TtySpec, Window};
use mosix_protocol::clock::Clocks;
use mosix_protocol::peer::{Offer, Process, Share};

use crate::channels::stdio::{Stdio, TERMINAL};
use crate::deputy::DeputyTask;
use crate::network::Network;
use crate::{Info, MoveOrder};

impl DeputyTask {
    pub(super) fn offer(&self) -> Option<Offer> {
        let info = self.info.borrow();
        let order = self.order()?;
        let stdio = self.channels.stdio();
        let goes_home = order.target == self.node.id();
        let (mut channels, mut served) = (Vec::new(), Vec::new());
        for channel in &self.plan.channels {
            let id = channel.id;
            match channel.kind {
                ChannelKind::Served { stream, access, cached, write_behind, .. } => {
                    let in_home_tree = cached && goes_home && self.files.served().is_some_and(|served| served.is_in_tree(id));
                    served.push(ServedSpec { id, key: self.channels.key(channel), stream, access, cached, write_behind, in_home_tree });
                }
                ChannelKind::Listener(_) | ChannelKind::Datagrams => {}
                _ => channels.push(self.channels.spec(channel)),
            }
        }
        channels.extend(stdio.map(Stdio::places).unwrap_or_default());
        let tty = self.plan.tty.as_ref().map(|tty| TtySpec {
            id: TERMINAL,
            number: tty.number(),
            window: stdio.and_then(Stdio::window).unwrap_or(Window { size: (24, 80), foreground: self.plan.root.pgid }),
            keys: match self.body {
                Some(_) => self.plan.external_terminals(),
                None => self.channels.terminal_keys(),
            },
        });
        let work_s = if self.body.is_some() { order.spent.work_s } else { info.work_s };
        Some(Offer {
            stamp: self.machine.migration_id(),
            source: self.node.name_of(info.node),
            request: order.request.clone(),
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
                work_s,
                age_s: info.born.elapsed().as_secs_f64(),
                share: self.share_after(order, &info),
                network: self.network.as_ref().map(Network::identity),
                names: match &self.container {
                    Some(container) => vec![container.to_name()],
                    None if self.network.is_some() => crate::network::names(),
                    None => Vec::new(),
                },
            },
        })
    }

    /// The root's parent at home. For a stub it is read anew, because the original parent may have ended.
    pub(super) fn parent(&self) -> i32 {
        let now = if self.body.is_none() { parent_of(self.plan.root.pid) } else { None };
        now.unwrap_or(self.plan.root.ppid)
    }

    /// Lag and move count of the group, including the move `order`.
    pub(super) fn share_after(&self, order: &MoveOrder, info: &Info) -> Share {
        let lag_s = if self.body.is_some() { order.spent.lag_s } else { info.share.lag_s };
        Share { lag_s, restless: self.node.params.restless(info.share.restless, info.since.elapsed().as_secs_f64()) + 1.0 }
    }
}
