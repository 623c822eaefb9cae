//! Passes the supervisor's calls on [shared memory](crate::memory) to home, in order with the guest's use of files.

use std::io::{self, BufReader};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};

use super::arrays::Loader;
use super::shared::Shared;
use super::shared_descriptors::delegation::wait_for;
use crate::lock;
use crate::memory::MemoryCall;
use crate::node_cache::Store;
use crate::protocol::{Answer, Ask, Done, NO_FILE, What, receive, send};
use crate::trees::nameless::Nameless;

/// Makes home keep these objects, and starts to serve the calls that come by `link`.
pub(super) fn attach(
    shared: &Arc<Shared>,
    objects: Vec<Nameless>,
    link: Option<Arc<UnixStream>>,
    store: Option<Arc<Store>>,
) -> io::Result<()> {
    let link = link.ok_or(io::ErrorKind::Unsupported)?;
    let (tell, told) = channel();
    for object in objects {
        let (tell, name) = (tell.clone(), String::from_utf8_lossy(&object.path).into_owned());
        let failed = move |errno| io::Error::other(format!("{name}: {}", io::Error::from_raw_os_error(errno)));
        shared
            .home
            .ask_then(NO_FILE, &What::Memory(Box::new(MemoryCall::Attach(object))), move |result| drop(tell.send(result.map_err(failed))));
    }
    drop(tell);
    told.into_iter().try_for_each(|result| result.map(drop))?;
    let shared = shared.clone();
    std::thread::Builder::new().name("memory".into()).spawn(move || relay(&shared, &link, Loader::new(shared.clone(), store))).map(drop)
}

/// Serves [`Ask`]s until the supervisor closes `link`.
fn relay(shared: &Arc<Shared>, link: &Arc<UnixStream>, mut loader: Loader) {
    let (answers, mut questions) = (Arc::new(Mutex::new(link.clone())), BufReader::new(&**link));
    while let Ok(Ask { id, what, .. }) = receive(&mut questions) {
        let answers = answers.clone();
        // An error means that the supervisor has ended.
        let answer = move |result| drop(send(&mut &**lock(&answers), &Answer { id, result }));
        let What::Memory(call) = &what else { continue };
        match &**call {
            MemoryCall::Load { stand_in, original, block } => answer(loader.load(stand_in, original, *block).map(Done::Count)),
            MemoryCall::Exchange(exchange) if exchange.acquires => {
                shared.flush_writes();
                // Home makes the exchange before it reads the next question, so both share one round trip.
                let exchanged = shared.home.begin(NO_FILE, &what);
                wait_for(|done| shared.refresh_then(done));
                answer(exchanged.recv().unwrap_or(Err(libc::EIO)));
            }
            call => {
                match call {
                    MemoryCall::Exchange(_) => shared.flush_writes(),
                    MemoryCall::Detach(object) => loader.forget(*object),
                    _ => {}
                }
                shared.home.ask_then(NO_FILE, &what, answer);
            }
        }
    }
}
