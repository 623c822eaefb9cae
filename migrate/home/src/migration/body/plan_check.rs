//! Checks at the freeze that a body still matches its plan.

use antidote::Mutex;
use anyhow::{Result, bail};
use mosix_api::stored::layout::Descriptor;
use mosix_eligibility::eligible::{Channel, ChannelKind, Plan};
use mosix_eligibility::facts::{Facts, FactsError, Fingerprint, descendants};
use mosix_eligibility::inexact;
use mosix_eligibility::judging::{JudgeError, judge_held, judge_process};
use mosix_protocol::agent::Placed;
use mosix_protocol::local::MoveError;
use mosix_runtime::sys::has_ended;
use mosix_transfer::send::Check;

use super::Body;

/// Checks that the plan, which was made while the process ran, still holds when the process is frozen. Otherwise the copy would lack files
/// opened meanwhile.
///
/// The check takes milliseconds, and tens of milliseconds with many processes. So it runs just before the freeze, with a fingerprint of the
/// process taken before it. It is repeated during the blackout only if the fingerprint of any process in the tree has changed. New clients
/// of a process with sockets would have to wait for the check: there it runs earlier, and again just before the freeze only if the process
/// has opened something since.
pub(super) struct StillAsPlanned<'a> {
    body: &'a Body,
    seen: Mutex<Vec<(i32, Fingerprint)>>,
}

/// Fingerprints of a process and all its descendants.
fn fingerprints(pid: i32) -> Result<Vec<(i32, Fingerprint)>, FactsError> {
    let living = descendants(pid)?.into_iter().filter(|pid| !has_ended(*pid));
    living.map(|pid| Ok((pid, Fingerprint::of(pid)?))).collect()
}

impl<'a> StillAsPlanned<'a> {
    pub(super) fn new(body: &'a Body) -> Self {
        Self { body, seen: Mutex::new(body.judged.iter().map(|judged| (body.pid, judged.clone())).collect()) }
    }

    fn compare(&self, judged: Result<(Plan, Facts), JudgeError>) -> Result<()> {
        let (plan, _) = judged?;
        if !self.body.plan.fits(&plan) {
            bail!(MoveError::transient("the process opened or closed a file while it was being frozen; try again"));
        }
        *self.body.found.lock() = plan;
        Ok(())
    }

    /// Refuses state that a copy would get only approximately.
    fn check_exact(&self, found: &Plan) -> Result<()> {
        if let Some((pid, _)) = self.body.signals.lock().iter().find(|(_, signals)| signals.counts_overruns) {
            bail!(
                "process {pid} has a periodic POSIX timer, which would miss periods in a move: it can move when it has stopped the timer"
            );
        }
        let pids: Vec<i32> = found.members().map(|member| member.pid).collect();
        inexact::reason_to_stay(&pids).map_or(Ok(()), |why| bail!(why))
    }

    fn judge(&self, seen: Vec<(i32, Fingerprint)>) -> Result<()> {
        let stubs = self.body.stubs.known();
        self.compare(judge_process(self.body.pid, &stubs, &self.body.plan.channels))?;
        *self.seen.lock() = seen;
        Ok(())
    }
}

/// Whether the processes have, since the last check, at most closed descriptors that are not channels.
fn still_holds(channels: &[Channel], judged: &[(i32, Fingerprint)], now: &[(i32, Fingerprint)]) -> bool {
    let has = |end: &Descriptor| now.iter().any(|(pid, found)| *pid == end.pid && found.has(end.fd));
    !now.is_empty()
        && now.len() == judged.len()
        && now.iter().zip(judged).all(|((pid, now), (before, judged))| pid == before && now.is_within(judged))
        && channels.iter().flat_map(|channel| &channel.fds).all(has)
}

/// Whether the last check has found all these locks. A process that takes the same lock again and again can have held it at both fingerprints,
/// and not in between. Its copy would then run without the lock.
fn knows_locks(placed: &[Placed], now: &[(i32, Fingerprint)]) -> bool {
    let is_known = |pid: i32, fd: i32| placed.iter().any(|placed| (placed.pid, placed.fd) == (pid, fd) && placed.locks);
    now.iter().all(|(pid, found)| found.locked().all(|fd| is_known(*pid, fd)))
}

/// Whether these descriptors are open. The last check can have found a child that has lived only between the two fingerprints.
fn all_exist(placed: &[Placed], now: &[(i32, Fingerprint)]) -> bool {
    placed.iter().all(|placed| now.iter().any(|(pid, found)| *pid == placed.pid && found.has(placed.fd)))
}

impl Check for StillAsPlanned<'_> {
    fn beforehand(&self) -> Result<()> {
        if self.body.gate.is_some() { self.judge(fingerprints(self.body.pid).unwrap_or_default()) } else { Ok(()) }
    }

    fn before(&self) -> Result<()> {
        // Empty for a tree that is changing right now, which is then checked again.
        let now = fingerprints(self.body.pid).unwrap_or_default();
        if still_holds(&self.body.found().channels, &self.seen.lock(), &now) {
            *self.seen.lock() = now;
            return Ok(());
        }
        self.judge(now)
    }

    fn held(&self) -> Result<Vec<Placed>> {
        let seen = std::mem::take(&mut *self.seen.lock());
        let known = placed(&self.body.found());
        if seen.is_empty() || seen != fingerprints(self.body.pid)? || !knows_locks(&known, &seen) || !all_exist(&known, &seen) {
            let stubs = self.body.stubs.known();
            self.compare(judge_held(self.body.pid, &stubs, &self.body.plan.channels))?;
        }
        let found = self.body.found();
        if !self.body.is_saved {
            self.check_exact(&found)?;
        }
        Ok(placed(&found))
    }
}

/// Descriptors of files that stay at home.
pub(super) fn placed(plan: &Plan) -> Vec<Placed> {
    let served = plan.channels.iter().filter_map(|channel| match channel.kind {
        ChannelKind::Served { locks, .. } => Some((channel, locks)),
        _ => None,
    });
    let placed = |(channel, locks): (&Channel, bool)| {
        let file = channel.id;
        channel.fds.iter().map(move |end| Placed { file, pid: end.pid, fd: end.fd, anew: false, locks }).collect::<Vec<_>>()
    };
    served.flat_map(placed).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_lock_that_the_check_has_missed_is_noticed() {
        let (file, pid) = (tempfile::tempfile().unwrap(), std::process::id().cast_signed());
        file.lock().unwrap();
        let now = [(pid, Fingerprint::of(pid).unwrap())];
        let placed = |locks| now[0].1.locked().map(|fd| Placed { file: 0, pid, fd, anew: false, locks }).collect::<Vec<_>>();
        assert!(knows_locks(&placed(true), &now) && !knows_locks(&placed(false), &now) && !knows_locks(&[], &now));
    }

    #[test]
    fn a_child_that_only_the_check_has_seen_is_noticed() {
        let own = std::process::id().cast_signed();
        let now = [(own, Fingerprint::of(own).unwrap())];
        assert_eq!([own, own + 1].map(|pid| all_exist(&[Placed { file: 0, pid, fd: 2, anew: false, locks: false }], &now)), [true, false]);
    }

    #[test]
    fn a_check_still_holds_after_a_close_but_not_after_an_open() {
        let mut shell = Command::new("sh").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, mut output) = (shell.stdin.take().unwrap(), BufReader::new(shell.stdout.take().unwrap()));
        let pid = shell.id().cast_signed();
        let mut after = |command: &str| {
            writeln!(input, "{command}; echo").unwrap();
            output.read_line(&mut String::new()).unwrap();
            fingerprints(pid).unwrap()
        };
        let (judged, closed, opened) = (after("exec 5</dev/null"), after("exec 5<&-"), after("exec 6</dev/null"));
        assert!(still_holds(&[], &judged, &judged) && still_holds(&[], &judged, &closed));
        assert!(!still_holds(&[], &judged, &opened) && !still_holds(&[], &[], &[]));
        let fds = vec![Descriptor { pid, fd: 5 }];
        let channel = [Channel { id: 0, kind: ChannelKind::PipeIn, key: String::new(), external: None, fds }];
        assert!(still_holds(&channel, &judged, &judged) && !still_holds(&channel, &judged, &closed));
        drop(input);
        shell.wait().unwrap();
    }
}
