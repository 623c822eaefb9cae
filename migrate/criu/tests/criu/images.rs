//! The generated types have all that a real CRIU writes.
//!
//! Needs root and CRIU; says `skipped: why` otherwise.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use mosix_criu::images::file::{Builder, Image, Kind};
use mosix_criu::images::messages::{Core, Fdinfo, File, Fs, Inventory, Mm, Pstree, RemapFilePath, TaskKobjIds, TtyInfo};
use mosix_criu::{DumpOptions, DumpRequest, Reply};
use prost::Message;

use crate::bed::{self, DEADLINE};

/// Has an alarm, a pending signal, a pipe, sockets, an eventfd, an epoll set, a pseudo-terminal and a deleted file. Its own name and that of the
/// file are not UTF-8.
const PROGRAM: &str = r#"
    use POSIX; use Socket;
    $0 = "\xff"; alarm 1000;
    sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGUSR1)); kill USR1 => $$;
    pipe(R, W) && socketpair(A, B, AF_UNIX, SOCK_STREAM, 0) && socket(U, AF_INET, SOCK_DGRAM, 0) or die;
    syscall(290, 0, 0) > 0 && syscall(291, 0) > 0 && sysopen(T, "/dev/ptmx", O_RDWR | O_NOCTTY) or die;
    open(F, ">", "\xfe") && unlink("\xfe") or die;
    syswrite(STDOUT, "ready\n"); sleep 1000;
"#;

fn encoded_again<M: Message + Default>(path: &Path, kind: Kind) -> Vec<u8> {
    let mut image = Builder::new(kind);
    Image::open(path, kind).unwrap().all::<M>().unwrap().iter().for_each(|record| image.add(record));
    image.finish()
}

#[test]
fn images_are_written_back_byte_for_byte() {
    let Some(criu) = bed::patched() else { return };
    let (cwd, images) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut command = Command::new("setsid");
    command.args(["perl", "-e", PROGRAM]).current_dir(cwd.path());
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let said = BufReader::new(child.stdout.as_mut().unwrap()).lines().next();
    let request = DumpRequest { pid: child.id().cast_signed(), images_dir: images.path(), external: &[], shell_job: false };
    let dumped = criu.dump(&request, &DumpOptions::default(), DEADLINE, &mut |_| Reply::Continue);
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(said.unwrap().unwrap(), "ready");
    dumped.unwrap();

    let mut seen = BTreeSet::new();
    for entry in fs::read_dir(images.path()).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name().into_string().unwrap())).unwrap();
        let kind = name.trim_end_matches(".img").trim_end_matches(|it: char| it == '-' || it.is_ascii_digit());
        let again = match kind {
            "core" => encoded_again::<Core>(&path, Kind::Core),
            "fdinfo" => encoded_again::<Fdinfo>(&path, Kind::Fdinfo),
            "files" => encoded_again::<File>(&path, Kind::Files),
            "fs" => encoded_again::<Fs>(&path, Kind::Fs),
            "ids" => encoded_again::<TaskKobjIds>(&path, Kind::Ids),
            "inventory" => encoded_again::<Inventory>(&path, Kind::Inventory),
            "mm" => encoded_again::<Mm>(&path, Kind::Mm),
            "pstree" => encoded_again::<Pstree>(&path, Kind::Pstree),
            "remap-fpath" => encoded_again::<RemapFilePath>(&path, Kind::RemapPath),
            "tty-info" => encoded_again::<TtyInfo>(&path, Kind::TtyInfo),
            _ => continue,
        };
        assert_eq!(again, fs::read(&path).unwrap(), "{name}");
        seen.insert(kind.to_owned());
    }
    assert_eq!(seen.len(), 10, "{seen:?}");
}
