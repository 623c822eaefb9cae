//! Corners of the kernel's interfaces in which a served tree must behave as home's own does.

use super::*;

pub(super) fn refresh(orders: &mut Orders) {
    orders.refresh().unwrap();
    orders.is_refreshed(Duration::from_secs(20)).unwrap();
}

pub(super) fn read_write() -> OpenOptions {
    File::options().read(true).write(true).clone()
}

/// Replaces the first bytes of a file through a shared mapping.
pub(super) fn write_mapped(file: &File, bytes: &[u8]) {
    // SAFETY: the mapping is new, as long as `bytes`, within the file, and not used after it is unmapped.
    unsafe {
        let memory = libc::mmap(std::ptr::null_mut(), bytes.len(), libc::PROT_WRITE, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_ne!(memory, libc::MAP_FAILED);
        memory.cast::<u8>().copy_from(bytes.as_ptr(), bytes.len());
        assert_eq!(libc::munmap(memory, bytes.len()), 0);
    }
}

#[test]
fn a_write_through_a_mapping_at_home_is_seen() {
    let Some(Served { home, guest, mut orders, fence: _fence, dir: _dir }) = serve() else { return };
    fs::write(home.join("file"), "old").unwrap();
    for text in ["one", "two"] {
        fs::read(guest.join("file")).unwrap();
        write_mapped(&read_write().open(home.join("file")).unwrap(), text.as_bytes());
        refresh(&mut orders);
        assert_eq!(fs::read_to_string(guest.join("file")).unwrap(), text);
    }
}

#[test]
fn a_file_that_was_opened_to_append_can_be_written_in_place() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    fs::write(home.join("file"), "........").unwrap();
    let mut file = File::options().read(true).append(true).open(guest.join("file")).unwrap();
    write_mapped(&file, b"map");
    file.write_all(b"end").unwrap();
    rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::empty()).unwrap();
    file.write_all_at(b"at", 4).unwrap();
    drop(file);
    assert_eq!(fs::read_to_string(home.join("file")).unwrap(), "map.at..end");
    // An append-only file, where the file system has such.
    let file = File::open(home.join("file")).unwrap();
    let Ok(flags) = rustix::fs::ioctl_getflags(&file) else { return };
    if rustix::fs::ioctl_setflags(&file, flags | rustix::fs::IFlags::APPEND).is_ok() {
        let appended = File::options().append(true).open(guest.join("file")).and_then(|mut file| file.write_all(b"!"));
        rustix::fs::ioctl_setflags(&file, flags).unwrap();
        appended.unwrap();
        assert_eq!(fs::read_to_string(home.join("file")).unwrap(), "map.at..end!");
    }
}

/// A file system on a folder; unmounted when dropped.
struct Mounted(PathBuf);

impl Mounted {
    fn new(folder: PathBuf, arguments: &str) -> Option<Self> {
        fs::create_dir(&folder).unwrap();
        let mut mount = Command::new("mount");
        mount.args(arguments.split(' ')).arg(&folder).status().is_ok_and(|status| status.success()).then(|| Self(folder))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
    }
}

#[test]
fn a_listing_goes_on_from_a_position_that_was_taken_at_home() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    // Positions of tmpfs fall.
    let Some(spool) = Mounted::new(home.join("spool"), "-t tmpfs none") else { return println!("skipped: no tmpfs") };
    (0..2500).for_each(|name| fs::write(spool.0.join(name.to_string()), "").unwrap());
    let mut position = 0;
    for entry in rustix::fs::Dir::new(File::open(&spool.0).unwrap()).unwrap().skip(2).take(100) {
        let entry = entry.unwrap();
        position = entry.offset();
        fs::remove_file(spool.0.join(entry.file_name().to_str().unwrap())).unwrap();
    }
    let mut folder = File::open(guest.join("spool")).unwrap();
    folder.seek(SeekFrom::Start(position.cast_unsigned())).unwrap();
    let mut rest = rustix::fs::Dir::new(folder).unwrap();
    assert_eq!(rest.by_ref().map(Result::unwrap).count(), 2400);
    rest.rewind();
    assert_eq!(rest.map(Result::unwrap).count(), 2402);
}

#[test]
fn changes_are_seen_on_two_file_systems_whose_files_have_the_same_handles() {
    let Some(Served { home, guest, mut orders, fence: _fence, dir }) = serve() else { return };
    let mount = |name: &str| {
        let image = dir.path().join(name);
        File::create(&image).unwrap().set_len(8 << 20).unwrap();
        Command::new("mkfs.ext4").arg("-q").arg(&image).status().ok().filter(|status| status.success())?;
        Mounted::new(home.join(name), &format!("-o loop {}", image.display()))
    };
    let names = ["one", "other"];
    let [Some(_one), Some(_other)] = names.map(mount) else { return println!("skipped: no ext4 on loop devices") };
    assert!(names.iter().all(|name| !guest.join(name).join("new").exists()));
    for name in names {
        fs::write(home.join(name).join("new"), name).unwrap();
        refresh(&mut orders);
        assert_eq!(fs::read_to_string(guest.join(name).join("new")).unwrap(), name);
    }
}

#[test]
fn a_write_by_a_new_name_in_another_folder_is_seen() {
    let Some(Served { home, guest, mut orders, fence: _fence, dir }) = serve() else { return };
    ["read", "listed"].iter().for_each(|name| fs::write(home.join(name), "old").unwrap());
    assert_eq!(shell(&guest, "cat read; stat -c %s listed"), "old3\n");
    // Until home has closed it.
    std::thread::sleep(Duration::from_millis(100));
    shell(dir.path(), "for name in read listed; do ln home/$name $name; printf 'new and longer' >$name; done");
    refresh(&mut orders);
    assert_eq!(shell(&guest, "stat -c %h read; cat read listed"), "2\nnew and longernew and longer");
}

#[test]
fn a_file_that_home_keeps_replacing_is_always_whole() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    let publish = move |step: usize| {
        fs::write(home.join("next"), format!("{step:08}").repeat(step % 7 * 300 + 1)).unwrap();
        fs::rename(home.join("next"), home.join("state")).unwrap();
    };
    publish(0);
    let publisher = std::thread::spawn(move || {
        for step in 1..600 {
            publish(step);
            std::thread::sleep(Duration::from_micros(step as u64 % 10 * 700));
        }
    });
    let mut last = 0;
    while !publisher.is_finished() {
        let text = fs::read_to_string(guest.join("state")).unwrap();
        let step: usize = text[..8].parse().unwrap();
        assert!(step >= last && text == text[..8].repeat(step % 7 * 300 + 1), "{step} after {last}, {} bytes", text.len());
        last = step;
    }
    assert!(last > 0);
}

#[test]
fn a_program_can_be_run_at_home_as_soon_as_it_has_its_name() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    for round in 0..200 {
        let mut file = File::options().write(true).create_new(true).mode(0o755).open(guest.join("next")).unwrap();
        file.write_all(b"#!/bin/sh\n").unwrap();
        drop(file);
        fs::rename(guest.join("next"), guest.join("program")).unwrap();
        assert!(Command::new(home.join("program")).status().is_ok_and(|status| status.success()), "round {round}");
    }
}
