//! The CPUs that a job started here now can expect, for `mosixctl nproc`.
//!
//! Home counts with all its CPUs, as for nproc(1), so that a busy cluster never makes a job narrower than it would be without MOSIX. Another node counts
//! with its free CPUs, if balancing would send the job's processes there.

use std::time::Instant;

use mosix_api::control::{Capacity, CapacityRow, NodeRow};
use mosix_policy::{Affinity, Balancing, NodeId, Stance, Standing};

use super::Scheduler;

/// The CPUs for a new job of the user `uid`, to which rules give this `affinity`.
pub fn offered(scheduler: &Scheduler, uid: u32, affinity: &Affinity) -> Capacity {
    let row = |member: NodeRow| {
        let id = scheduler.node.id_of(&member.name)?;
        let free = if id == scheduler.node.id() {
            at_home(scheduler, affinity)
        } else {
            let role = scheduler.node.identity.members().permit(scheduler.node.identity.name(), &member.name, uid);
            role.or(Err("a role forbids it"))
                .and(may_leave(scheduler, uid, affinity))
                .and_then(|()| elsewhere(scheduler, id, &member, affinity))
        };
        Some(CapacityRow { name: member.name, cpus: free.map_or(0, u32::from), excluded: free.err().map(str::to_owned) })
    };
    let nodes: Vec<CapacityRow> = scheduler.members().into_iter().filter_map(row).collect();
    Capacity { cpus: nodes.iter().map(|row| row.cpus).sum::<u32>().max(1), nodes }
}

fn at_home(scheduler: &Scheduler, affinity: &Affinity) -> Result<u16, &'static str> {
    if scheduler.stance() == Stance::Drain {
        Err("the node is being drained")
    } else if !affinity.stays && !affinity.allows(scheduler.node.id()) {
        Err("an `avoid` rule excludes the node")
    } else {
        Ok(scheduler.cpus())
    }
}

fn may_leave(scheduler: &Scheduler, uid: u32, affinity: &Affinity) -> Result<(), &'static str> {
    if scheduler.stance() == Stance::Drain {
        Ok(())
    } else if scheduler.balancing() != Balancing::On {
        Err("balancing is off at home")
    } else if uid < scheduler.node.config.automatic.min_uid {
        Err("balancing skips users below `automatic.min_uid`")
    } else if affinity.stays || !affinity.together.is_empty() {
        Err("a `stay` or `together` rule keeps the job on one node")
    } else {
        Ok(())
    }
}

fn elsewhere(scheduler: &Scheduler, id: NodeId, member: &NodeRow, affinity: &Affinity) -> Result<u16, &'static str> {
    let (window, heard) = (scheduler.peers.window.borrow(), scheduler.peers.heard.borrow());
    let is_up = matches!(member.state.as_str(), "up" | "closed") && scheduler.standing(id) != Standing::Dead;
    let record = &window.get(id).or_else(|| heard.get(&id)).filter(|_| is_up).ok_or("the node does not answer")?.record;
    if record.closed {
        Err("the node takes no guests")
    } else if !affinity.allows(id) {
        Err("an `avoid` rule excludes the node")
    } else if !record.features.covers(scheduler.features) {
        Err("the node's CPU lacks features of home's")
    } else if scheduler.backoff.node_failures.borrow_mut().avoided(Instant::now()).contains(&id) {
        Err("moves to the node have failed")
    } else if !record.figures().memory_within(scheduler.params.memory_limit) {
        Err("the node's memory is full")
    } else {
        Ok(record.cpus.saturating_sub(record.committed))
    }
}
