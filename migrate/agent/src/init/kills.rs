//! Init's part of a held kill(2) ([`crate::recall::kills`]): asks home to send the signal to the receivers outside the guest.
//!
//! A signal to a process group that has members in the guest also runs here afterwards. So these get it at the same moment, from the true
//! sender, and the caller gets its own before the call returns.

use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_protocol::agent::kill::{Kill, KillResult, Sender, Target};
use mosix_protocol::agent::{FromAgent, SentSignal, ToAgent};
use mosix_sys::procfs;
use nix::unistd::{Pid, getpgid};

use super::Agent;
use crate::order::outbound;
use crate::processes::Look;
use crate::recall::kills::{Request, is_of_guest};

/// Bit of that capability in `CapEff`.
const CAP_KILL: u64 = 1 << 5;

impl Agent {
    /// Serves the waiting call, if there is one. Takes a round trip to home.
    pub(super) fn serve_kill(&mut self) -> Result<()> {
        let Some(request) = self.recalls.kills().and_then(|kills| kills.take()) else { return Ok(()) };
        let result = match self.kill_for_home(request) {
            Some(kill) => self.ask_home(kill)?,
            None => KillResult::Unserved,
        };
        self.recalls.kills().into_iter().for_each(|kills| kills.answer(result));
        Ok(())
    }

    /// Passes on a signal that a proxy or the parent has got, unless it has come from home.
    pub(super) fn forward_signal(&mut self, signal: SentSignal) -> Result<()> {
        if self.processes.senders.is_from_home(signal.sender) { Ok(()) } else { self.send(FromAgent::Sent(signal)) }
    }

    fn ask_home(&mut self, kill: Kill) -> Result<KillResult> {
        let runs_here = matches!(&kill.target, Target::Group { reached, .. } if !reached.is_empty());
        // The target may be a new process group.
        self.report_processes(Look::Output)?;
        if kill.signo != 0 {
            self.await_echo()?;
        }
        self.send(FromAgent::Kill(kill))?;
        match self.control.wait_for(|order| matches!(order, ToAgent::Killed(_)), Duration::from_millis(self.setup.silence_ms))? {
            ToAgent::Killed(result) if !runs_here => {
                // The caller may conclude that a process has exited, and read its results.
                if result != KillResult::Sent {
                    self.files.refresh(&mut self.control)?;
                }
                Ok(result)
            }
            _ => Ok(KillResult::Unserved),
        }
    }

    /// Waits until home has the guest's output so far, because signals have a stream of their own. A home that serves them also echoes.
    fn await_echo(&mut self) -> Result<()> {
        self.relay().drain()?;
        let (sent, begun) = (self.control.outputs(), Instant::now());
        if self.control.echoed >= sent {
            return Ok(());
        }
        self.send(FromAgent::Echo(sent))?;
        let ends_wait = |order: &ToAgent| match order {
            ToAgent::Echo(count) => *count >= sent,
            ToAgent::Beat => begun.elapsed() >= outbound::TIMEOUT,
            _ => false,
        };
        let order = self.control.wait_for(ends_wait, Duration::from_millis(self.setup.silence_ms))?;
        self.execute(order)
    }

    /// `None`: the call is not about home's processes.
    fn kill_for_home(&self, Request { tid, pid, signo, value }: Request) -> Option<Kill> {
        let status = procfs::text(tid, "status").ok()?;
        let numbers = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default()).collect::<Vec<_>>();
        // A caller with several PIDs has a PID namespace of its own, whose numbers it means.
        let (&[own], &[pgid], &[sid], &[real, effective, ..]) =
            (&numbers("NStgid")[..], &numbers("NSpgid")[..], &numbers("NSsid")[..], &numbers("Uid")[..])
        else {
            return None;
        };
        let is_privileged = procfs::hex(&status, "CapEff")? & CAP_KILL != 0;
        let sender = Sender { pid: own.cast_signed(), sid: sid.cast_signed(), uids: [real, effective], is_privileged };
        let target = match pid {
            1.. => Target::Process(pid),
            0 => self.group(pgid.cast_signed(), signo),
            _ => self.group(pid.checked_neg()?, signo),
        };
        Some(Kill { sender, target, signo, value })
    }

    fn group(&self, pgid: i32, signo: i32) -> Target {
        let is_member = |pid: &i32| getpgid(Some(Pid::from_raw(*pid))) == Ok(Pid::from_raw(pgid));
        let members = procfs::pids().unwrap_or_default().into_iter().filter(is_member);
        let (mut reached, others): (Vec<i32>, Vec<i32>) = members.partition(|pid| is_of_guest(*pid));
        if !reached.is_empty() && ![libc::SIGKILL, libc::SIGSTOP].contains(&signo) {
            // These pass the signal on by themselves.
            reached.extend(others.into_iter().filter(|pid| self.proxies.has(*pid) || *pid == self.setup.ppid && *pid > 1));
        }
        Target::Group { pgid, reached }
    }
}
