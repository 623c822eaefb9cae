//! Creates all that a guest needs besides its seat: helper processes, and the ends of its channels.

use std::mem::take;
use std::os::unix::net::UnixStream;

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{Setup, Trees};
use nix::sys::signal::Signal;
use nix::unistd::setsid;

use super::seat::Seat;
use super::{Agent, Reuse};
use crate::channels::Channels;
use crate::channels::terminal::TerminalChannel;
use crate::container::{Parts, USERS};
use crate::files::{self, Home, Replacements};
use crate::migration::Migration;
use crate::network::datagrams::Datagrams;
use crate::network::listener::Listeners;
use crate::order::inbound::Inbound;
use crate::processes::leaders::Leaders;
use crate::processes::parent_link::ParentLink;
use crate::processes::proxies::Proxies;
use crate::processes::{Processes, ancestors, family};
use crate::recall::{FileLayout, Recalls, Surroundings};

/// Init's main function. Several steps fork, so no thread may be started.
pub(crate) fn run(
    control: UnixStream,
    home: Home,
    mut setup: Setup,
    trees: Trees,
    mut surroundings: Surroundings,
    container: Parts,
) -> Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    setsid()?;
    let mut layout = FileLayout::of(&setup, &trees, surroundings.is_home());
    let (mut seat, mut file_ends) = Seat::create(control, home, &mut setup, trees, surroundings.is_home())?;
    container.root.map_or(Ok(()), |root| files::enter_container(root, &mut setup))?;
    file_ends.extend(container.users.map(|users| (USERS.to_owned(), users)));
    loop {
        let mut agent = start(seat, setup, file_ends, &surroundings, layout)?;
        agent.serve()?;
        let Some(idle) = agent.into_idle_seat() else { return Ok(()) };
        seat = idle;
        seat.clear()?;
        let Some((site, next, trees)) = seat.await_job()? else { return Ok(()) };
        (surroundings.site, layout, setup) = (Some(site), FileLayout::of(&next, &trees, site.is_home), next);
        file_ends = seat.admit(&mut setup)?;
    }
}

fn start(seat: Seat, mut setup: Setup, file_ends: Replacements, surroundings: &Surroundings, layout: FileLayout) -> Result<Agent> {
    let Seat { control, sigchld, mut files, fixtures } = seat;
    let (reports, reporter) = family::pair()?;
    let recalls = Recalls::start(&setup, surroundings, layout, files.take_memory_link(), reporter)?;
    let terminal = TerminalChannel::open(setup.tty.clone())?;
    let (datagrams, mut guest_ends) = Datagrams::open(&take(&mut setup.datagrams))?;
    let channels = Channels::open(take(&mut setup.channels), &mut guest_ends)?;
    let listeners = Listeners::open(&take(&mut setup.listeners), &mut guest_ends)?;
    if let Some(pty) = terminal.pty() {
        guest_ends.extend(pty.external()?);
    }
    let freezer = Freezer::known(&setup.freezer);
    guest_ends.extend(file_ends);
    let parent = ParentLink::new(ancestors::start(&setup, terminal.pty(), guest_ends)?, Leaders::new(&setup));
    Ok(Agent {
        setup,
        control,
        parent,
        sigchld,
        terminal,
        channels,
        files,
        inbound: Inbound::default(),
        listeners,
        lookups: Default::default(),
        datagrams,
        processes: Processes::new(freezer.clone(), reports),
        freezer,
        migration: Migration::default(),
        proxies: Proxies::default(),
        recalls,
        fixtures,
        reuse: Reuse::Unwanted,
    })
}

impl Agent {
    /// Drops the components of the job. `None`: the seat ends with it.
    fn into_idle_seat(self) -> Option<Seat> {
        if self.reuse != Reuse::Announced {
            return None;
        }
        let Self { control, sigchld, files, fixtures, .. } = self;
        Some(Seat { control, sigchld, files, fixtures })
    }
}
