//! What the use of home's folders costs a process that runs where they are not, beside the same at home.

use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write, pipe};
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Lab, Node, StopFlag, default_run_dir};
use nix::sys::signal::Signal;
use serde::Serialize;

use crate::cluster::{Cluster, ClusterSpec};
use crate::lab_args::unlimited_lab;
use crate::stats::extremes_and_median;
use crate::{BenchError, Result, failed, folders, save_json};

/// 1000 text files in 40 folders, a repository with them, a program of ten files, and a large file.
/// Git reads files again that are as old as what it knows of them.
const MAKE_TREE: &str = r#"mkdir /srv/tree && cd /srv/tree
for folder in $(seq 40); do mkdir $folder; for file in $(seq 25); do seq $file 1500 >$folder/$file; done; done
find . -exec touch -d '1 minute ago' {} +
git init -q . && git add . && git -c user.name=a -c user.email=a@b commit -qm all
for part in $(seq 10); do printf '#include <stdio.h>\nint part%s(void) { return printf("%%d", %s); }\n' $part $part >part$part.c; done
printf 'int main(void) { return 0; }\n' >main.c
printf 'program: $(patsubst %%.c,%%.o,$(wildcard *.c))\n\t$(CC) -o $@ $^\n' >Makefile
tar -cf /srv/tree.tar 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32 33 34 35 36 37 38 39 40
head -c 100000000 /dev/urandom >/srv/large"#;
/// Each in a copy of the tree that the process has not seen yet.
const TASKS: [(&str, &str); 8] = [
    ("find, 1000 files", "find . -type f -size +1"),
    ("grep -r, 1000 files", "grep -r nowhere [0-9]* || :"),
    ("git status, 1000 files", "git -c core.checkStat=minimal -c core.trustctime=false status"),
    ("tar -x, 1000 files", "rm -rf new && mkdir new && tar -xf /srv/tree.tar -C new"),
    ("make, 11 files", "make -B"),
    ("read 100 MB", "cat large"),
    ("write 100 MB", "dd if=/dev/zero of=written bs=1M count=100 conv=notrunc"),
    ("20,000 lines to a log", r#"perl -e 'open F, ">>log"; syswrite F, "a line\n" for 1..20000'"#),
];

/// What a program at home does in a folder that the process which is away has looked into, or not.
const WORK_IN: [(&str, &str); 2] = [("2000 files, made at home", "unseen"), ("  in a folder also used away", "seen")];
/// Of these in a round.
const PAIRS: u32 = 10;
const WORK: &str = r#"perl -e 'for (1..2000) { open F, ">$_"; close F; rename $_, "new$_"; unlink "new$_" }'"#;

/// Common commands in a folder that only home has, run at home and by a process that is away
#[derive(Debug, Args)]
pub struct FilesArgs {
    /// Rounds; in each all commands are run at home and away
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// As the user with this number [default: root, for whom the kernel remembers no names]
    #[arg(long)]
    uid: Option<u32>,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Folder for the lab's files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "files")]
    id: String,
}

/// Seconds that a command took, one a round.
#[derive(Debug, Default, Serialize)]
struct Row {
    command: &'static str,
    home: Vec<f64>,
    /// In a folder that the process had not seen yet.
    first: Vec<f64>,
    again: Vec<f64>,
}

/// Starts a lab, measures, prints, and takes it down.
///
/// # Errors
/// If the lab, a move or a command fails.
pub fn command(args: &FilesArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let lab = unlimited_lab(&args.id, run_dir, 2)?;
    let rows = measure(&lab, args, &stop)?;
    lab.down()?;
    println!("{:24} {:>22} {:>22} {:>22}", "median, least to most, ms", "at home", "away, first time", "away, again");
    for Row { command, home, first, again } in &rows {
        println!("{command:24} {:>22} {:>22} {:>22}", summary(home), summary(first), summary(again));
    }
    save_json(&rows, args.json.as_deref())
}

pub(crate) fn summary(seconds: &[f64]) -> String {
    let spread = extremes_and_median(seconds.iter().map(|seconds| seconds * 1e3));
    spread.map(|(least, median, most)| format!("{median:.0}, {least:.0} to {most:.0}")).unwrap_or_default()
}

fn measure(lab: &Lab, args: &FilesArgs, stop: &StopFlag) -> Result<Vec<Row>> {
    lab.set_quota(false)?;
    let home = lab.nodes().first().ok_or_else(|| bad("the lab has no nodes"))?;
    folders::make_private(lab.nodes(), "/srv".as_ref())?;
    let cluster = Cluster::boot(lab, &ClusterSpec { balance: false, ..ClusterSpec::default() }, stop)?;
    let (mut near, mut far) = (Shell::start(home, args.uid)?, Shell::start(home, args.uid)?);
    near.run(MAKE_TREE)?;
    match cluster.ask(0, &Request::Migrate { pid: far.leader.pid(), target: "node2".into() })? {
        Reply::Moved(_) => {}
        other => return Err(bad(format!("the shell did not move: {other:?}"))),
    }
    let mut rows = TASKS.map(|(command, _)| Row { command, ..Row::default() });
    for _ in 0..args.rounds {
        for (row, (_, task)) in rows.iter_mut().zip(TASKS) {
            stop.check()?;
            let renew = "cd /srv && rm -rf near far && cp -a tree near && cp -a tree far && cp large near && cp large far";
            near.run(renew)?;
            near.run(&format!("cd /srv/near && {task}"))?;
            row.home.push(near.run(task)?);
            row.first.push(far.run(&format!("cd /srv/far && {task}"))?);
            row.again.push(far.run(task)?);
            far.run("cd /")?;
        }
    }
    let mut rows = Vec::from(rows);
    let mut work = WORK_IN.map(|(command, folder)| (Row { command, ..Row::default() }, folder));
    for _ in 0..args.rounds * PAIRS {
        stop.check()?;
        near.run("cd /srv && rm -rf seen unseen && mkdir seen unseen")?;
        far.run("ls -l /srv/seen")?;
        // Each is the first one half of the time.
        work.reverse();
        for (row, folder) in &mut work {
            row.home.push(near.run(&format!("cd /srv/{folder} && {WORK}"))?);
        }
    }
    rows.extend(work.into_iter().map(|(row, _)| row));
    Ok(rows)
}

/// A shell that runs what it is told. It ends with its connection.
struct Shell {
    leader: Child,
    orders: PipeWriter,
    answers: BufReader<PipeReader>,
}

impl Shell {
    fn start(node: &Node, uid: Option<u32>) -> Result<Self> {
        const SERVE: &str = r#"while read -r line; do eval "$line" </dev/null >/dev/null 2>&1; echo $?; done"#;
        let (stdin, orders) = pipe().map_err(failed("making a pipe"))?;
        let (answers, stdout) = pipe().map_err(failed("making a pipe"))?;
        let exec = Exec::new(["sh", "-c", SERVE]).cwd("/").stdin(stdin).stdout(stdout);
        let exec = if let Some(uid) = uid { exec.run_as(uid, uid) } else { exec };
        Ok(Self { leader: node.spawn(exec.signal_on_disconnect(Signal::SIGKILL))?, orders, answers: BufReader::new(answers) })
    }

    /// Returns how many seconds it took.
    fn run(&mut self, command: &str) -> Result<f64> {
        let (begin, mut status) = (Instant::now(), String::new());
        let line = command.replace('\n', ";");
        self.orders.write_all(format!("{line}\n").as_bytes()).map_err(failed("asking a shell"))?;
        self.answers.read_line(&mut status).map_err(failed("waiting for a shell"))?;
        if status.trim() == "0" { Ok(begin.elapsed().as_secs_f64()) } else { Err(bad(format!("`{command}` fails: {status}"))) }
    }
}

fn bad(why: impl Into<String>) -> BenchError {
    BenchError::Run { what: "measuring the use of files".into(), why: why.into() }
}
