//! What shims tell, and whom it concerns.

use std::rc::Rc;
use std::time::Duration;

use mosix_protocol::local::{FromShim, MoveError, ToShim};
use mosix_scheduler::{Admission, Feedback};

use crate::daemon::Daemon;
use crate::shims::Shim;
use crate::{checkpoints, rules};

/// It has ended, and all that it had.
pub(super) fn forget(daemon: &Rc<Daemon>, shim: &Rc<Shim>) {
    let (processes, guests) = daemon.shims.remove(shim);
    if !daemon.shims.is_stopping.get() && !shim.has_ended_with_job() {
        for (pid, process) in processes {
            if process.has_left(daemon.node.id()) {
                const WHY: &str = "mosix-shim, which carried it, has ended";
                tracing::error!(pid, "{} is lost: {WHY}", process.comm);
                daemon.scheduler.remember_for(
                    Some(process.uid),
                    "lost",
                    Some(pid as u64),
                    format!("{} of user {}: {WHY}", process.comm, process.uid),
                );
            }
            // If it is away it may run on for so long.
            checkpoints::lost(&daemon.checkpoints, pid as u64, daemon.node.config.lease().home());
        }
        for (group, guest) in guests.into_iter().filter(|(_, guest)| guest.running && guest.home != daemon.node.identity.name()) {
            let text = format!("a guest from {}: mosix-shim, which carried it, has ended", guest.home);
            tracing::error!("lost: {text}");
            daemon.scheduler.remember("lost", Some(group), text);
        }
    }
    // Dropping the guards undoes their entries in the ledger.
    drop((shim.departing.take(), shim.expected.take()));
    daemon.scheduler.wake();
}

/// Hands a message to those whom it concerns.
pub(super) fn take(daemon: &Rc<Daemon>, shim: &Rc<Shim>, message: FromShim) {
    let Some(message) = shim.translate(message) else { return };
    let (shims, scheduler) = (&daemon.shims, &daemon.scheduler);
    match message {
        // Of the connection itself.
        FromShim::Hello(_) | FromShim::Started { .. } | FromShim::SessionStarted { .. } | FromShim::Retired { .. } => {}
        FromShim::Idle => shims.dismiss(shim),
        FromShim::Ready => drop(shim.ready.send_replace(true)),
        FromShim::Process { pid, state } => {
            let is_removed = state.is_none();
            if shims.enter_process(shim, pid, state.map(|state| *state)) {
                rules::has_moved(&daemon.rules);
            }
            scheduler.report(Feedback::Process { pid, is_removed });
        }
        FromShim::Guest { group, state } => {
            let is_removed = shims.enter_guest(shim, group, state.map(|state| *state));
            scheduler.report(Feedback::Guest { group, is_removed });
        }
        FromShim::Progress { id, stage } => shims.tell_stage(id, stage),
        FromShim::Moved { id, moved } => shims.answer_migration(id, Ok(*moved)),
        FromShim::Stayed { id, error } => shims.answer_migration(id, Err(error)),
        FromShim::Confirmed { id } => shims.answer_confirmation(id),
        FromShim::Examined { id, checks } => shims.answer_examination(id, checks),
        FromShim::Saved { id, result } => shims.answer_checkpoint(id, result),

        // Of guests that want to come. A repeated request replaces the earlier one, whose guard must be dropped first.
        FromShim::Admit { id, request, what, lease_s } => {
            let key = (request.home.0, request.id);
            drop(shim.expected.borrow_mut().remove(&key));
            let verdict = scheduler.admit(&request, &what, lease_s);
            let record = scheduler.record();
            shim.tell(match verdict {
                Ok(reservation) => {
                    shim.expected.borrow_mut().insert(key, reservation);
                    ToShim::Admitted { id, record }
                }
                Err(refusal) => ToShim::Refused { id, error: MoveError::from(refusal), record },
            });
        }
        FromShim::Expected { request, lease_s } => {
            shim.expected.borrow_mut().entry((request.home.0, request.id)).or_insert_with(|| scheduler.readmit(&request, lease_s));
        }
        FromShim::Arrived { home, id, memory_bytes, whole_s } => {
            if let Some(reservation) = shim.expected.borrow_mut().remove(&(home.0, id)) {
                reservation.arrived(memory_bytes, whole_s);
            }
        }
        FromShim::Abandoned { home, id } => drop(shim.expected.borrow_mut().remove(&(home.0, id))),

        // Of what leaves.
        FromShim::Departing { key, pid, cpus, memory_bytes } => {
            let mut departing = shim.departing.borrow_mut();
            drop(departing.remove(&key));
            departing.insert(key, scheduler.depart(key, pid, cpus, memory_bytes));
        }
        FromShim::Departed { key } => {
            if let Some(departure) = shim.departing.borrow_mut().remove(&key) {
                departure.left();
            }
        }
        FromShim::Remains { key } => drop(shim.departing.borrow_mut().remove(&key)),
        FromShim::Answered { key } => scheduler.report(Feedback::Answered { key }),
        FromShim::Declined { key, target, is_part, error } => scheduler.report(Feedback::Declined { key, target, is_part, error }),
        FromShim::Sent { memory_bytes, target, took } => scheduler.report(Feedback::Sent { memory_bytes, target, took }),
        FromShim::Completed { key, moved } => scheduler.report(Feedback::Completed { key, moved }),
        FromShim::GivenUp => scheduler.report(Feedback::GivenUp),

        // What they have found out.
        FromShim::Memory { way } => {
            if !shim.hello.is_retired {
                scheduler.report(Feedback::MemoryMode(way));
            }
        }
        FromShim::Files { key, target, missing, present } => scheduler.report(Feedback::Files { key, target, missing, present }),
        FromShim::Bound { pid, program } => scheduler.report(Feedback::Bound { pid: pid.unsigned_abs(), program }),
        FromShim::Recalled { pid, request, call, stay } => scheduler.report(Feedback::Recalled { pid, request, call, stay }),
        FromShim::Heard { record } => scheduler.report(Feedback::Heard(record)),
        FromShim::Unreachable { name } => scheduler.report(Feedback::Unreachable(name)),
        FromShim::Members => daemon.membership.is_written(),
        FromShim::Note { uid, rule, key, text } => {
            match uid {
                Some(_) => scheduler.remember_for(uid, &rule, Some(key), text),
                None => scheduler.remember(&rule, Some(key), text),
            }
            if rule == "lost" {
                checkpoints::lost(&daemon.checkpoints, key, Duration::ZERO);
            }
        }
        FromShim::Event { request, event } => daemon.recorder.take(request, *event),
    }
}
