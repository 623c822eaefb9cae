//! The rules for terminals.
//!
//! | which | what happens |
//! |---|---|
//! | the root's controlling one, a pseudo-terminal whose program (xterm, sshd, tmux) stays | one [`Tty`](super::Tty): home's goes on to serve it |
//! | `/dev/tty`, which means that one | the same |
//! | a pseudo-terminal whose program is in the group (script, expect), used by nobody else | CRIU carries both sides |
//! | one that was hung up | CRIU makes another |
//! | a console, a serial line, anybody else's | refused |

use std::collections::BTreeSet;

use crate::facts::{Device, Facts, Fd, Group};

use super::Refusal;
use super::files::Use;

/// Major numbers of the slaves of pseudo-terminals.
const SLAVES: std::ops::RangeInclusive<u32> = 136..=143;
const GENERAL: Device = Device { major: 5, minor: 0 };
const MASTER: Device = Device { major: 5, minor: 2 };

/// Numbers of the pseudo-terminals whose programs are in the group.
pub(super) fn served_inside(group: &Group) -> BTreeSet<u32> {
    group.members().flat_map(|member| &member.fds).filter_map(|fd| fd.master_of).collect()
}

/// Who attaches a terminal to a window passes it as an open file, or by its path: neither is there on another node.
pub(super) fn shows_windows(facts: &Facts) -> Option<Refusal> {
    let has_windows = facts.fds.iter().any(|fd| fd.master_of.is_some());
    let mut sockets = facts.fds.iter().filter_map(|fd| fd.unix.as_ref());
    let lets_attach = sockets.any(|unix| unix.listens && unix.can_be_found && !unix.was_accepted);
    (has_windows && lets_attach).then_some(Refusal::ShowsWindows)
}

/// A shell that leads its session takes the terminal back when its job has ended. Away it could do so only there, and home's terminal would stay with nobody.
pub(super) fn job_in_front(root: &Facts) -> Option<Refusal> {
    let is_other = root.sid == root.pid && root.tpgid > 0 && root.tpgid != root.pgid;
    is_other.then_some(Refusal::JobInFront { group: root.tpgid })
}

/// A character device that is a terminal; `None` if it is none.
pub(super) fn judge(root: &Facts, facts: &Facts, fd: &Fd, served_inside: &BTreeSet<u32>) -> Option<Result<Use, Refusal>> {
    let device = Device::from_raw(fd.rdev);
    let is_slave = SLAVES.contains(&device.major);
    if !is_slave && !matches!(device.major, 4 | 5) {
        return None;
    }
    let (number, path) = (fd.fd, fd.link.clone());
    let is_inside = |terminal: Device| SLAVES.contains(&terminal.major) && served_inside.contains(&terminal.minor);
    Some(match device {
        MASTER => match fd.holders.first() {
            _ if fd.master_of.is_none() => Err(Refusal::OtherTerminal { fd: number, path }),
            Some(holder) => Err(Refusal::SharedTerminal { fd: number, path, pid: holder.pid }),
            None => Ok(Use::ByPath),
        },
        GENERAL => match facts.tty {
            Some(own) if is_inside(own) => inner_general(facts, fd, own),
            Some(own) if root.tty == Some(own) && SLAVES.contains(&own.major) => Ok(Use::Terminal),
            _ => Err(Refusal::OtherTerminal { fd: number, path }),
        },
        _ if is_slave && is_inside(device) => match fd.holders.first() {
            Some(holder) => Err(Refusal::SharedTerminal { fd: number, path, pid: holder.pid }),
            None => Ok(Use::ByPath),
        },
        _ if is_slave && facts.tty == Some(device) && root.tty == facts.tty && fd.leads_there => Ok(Use::Terminal),
        _ if is_slave && !fd.leads_there && fd.links == 0 && fd.holders.is_empty() => Ok(Use::ByPath),
        _ => Err(Refusal::OtherTerminal { fd: number, path }),
    })
}

/// CRIU knows what `/dev/tty` is only for a process that has the terminal by its own name, too, while the leader's group may read.
fn inner_general(facts: &Facts, fd: &Fd, own: Device) -> Result<Use, Refusal> {
    let has_other = facts.fds.iter().any(|other| Device::from_raw(other.rdev) == own);
    if has_other && facts.tpgid == facts.sid { Ok(Use::InnerGeneral) } else { Err(Refusal::GeneralTerminal { fd: fd.fd }) }
}
