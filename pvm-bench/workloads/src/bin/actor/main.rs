//! A team of processes that run single file, lock, mapping and stream operations on request, for `pvm-bench differential`.
//!
//! `actor WAIT_MS` forks three workers and prints their PIDs. Then each line `WHO VERB ARGUMENTS` of its input gets one line of answer.
//! `WHO` is a worker from 1 to 3, or 0 for the parent, which prepares and inspects the directory. An answer contains nothing that differs
//! between two correct runs. An operation waits for a stream for at most `WAIT_MS`.
//!
//! Worker N writes to the pipe `out`, which the next worker reads as `in`. Workers 1 and 2 share the socket pair `pair`.
//! All share four files, which are empty when a program begins: `shared`, the write-only `output`, and their appending kinds `journal` and `log`.

mod files;
mod parent;
mod streams;
mod sys;
mod worker;

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Seek, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result};

use parent::Parent;
use worker::Worker;

const WORKERS: usize = 3;

/// The parent's ends of the pipes to a worker.
struct Link {
    requests: PipeWriter,
    answers: BufReader<PipeReader>,
}

impl Link {
    fn ask(&mut self, request: &str) -> String {
        let mut answer = String::new();
        match self.requests.write_all(format!("{request}\n").as_bytes()).and_then(|()| self.answers.read_line(&mut answer)) {
            Ok(1..) => answer.trim_end().to_owned(),
            _ => "exited".into(),
        }
    }
}

fn main() -> Result<()> {
    let wait_ms = std::env::args().nth(1).and_then(|text| text.parse().ok()).context("usage: actor WAIT_MS")?;
    let (mut inherited, files) = (inherited_streams()?, shared_files()?);
    let (mut links, mut pids) = (Vec::new(), Vec::new());
    while !inherited.is_empty() {
        let mut own = inherited.remove(0);
        let ((input, requests), (answers, output)) = (io::pipe()?, io::pipe()?);
        let Some(pid) = sys::fork()? else {
            drop((inherited, links, requests, answers));
            let null = File::options().read(true).write(true).open("/dev/null")?;
            nix::unistd::dup2_stdin(&null).and_then(|()| nix::unistd::dup2_stdout(&null))?;
            drop(null);
            own.extend(files.into_iter().map(|(name, file)| (name, file.into())));
            return Ok(Worker::new(own, Duration::from_millis(wait_ms)).serve(input, output)?);
        };
        links.push(Link { requests, answers: BufReader::new(answers) });
        pids.push(pid.to_string());
    }
    println!("{}", pids.join(" "));
    let mut parent = Parent::default();
    for line in io::stdin().lines() {
        let line = line?;
        let (who, request) = line.split_once(' ').with_context(|| format!("`{line}` is not WHO VERB ARGUMENTS"))?;
        let answer = match who.parse::<usize>()?.checked_sub(1) {
            None => {
                files.iter().try_for_each(|(_, file)| file.set_len(0).and_then(|()| (&*file).rewind()))?;
                parent.run(request)
            }
            Some(index) => {
                let link = links.get_mut(index).with_context(|| format!("there is no worker {who}"))?;
                parent.relay(request, |request| link.ask(request))
            }
        };
        println!("{answer}");
    }
    Ok(())
}

fn shared_files() -> io::Result<Vec<(&'static str, File)>> {
    let open = |(name, reads, appends)| {
        Ok((name, File::options().read(reads).write(true).append(appends).custom_flags(libc::O_TMPFILE).open("/tmp")?))
    };
    [("shared", true, false), ("output", false, false), ("journal", true, true), ("log", false, true)].into_iter().map(open).collect()
}

/// The named descriptors of each worker.
fn inherited_streams() -> io::Result<Vec<Vec<(&'static str, OwnedFd)>>> {
    let mut all: Vec<Vec<_>> = (0..WORKERS).map(|_| Vec::new()).collect();
    for index in 0..WORKERS {
        let (reader, writer) = io::pipe()?;
        all[index].push(("out", writer.into()));
        all[(index + 1) % WORKERS].push(("in", reader.into()));
    }
    let (one, other) = UnixStream::pair()?;
    all[0].push(("pair", one.into()));
    all[1].push(("pair", other.into()));
    Ok(all)
}
