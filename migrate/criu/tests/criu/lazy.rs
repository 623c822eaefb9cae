//! The pager without a restore. The lab tests of post-copy run it with one.

use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use crate::bed::DEADLINE;
use mosix_criu::lazy::{self, Filling, LazyError, PageSource, Request};

/// A source that never answers.
struct Silent((UnixStream, UnixStream));

impl AsFd for Silent {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.0.as_fd()
    }
}

impl PageSource for Silent {
    fn ask(&mut self, _: Request, _: bool) {}

    fn has_room(&self) -> bool {
        false
    }

    fn take_answers(&mut self) -> io::Result<Vec<(Request, Vec<u8>)>> {
        Ok(Vec::new())
    }
}

fn serve(dir: &Path, limit: Duration) -> Filling {
    let source = Box::new(Silent(UnixStream::pair().unwrap()));
    lazy::serve_remote(dir, &[], source, limit, Box::new(|_: BorrowedFd<'_>| Ok(()))).unwrap()
}

#[test]
fn who_gives_up_ends_the_server() {
    let dir = tempfile::tempdir().unwrap();
    drop(serve(dir.path(), DEADLINE));
    let filling = serve(dir.path(), Duration::from_millis(20));
    assert!(matches!(filling.join().unwrap_err().error, LazyError::Deadline(_)));
    // A stranger instead of CRIU.
    let filling = serve(dir.path(), DEADLINE);
    let mut stranger = UnixStream::connect(dir.path().join("lazy-pages.socket")).unwrap();
    stranger.write_all(&[1, 0, 0, 0, 7]).unwrap();
    assert!(matches!(filling.join().unwrap_err().error, LazyError::Io(_)));
}
