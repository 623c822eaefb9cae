//! How a process writes to its memory is found out, and told by `explain`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use mosix_api::control::{MemoryRow, Reply, Request};
use mosix_lab::Lab;
use pvm_bench::cluster::find_criu;

use crate::bed::{Bed, eventually};

const BUFFER_BYTES: u64 = 32 << 20;

/// A program that fills a large buffer from a device, again and again.
fn copier(bed: &Bed, mark: &str, device: &str) -> mosix_lab::Child {
    let argv = ["dd".to_owned(), format!("if={device}"), "of=/dev/null".to_owned(), format!("bs={BUFFER_BYTES}"), "status=none".to_owned()];
    bed.start(bed.program(mark, argv.iter().map(Into::into).collect()))
}

fn memory(bed: &Bed, pid: i32) -> Result<MemoryRow, String> {
    match bed.ask(0, &Request::Explain { pid, cases: false }) {
        Ok(Reply::Explained(explained)) => {
            explained.memory.filter(|row| row.memory_bytes >= BUFFER_BYTES * 9 / 10).ok_or("its memory is not known".to_owned())
        }
        other => Err(format!("{other:?}")),
    }
}

#[test]
fn lab_what_a_process_writes_is_told() {
    let Some(bed) = Bed::boot("writes", 2, false) else { return };
    let changing = copier(&bed, "changing", "/dev/urandom");
    // What is written over and over with the same contents need not be sent again.
    let same = copier(&bed, "same", "/dev/zero");
    let row = eventually("changes are seen", || {
        let row = memory(&bed, changing.pid())?;
        if row.dirty_bytes_per_s > 0.0 && row.written_bytes > 0 { Ok(row) } else { Err(format!("{row:?}")) }
    });
    assert!(row.written_bytes <= row.memory_bytes && row.cost_s > 0.0, "{row:?}");
    eventually("nothing of the buffer changes", || {
        let row = memory(&bed, same.pid())?;
        if row.written_bytes < BUFFER_BYTES / 20 { Ok(()) } else { Err(format!("{row:?}")) }
    });
    bed.must_move(changing.pid(), "node2");
    eventually("who is away is not looked at here", || memory(&bed, changing.pid()).map_or(Ok(()), |row| Err(format!("{row:?}"))));
}

/// Each run of CRIU begins two seconds late.
#[test]
fn lab_what_slow_moves_cost_is_learnt() {
    let slow_criu = |lab: &Lab| {
        let program = lab.dir().join("slow-criu");
        let script = format!("#!/bin/sh\n[ \"$2\" = swrk ] && sleep 2\nexec {} \"$@\"\n", find_criu().unwrap().display());
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        vec![format!("programs.criu={}", program.display())]
    };
    let Some(bed) = Bed::boot_prepared("slow", 2, false, slow_criu) else { return };
    let (stays, moves) = (copier(&bed, "stays", "/dev/zero"), copier(&bed, "moves", "/dev/zero"));
    let cost_s = || eventually("its memory has been looked at", || memory(&bed, stays.pid())).whole_s;
    let assumed_s = cost_s();
    for target in ["node2", "home", "node2", "home"] {
        bed.must_move(moves.pid(), target);
    }
    let learnt_s = cost_s();
    assert!(learnt_s > assumed_s + 0.5, "{learnt_s} after {assumed_s}");
}
