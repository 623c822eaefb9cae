//! Claims on files that the guest maps shared. Here "coming home" is closing the file.

use std::os::fd::AsFd;
use std::sync::mpsc::{Receiver, channel};

use mosix_files::trees::claim_mapping;

use super::*;

const PATIENCE: Duration = Duration::from_secs(20);

/// Also returns the reasons for which the guest is called home.
fn serve_guarded() -> Option<(Served, Receiver<String>)> {
    let (held, (tell, calls)) = (Arc::new(Held::default()), channel());
    held.on_opener(move |why| drop(tell.send(why)));
    let served = serve_group(std::process::id() as i32, false, held)?;
    let probe = File::create(served.home.join("probe")).unwrap();
    mosix_files::OpenGate::close(&probe, Vec::new(), || ()).inspect_err(|error| println!("skipped: no gates here: {error}")).ok()?;
    fs::write(served.home.join("file"), "old").unwrap();
    Some((served, calls))
}

fn open(folder: &Path, writes: bool) -> File {
    File::options().read(true).write(writes).open(folder.join("file")).unwrap()
}

#[test]
fn whoever_opens_a_mapped_file_waits_until_the_guest_has_given_it_up() {
    let Some((Served { home, guest, orders: _orders, fence: _fence, dir: _dir }, calls)) = serve_guarded() else { return };
    let (first, second) = (open(&guest, true), open(&guest, false));
    let other = open(&home, false);
    assert!(!claim_mapping(first.as_fd(), true).unwrap());
    assert!(!claim_mapping(first.as_fd(), false).unwrap(), "it could be made writable");
    drop(other);
    assert!(claim_mapping(first.as_fd(), true).unwrap());
    drop(open(&guest, true));
    assert!(calls.try_recv().is_err(), "the guest itself passes");
    let reader = std::thread::spawn(move || fs::read_to_string(home.join("file")).unwrap());
    assert!(calls.recv_timeout(PATIENCE).unwrap().contains("/home/file"));
    first.write_all_at(b"new", 0).unwrap();
    drop(first);
    std::thread::sleep(Duration::from_millis(100));
    assert!(!reader.is_finished());
    drop(second);
    assert_eq!(reader.join().unwrap(), "new");
}

#[test]
fn a_read_only_mapping_keeps_out_only_writers() {
    let Some((Served { home, guest, orders: _orders, fence: _fence, dir: _dir }, calls)) = serve_guarded() else { return };
    let (file, _reader, writer) = (open(&guest, false), open(&home, false), open(&home, true));
    assert!(!claim_mapping(file.as_fd(), false).unwrap());
    drop(writer);
    assert!(claim_mapping(file.as_fd(), false).unwrap());
    drop(open(&home, false));
    assert!(calls.try_recv().is_err());
    let writer = std::thread::spawn(move || open(&home, true));
    calls.recv_timeout(PATIENCE).unwrap();
    assert!(!writer.is_finished());
    drop(file);
    writer.join().unwrap();
}

#[test]
fn locks_are_not_handed_to_another_node_than_home() {
    let Some(Served { home, guest, mut orders, fence: _fence, dir: _dir }) = serve() else { return };
    let (file, own) = (File::create(guest.join("file")).unwrap(), [std::process::id() as i32]);
    orders.hand_over_locks(&own).unwrap();
    file.lock().unwrap();
    let why = orders.hand_over_locks(&own).unwrap_err().to_string();
    assert!(why.contains("/file, which is locked, or deleted and shared: the process can move when it has released the file"), "{why}");
    assert!(open(&home, false).try_lock().is_err());
}
