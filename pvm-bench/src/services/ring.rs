//! PVM's tasks on all nodes exchange messages and check them, while one after the other is moved. Each node is the home of those that PVM put there.

use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request};
use mosix_lab::{Lab, StopFlag};

use super::client::shared_clock_ms;
use super::{Move, Options, Row, User, bad};
use crate::Result;
use crate::cluster::Cluster;
use crate::pvm::VirtualMachine;
use crate::soak::reason;

/// How PVM's messages travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// From a task to its daemon, from there to the other's daemon, and to the other.
    Default,
    /// By a connection of the two tasks.
    Direct,
}

impl Route {
    /// Name of the case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "pvm",
            Self::Direct => "pvm-direct",
        }
    }
}

/// One task a node.
pub(super) fn run(lab: &Lab, cluster: &Cluster, route: Route, options: &Options, stop: &StopFlag) -> Result<Row> {
    let mut machine = VirtualMachine::boot(lab, stop)?;
    lab.set_quota(false)?;
    let count = lab.nodes().len();
    let ring = machine.start_ring(count, options.seconds, route == Route::Direct)?;
    let mut row = Row { case: route.name().into(), ..Row::default() };
    let until = Instant::now() + Duration::from_secs(options.seconds);
    // Each is moved every so often, and they take turns.
    let pause = options.every.div_f64(count as f64);
    let mut places: Vec<usize> = ring.tasks.iter().map(|(home, _)| *home).collect();
    for turn in 0.. {
        stop.check()?;
        if Instant::now() + pause > until {
            break;
        }
        std::thread::sleep(pause);
        let (task, round) = (turn % count, turn / count);
        let (Some((home, pid)), Some(place)) = (ring.tasks.get(task), places.get_mut(task)) else { break };
        // Any other node, a different one each time.
        let target = (*place + 1 + round % (count - 1)) % count;
        let name = lab.nodes().get(target).map(|node| node.name.clone()).unwrap_or_default();
        let begin_ms = shared_clock_ms();
        match cluster.ask(*home, &Request::Migrate { pid: *pid, target: name }) {
            Ok(Reply::Moved(told)) => {
                row.moves.push(Move { begin_ms, end_ms: shared_clock_ms(), freeze_ms: told.freeze_ms });
                *place = target;
            }
            Ok(other) => return Err(bad(route.name(), format!("the daemon's last word was {other:?}"))),
            Err(why) => *row.stayed.entry(reason(&why.to_string())).or_default() += 1,
        }
    }
    let name = format!("{count} tasks in a ring");
    row.users.push(match machine.end_ring(ring) {
        Ok((answers, gap)) => User { name, answers: Some(answers), longest_gap_ms: Some(gap), ..User::default() },
        Err(error) => User { name, error: Some(error.to_string()), ..User::default() },
    });
    machine.halt()?;
    lab.set_quota(false)?;
    Ok(row)
}
