//! `pvm-bench compile`: a real C project, CRIU itself, built by `make` with many jobs in one workstation of several.
//!
//! Once everything runs there, once each compiler is started on the next workstation, which is what people do by hand, and once the daemons move the compilers while
//! they run. Only what is compiled is timed: the rest of the build (looking for libraries, generating code) has been done before, without speed limits, and its objects are
//! what all others are compared with. All workstations have the same file tree; with `--separate` a last build is in a folder that only the first one has.
//!
//! The daemons have the default periods, and run inside the quota. If distcc is installed, it builds the project, too.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use clap::Args;
use mosix_lab::{Exec, Lab, LabSpec, Node, StopFlag, default_run_dir, find_beside};
use nix::sys::signal::Signal;
use serde::Serialize;

use crate::cluster::{Cluster, ClusterSpec, tool_folders};
use crate::{BenchError, Result, USER, failed, folders, save_json};

/// Begins the names of the source's archive.
const ARCHIVE: &str = "criu_";
/// Where the compiled parts are that are timed.
const PART: &str = "criu";
/// What is built, without a library that not every machine has.
const TARGET: [&str; 2] = ["criu", "NO_GNUTLS=1"];
/// CRIU writes the time of its build into a header.
const BUILD_TIME: (&str, &str) = ("SOURCE_DATE_EPOCH", "1000000000");
/// Its objects may differ: they are compiled from preprocessed source.
const DISTCC: &str = "distcc";
const TICK: Duration = Duration::from_millis(50);
/// Of make, if a job ended without giving its token back.
const LOST_TOKEN: &str = "jobserver tokens";

/// `make` with many jobs in one workstation: alone, with its compilers started elsewhere in turn, and with compilers that are moved
#[derive(Debug, Args)]
pub struct CompileArgs {
    /// Jobs of make
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
    jobs: u32,
    /// Workstations
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// Speed of a workstation as a share of one core
    #[arg(long, default_value_t = 0.2)]
    speed: f64,
    /// Build once more, in a folder that only the first workstation has
    #[arg(long)]
    separate: bool,
    /// Leave out the builds without the daemons
    #[arg(long)]
    no_baseline: bool,
    /// Archive with CRIU's source [default: the one that the set-up has fetched]
    #[arg(long)]
    source: Option<PathBuf>,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "compile")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// One build.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// Who chose where compilers run.
    pub way: &'static str,
    /// From the start of make to its end.
    pub seconds: f64,
    /// Processes that were moved.
    pub moves: u64,
    /// Objects that were compiled.
    pub objects: usize,
    /// Those that are not what a build without a lab gives.
    pub different: Vec<String>,
}

/// Starts a lab, builds, prints, and takes it down.
///
/// # Errors
/// If there is no source, a build fails, or an object is not what it should be.
pub fn command(args: &CompileArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let project = Project::prepare(args, &run_dir.join(format!("{}-files", args.id)))?;
    let lab = Lab::up(&LabSpec { id: args.id.clone(), run_dir, nodes: args.nodes.into(), speed: args.speed, ..LabSpec::default() })?
        .with_failure_logs();
    let compiler = project.write_compiler(&lab)?;
    run(Command::new("chown").args(["--recursive", &format!("{USER}:{USER}")]).arg(&project.dir))?;
    let mut rows = Vec::new();
    if !args.no_baseline {
        rows.push(project.build(&lab, "all in one workstation", None, &stop)?);
        rows.push(project.build(&lab, "each on the next one", Some(&compiler), &stop)?);
        match Command::new("distccd").arg("--version").output() {
            Ok(_) => rows.push(project.build_by_distcc(&lab, &stop)?),
            Err(_) => println!("1 build skipped: distcc is not installed"),
        }
    }
    lab.set_quota(false)?;
    let cluster = Cluster::boot_inside_quota(&lab, &ClusterSpec::default(), &stop)?;
    let balanced = |way| -> Result<Row> {
        lab.set_quota(true)?;
        let row = project.build(&lab, way, None, &stop)?;
        lab.set_quota(false)?;
        Ok(Row { moves: cluster.migrations()?, ..row })
    };
    rows.push(balanced("moved by mosixd")?);
    if args.separate {
        folders::make_private(lab.nodes().get(1..).unwrap_or_default(), &project.dir)?;
        // The daemons start again, and count their moves from zero.
        cluster.configure(&lab, &[format!("files.home_trees=[{:?}]", project.dir).parse().map_err(bad)?], &stop)?;
        rows.push(balanced("moved, files from home")?);
    }
    drop(cluster);
    lab.down()?;
    println!("make -j{} in one of {} workstations, {} objects:", args.jobs, args.nodes, rows.first().map_or(0, |row| row.objects));
    for row in &rows {
        println!("  {:24} {:>7.1} s  {:>4} moves  {} objects differ", row.way, row.seconds, row.moves, row.different.len());
    }
    save_json(&rows, args.json.as_deref())?;
    let different: Vec<&str> = rows.iter().filter(|row| row.way != DISTCC).flat_map(|row| &row.different).map(String::as_str).collect();
    if different.is_empty() { Ok(()) } else { Err(bad(format!("not as built without a lab: {}", different.join(" ")))) }
}

/// The unpacked source.
struct Project {
    dir: PathBuf,
    jobs: u32,
    /// What a build without a lab gives, by path.
    objects: BTreeMap<PathBuf, Vec<u8>>,
}

impl Project {
    /// Unpacks and builds it.
    fn prepare(args: &CompileArgs, work: &Path) -> Result<Self> {
        let archive = args
            .source
            .clone()
            .or_else(find_source)
            .ok_or_else(|| bad("there is no source: run `cargo xtask setup`, or name it by --source"))?;
        let _ = fs::remove_dir_all(work);
        fs::create_dir_all(work).map_err(failed(format!("making {}", work.display())))?;
        run(Command::new("tar").arg("--extract").arg("--file").arg(&archive).args(["--strip-components=1", "--directory"]).arg(work))?;
        let mut project = Self { dir: work.to_owned(), jobs: args.jobs, objects: BTreeMap::new() };
        let jobs = std::thread::available_parallelism().map_or(1, usize::from);
        let log = File::create(work.join("log")).map_err(failed("writing a log"))?;
        let errors = log.try_clone().map_err(failed("writing a log"))?;
        eprintln!("building it once without a lab");
        // Not the MAKEFLAGS of a `make` around us.
        run(Command::new("make")
            .arg(format!("-j{jobs}"))
            .args(TARGET)
            .env(BUILD_TIME.0, BUILD_TIME.1)
            .env_remove("MAKEFLAGS")
            .current_dir(work)
            .stdout(log)
            .stderr(errors))?;
        project.objects = project.take_objects()?;
        Ok(project)
    }

    /// A compiler that runs on the next workstation each time.
    fn write_compiler(&self, lab: &Lab) -> Result<PathBuf> {
        let (path, next) = (self.dir.join("next-gcc"), self.dir.join("next"));
        fs::write(&next, "0\n").map_err(failed("writing a script"))?;
        let script = format!(
            "#!/bin/sh\n# Two at once may read the same number, which does no harm.\nread -r n <{next:?} || n=0\necho $((n + 1)) >{next:?}\nexec {program:?} --run-dir {run_dir:?} --id {id} exec node$((n % {nodes} + 1)) gcc \"$@\"\n",
            program = find_beside("mosix-lab")?,
            run_dir = lab.dir().parent().unwrap_or(Path::new("/")),
            id = lab.id(),
            nodes = lab.nodes().len(),
        );
        write_script(path, &script)
    }

    /// Builds with a `distccd` on each of the other workstations.
    fn build_by_distcc(&self, lab: &Lab, stop: &StopFlag) -> Result<Row> {
        let (home, others) = lab.nodes().split_first().ok_or_else(|| bad("the lab has no nodes"))?;
        let each = (self.jobs as usize).div_ceil(lab.nodes().len());
        let daemon = format!("distccd --daemon --no-detach --enable-tcp-insecure --log-file /dev/null --jobs {each} --allow {}", home.ip);
        let start = |node: &Node| node.spawn(Exec::new(daemon.split(' ')).cwd("/").signal_on_disconnect(Signal::SIGTERM));
        let _daemons = others.iter().map(start).collect::<mosix_lab::Result<Vec<_>>>()?;
        let hosts: Vec<String> = others.iter().map(|node| format!("{}/{each}", node.ip)).collect();
        let script =
            format!("#!/bin/sh\nDISTCC_DIR={:?} DISTCC_HOSTS='{} localhost/{each}' exec distcc gcc \"$@\"\n", self.dir, hosts.join(" "));
        self.build(lab, DISTCC, Some(&write_script(self.dir.join("distcc-gcc"), &script)?), stop)
    }

    /// Compiles everything again, by `make` in the first workstation.
    fn build(&self, lab: &Lab, way: &'static str, compiler: Option<&Path>, stop: &StopFlag) -> Result<Row> {
        let home = lab.nodes().first().ok_or_else(|| bad("the lab has no nodes"))?;
        let mut argv: Vec<String> = ["sh", "-c", "exec \"$@\" >log 2>&1", "sh", "make"].map(str::to_owned).to_vec();
        argv.push(format!("-j{}", self.jobs));
        argv.extend(TARGET.map(str::to_owned));
        argv.extend(compiler.map(|compiler| format!("CC={}", compiler.display())));
        // The compiler's temporary files are in the same folder, shared or not.
        let exec =
            Exec::new(argv).cwd(&self.dir).env("TMPDIR", &self.dir).env(BUILD_TIME.0, BUILD_TIME.1).signal_on_disconnect(Signal::SIGKILL);
        eprintln!("{way}");
        let started = Instant::now();
        let mut make = home.spawn(exec.run_as(USER, USER))?;
        let status: ExitStatus = loop {
            stop.check()?;
            if let Some(status) = make.wait_for(Some(TICK))? {
                break status;
            }
        };
        let seconds = started.elapsed().as_secs_f64();
        let said = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
        if !status.success() || said.contains(LOST_TOKEN) {
            let last: Vec<&str> = said.lines().rev().take(5).collect();
            return Err(bad(format!(
                "{way}: make ended with {status} and said:\n{}",
                last.into_iter().rev().collect::<Vec<_>>().join("\n")
            )));
        }
        let objects = self.take_objects()?;
        let differs = |path: &&PathBuf| objects.get(*path) != self.objects.get(*path);
        let different = self.objects.keys().chain(objects.keys().filter(|path| !self.objects.contains_key(*path))).filter(differs);
        let different = different.map(|path| path.display().to_string()).collect();
        Ok(Row { way, seconds, moves: 0, objects: objects.len(), different })
    }

    /// Removes the objects, so that they must be compiled again.
    fn take_objects(&self) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
        let (mut found, mut folders) = (BTreeMap::new(), vec![self.dir.join(PART)]);
        while let Some(folder) = folders.pop() {
            let entries = fs::read_dir(&folder).map_err(failed(format!("reading {}", folder.display())))?;
            for path in entries.flatten().map(|entry| entry.path()) {
                if path.is_dir() && !path.is_symlink() {
                    folders.push(path);
                } else if path.extension().is_some_and(|ending| ending == "o") {
                    let contents = fs::read(&path).and_then(|contents| fs::remove_file(&path).map(|()| contents));
                    found.insert(path.clone(), contents.map_err(failed(format!("taking {}", path.display())))?);
                }
            }
        }
        Ok(found)
    }
}

fn write_script(path: PathBuf, text: &str) -> Result<PathBuf> {
    fs::write(&path, text)
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o755)))
        .map_err(failed("writing a script"))?;
    Ok(path)
}

/// What the set-up has fetched.
fn find_source() -> Option<PathBuf> {
    let is_it = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(ARCHIVE));
    tool_folders().find_map(|tools| fs::read_dir(tools.join("download")).ok()?.flatten().map(|entry| entry.path()).find(is_it))
}

fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let status = command.status().map_err(failed(format!("starting {name}")))?;
    if status.success() { Ok(()) } else { Err(bad(format!("{name} ended with {status}"))) }
}

fn bad(why: impl Into<String>) -> BenchError {
    BenchError::Run { what: "compiling a project".into(), why: why.into() }
}
