//! What a locked file costs: SQLite in a process that was moved in the middle of a transaction, beside the same in one that never moved.

use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write, pipe};
use std::path::{Path, PathBuf};

use clap::Args;
use mosix_api::control::Request;
use mosix_lab::{Child, Exec, Lab, Node, StopFlag, default_run_dir};
use nix::sys::signal::Signal;
use serde::Serialize;

use crate::cluster::{Cluster, ClusterSpec};
use crate::files::summary;
use crate::lab_args::unlimited_lab;
use crate::stats::upper_median;
use crate::{BenchError, Result, failed, save_json};

/// Makes a database of 3 MB with a cache of 10 pages, and takes a read lock on it. Answers each order with the seconds that it took; both end with the lock taken.
const PROGRAM: &str = r#"
import sqlite3, sys, time
base = sqlite3.connect(sys.argv[1], isolation_level=None)
base.executescript("""pragma cache_size = 10; create table t(id integer primary key, other, text);
    with recursive n(i) as (select 1 union all select i + 1 from n where i < 30000) insert into t select i, i * 7919 % 30000 + 1, printf('%090d', i) from n;
    begin; select count(*) from t""")
def query():
    for _ in range(4): assert base.execute("select count(b.text) from t a join t b on b.id = a.other").fetchall() == [(30000,)]
def transactions():
    base.execute("commit")
    for id in range(1, 2001): assert base.execute("select id from t where id = ?", (id,)).fetchall() == [(id,)]
    base.executescript("begin; select count(*) from t where id = 1")
for order in sys.stdin:
    begin = time.monotonic()
    globals()[order.strip()]()
    print(time.monotonic() - begin, flush=True)
"#;
/// Orders of the program, and what they are.
const TASKS: [(&str, &str); 2] = [("query", "a long query"), ("transactions", "2000 short reads")];

/// SQLite with a lock on its file: away and back home, beside a process that never moved
#[derive(Debug, Args)]
pub struct SqliteArgs {
    /// Rounds at each place; in each both processes do the same
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Folder for the lab's files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "sqlite")]
    id: String,
}

/// Seconds that a task took, one a round.
#[derive(Debug, Serialize)]
struct Row {
    task: &'static str,
    place: &'static str,
    unmoved: Vec<f64>,
    moved: Vec<f64>,
}

impl Row {
    /// Median over the rounds of moved by unmoved.
    fn ratio(&self) -> f64 {
        let ratios: Vec<f64> = self.moved.iter().zip(&self.unmoved).map(|(moved, unmoved)| moved / unmoved).collect();
        upper_median(&ratios).unwrap_or(f64::NAN)
    }
}

/// Starts a lab, measures, prints, and takes it down.
///
/// # Errors
/// If the lab, a move or the program fails.
pub fn command(args: &SqliteArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let lab = unlimited_lab(&args.id, run_dir, 2)?;
    let rows = measure(&lab, args.rounds, &stop)?;
    lab.down()?;
    println!("{:30} {:>22} {:>22} {:>7}", "median, least to most, ms", "never moved", "moved", "ratio");
    for row in &rows {
        println!(
            "{:30} {:>22} {:>22} {:7.2}",
            format!("{}, {}", row.task, row.place),
            summary(&row.unmoved),
            summary(&row.moved),
            row.ratio()
        );
    }
    save_json(&rows, args.json.as_deref())
}

fn measure(lab: &Lab, rounds: u32, stop: &StopFlag) -> Result<Vec<Row>> {
    lab.set_quota(false)?;
    let home = lab.nodes().first().ok_or_else(|| bad("the lab has no node"))?;
    let cluster = Cluster::boot(lab, &ClusterSpec { balance: false, ..ClusterSpec::default() }, stop)?;
    let dir = tempfile::tempdir().map_err(failed("making a folder"))?;
    let (mut unmoved, mut moved) = (Reader::start(home, &dir.path().join("unmoved"))?, Reader::start(home, &dir.path().join("moved"))?);
    let mut rows = Vec::new();
    for (target, place) in [("node2", "away"), (home.name.as_str(), "back home")] {
        cluster.ask(0, &Request::Migrate { pid: moved.child.pid(), target: target.into() })?;
        for (order, task) in TASKS {
            let mut row = Row { task, place, unmoved: Vec::new(), moved: Vec::new() };
            for _ in 0..rounds {
                stop.check()?;
                row.unmoved.push(unmoved.run(order)?);
                row.moved.push(moved.run(order)?);
            }
            rows.push(row);
        }
    }
    Ok(rows)
}

/// The running program. It ends with its connection.
struct Reader {
    child: Child,
    orders: PipeWriter,
    answers: BufReader<PipeReader>,
}

impl Reader {
    /// Returns when it has its lock.
    fn start(node: &Node, base: &Path) -> Result<Self> {
        let (stdin, orders) = pipe().map_err(failed("making a pipe"))?;
        let (answers, stdout) = pipe().map_err(failed("making a pipe"))?;
        let exec = Exec::new([Path::new("/usr/bin/python3"), "-c".as_ref(), PROGRAM.as_ref(), base]).cwd("/").stdin(stdin).stdout(stdout);
        let mut reader = Self { child: node.spawn(exec.signal_on_disconnect(Signal::SIGKILL))?, orders, answers: BufReader::new(answers) };
        reader.run(TASKS[0].0)?;
        Ok(reader)
    }

    /// Returns how many seconds it took.
    fn run(&mut self, order: &str) -> Result<f64> {
        let mut answer = String::new();
        self.orders.write_all(format!("{order}\n").as_bytes()).map_err(failed("asking the program"))?;
        self.answers.read_line(&mut answer).map_err(failed("waiting for the program"))?;
        answer.trim().parse().map_err(|_| bad(format!("`{order}` fails; it needs Debian's python3")))
    }
}

fn bad(why: impl Into<String>) -> BenchError {
    BenchError::Run { what: "measuring SQLite".into(), why: why.into() }
}
