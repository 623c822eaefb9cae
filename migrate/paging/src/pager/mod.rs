//! The process that keeps this node from running out of memory by evicting pages of one user's jobs.
//!
//! | module | job |
//! |---|---|
//! | `orders` | answers `mosixd`, and shims that dump a process |
//! | `spaces` | the loop: what is done at which level of free memory; `timing` paces it |
//! | `space` | the far pages of one address space |
//! | `faults`, `read_ahead` | bring pages in |
//! | `eviction`, `mappings`, `queue` | take pages out |
//! | `tracer`, `roster` | find the processes of a job, and give them twins |
//! | `obstacle` | when a process must pause for the pager |
//! | `guard` | keeps processes from reading zeros if the pager dies |

mod eviction;
mod faults;
mod guard;
mod mappings;
mod obstacle;
mod orders;
mod queue;
mod read_ahead;
mod roster;
mod space;
mod spaces;
mod timing;
mod tracer;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_config::Config;
use mosix_protocol::paging::Role;
use mosix_protocol::streams::accept;
use mosix_wire::cluster::Identity;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{spawn_local, yield_now};

use self::orders::{Client, Pager};
use self::roster::Roster;
use self::spaces::Spaces;
use self::tracer::Tracer;
use crate::node::{self, Node};
use crate::store::{Lenders, Store};
use crate::twin::Twin;

/// The pager exits when it has had no job for so long.
const LINGER_TIME: Duration = Duration::from_secs(3);
/// The pager must get a CPU before the processes whose growth it watches.
const NICE: i32 = -15;

/// Never used again.
type SpaceId = u64;

/// Runs the pager of the user `uid` until all jobs have ended. This process must have one thread.
///
/// # Errors
/// It cannot start. A later error ends this process.
pub fn run(config: Config, identity: Identity, uid: u32) -> Result<()> {
    let _ = rustix::thread::set_name(c"mosix-pager");
    let _ = rustix::process::setpriority_process(None, NICE);
    mosix_sys::allocator::keep_memory_small();
    mosix_sys::allocator::map_large_blocks();
    // Unwinding would close the userfaultfds, which the guard needs.
    std::panic::set_hook(Box::new(|panic| fail(panic)));
    guard::start()?;
    node::runtime()?.block_on(async {
        let (socket, store, roster) = (Role::Pager(uid).socket(&config.state_dir), Store::start(), Roster::default());
        let dir = config.memory.dir.clone().unwrap_or_else(mosix_config::persistent_dir);
        if config.memory.disk_mib > 0
            && let Err(error) = store.add_disk(&dir, config.memory.disk_mib << 20)
        {
            tracing::warn!("cannot keep far pages in {} (memory.dir), so each needs two lenders: {error:#}", dir.display());
        }
        let ((create, created), (retire, retired)) = (unbounded_channel(), std::sync::mpsc::channel());
        let tracer = Tracer::new(uid, roster.clone(), create);
        std::thread::Builder::new().name("tracer".into()).spawn(move || tracer.run(&retired))?;
        let (spaces, lenders) = (RefCell::new(Spaces::new(roster, store, retire)), Lenders::start(Node::new(config, identity)?)?);
        let (pager, listener) = (Rc::new(Pager { uid, spaces, lenders, reported: Cell::new(Instant::now()) }), node::listen(&socket)?);
        let clients = async {
            loop {
                let stream = accept(&listener).await;
                spawn_local(Client::serve(pager.clone(), stream));
            }
        };
        tokio::select! { () = clients => {}, () = page(&pager, created) => {} }
        Ok(std::fs::remove_file(socket)?)
    })
}

/// Resolves when the pager is not needed any more.
async fn page(pager: &Rc<Pager>, mut created: UnboundedReceiver<Twin>) {
    let (store, mut needed) = (pager.spaces.borrow().store.clone(), Instant::now());
    loop {
        let pause = pager.spaces.borrow_mut().step().unwrap_or_else(|error| fail(&format!("{error:#}")));
        if !pager.spaces.borrow().is_idle() {
            needed = Instant::now();
        } else if needed.elapsed() >= LINGER_TIME && Rc::strong_count(pager) == 1 {
            return;
        }
        // Even a stream of faults must let the store's tasks run.
        yield_now().await;
        tokio::select! {
            biased;
            Some(twin) = created.recv() => pager.spaces.borrow_mut().new_twins.push(twin),
            () = poll_fn(|context| pager.spaces.borrow_mut().poll(context)) => {}
            () = std::future::ready(()), if pause.is_zero() => {}
            () = store.progress.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Exits without closing a descriptor.
fn fail(why: &dyn std::fmt::Display) -> ! {
    tracing::error!("the pager has failed, and its processes are lost: {why}");
    std::process::exit(1)
}
