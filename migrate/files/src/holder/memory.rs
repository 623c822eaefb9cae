//! Passes the supervisor's calls on [shared memory](crate::memory) to home, in order with the guest's use of files.

use std::io::{self, BufReader};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};

use super::shared::Shared;
use super::shared_descriptors::delegation::wait_for;
use crate::lock;
use crate::memory::MemoryCall;
use crate::protocol::{Answer, Ask, NO_FILE, What, receive, send};
use crate::trees::nameless::Nameless;

/// Makes home keep these objects, and starts to serve the calls that come by `link`.
pub(super) fn attach(shared: &Arc<Shared>, objects: Vec<Nameless>, link: Option<Arc<UnixStream>>) -> io::Result<()> {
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
    std::thread::Builder::new().name("memory".into()).spawn(move || relay(&shared, &link)).map(drop)
}

/// Serves [`Ask`]s until the supervisor closes `link`.
fn relay(shared: &Arc<Shared>, link: &Arc<UnixStream>) {
    let (answers, mut questions) = (Arc::new(Mutex::new(link.clone())), BufReader::new(&**link));
    while let Ok(Ask { id, what, .. }) = receive(&mut questions) {
        let answers = answers.clone();
        // An error means that the supervisor has ended.
        let answer = move |result| drop(send(&mut &**lock(&answers), &Answer { id, result }));
        let What::Memory(call) = &what else { continue };
        let MemoryCall::Exchange(exchange) = **call else {
            shared.home.ask_then(NO_FILE, &what, answer);
            continue;
        };
        shared.flush_writes();
        if !exchange.acquires {
            shared.home.ask_then(NO_FILE, &what, answer);
            continue;
        }
        // Home makes the exchange before it reads the next question, so both share one round trip.
        let (tell, told) = channel();
        shared.home.ask_then(NO_FILE, &what, move |result| drop(tell.send(result)));
        wait_for(|done| shared.refresh_then(done));
        answer(told.recv().unwrap_or(Err(libc::EIO)));
    }
}
