//! Creates all that a guest needs besides its environment: helper processes, and the ends of its channels.

use std::mem::take;
use std::os::unix::net::UnixStream;

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{Setup, Trees};
use nix::sys::signal::Signal;
use nix::unistd::setsid;

use super::environment::Environment;
use super::{Agent, Reuse};
use crate::channels::Channels;
use crate::channels::terminal::TerminalChannel;
use crate::files::{Home, Replacements};
use crate::migration::Migration;
use crate::network::datagrams::Datagrams;
use crate::network::listener::Listeners;
use crate::order::inbound::Inbound;
use crate::processes::leaders::Leaders;
use crate::processes::parent_link::ParentLink;
use crate::processes::proxies::Proxies;
use crate::processes::{Processes, ancestors};
use crate::recall::{FileLayout, Recalls, Surroundings};

/// Init's main function. Several steps fork, so no thread may be started.
pub(crate) fn run(control: UnixStream, home: Home, mut setup: Setup, trees: Trees, mut surroundings: Surroundings) -> Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    setsid()?;
    let mut layout = FileLayout::of(&setup, &trees);
    let (mut environment, mut file_ends) = Environment::create(control, home, &mut setup, trees, surroundings.is_home())?;
    loop {
        let mut agent = start(environment, setup, file_ends, &mut surroundings, layout)?;
        agent.serve()?;
        let Some(idle) = agent.into_idle_environment() else { return Ok(()) };
        environment = idle;
        environment.clear()?;
        let Some((site, next, trees)) = environment.await_job()? else { return Ok(()) };
        (surroundings.site, layout, setup) = (Some(site), FileLayout::of(&next, &trees), next);
        surroundings.patcher.decode_own_library();
        file_ends = environment.admit(&mut setup)?;
    }
}

fn start(
    environment: Environment,
    mut setup: Setup,
    file_ends: Replacements,
    surroundings: &mut Surroundings,
    layout: FileLayout,
) -> Result<Agent> {
    let Environment { control, sigchld, mut files, fixtures } = environment;
    let (recalls, filter_socket) = Recalls::start(&setup, surroundings, layout, files.take_memory_link())?;
    let terminal = TerminalChannel::open(setup.tty.clone())?;
    let (datagrams, mut guest_ends) = Datagrams::open(&take(&mut setup.datagrams))?;
    let channels = Channels::open(take(&mut setup.channels), &mut guest_ends)?;
    let listeners = Listeners::open(&take(&mut setup.listeners), &mut guest_ends)?;
    if let Some(pty) = terminal.pty() {
        guest_ends.extend(pty.external()?);
    }
    let freezer = Freezer::known(&setup.freezer);
    let migration = Migration::start(&setup)?;
    guest_ends.extend(file_ends);
    guest_ends.extend(filter_socket);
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
        processes: Processes::new(freezer.clone()),
        freezer,
        migration,
        proxies: Proxies::default(),
        recalls,
        fixtures,
        reuse: Reuse::Unwanted,
    })
}

impl Agent {
    /// Drops the components of the job. `None`: the environment ends with it.
    fn into_idle_environment(self) -> Option<Environment> {
        if self.reuse != Reuse::Announced {
            return None;
        }
        let Self { control, sigchld, files, fixtures, .. } = self;
        Some(Environment { control, sigchld, files, fixtures })
    }
}
