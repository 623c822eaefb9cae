//! The command line of `pvm-bench zdtm`.

use std::path::{Path, PathBuf};

use clap::Args;
use mosix_lab::{Lab, StopFlag, default_run_dir};

use super::{Options, bad, run};
use crate::cluster::ConfigItem;
use crate::lab_args::unlimited_lab;
use crate::{Result, failed, folders, save_json};

/// CRIU's own tests, moved; beside it CRIU alone.
#[derive(Debug, Args)]
pub struct ZdtmArgs {
    /// Folder of the built suite
    #[arg(long)]
    suite: PathBuf,
    /// Moves of each test
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    hops: u32,
    /// Only tests whose name (static/NAME) contains this; several with commas between
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Tests at the same time
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=64))]
    jobs: u16,
    /// In a folder that only the first workstation has; one test at a time
    #[arg(long)]
    apart: bool,
    /// Workstations
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// A setting for all daemons, as in their configuration file: TABLE.KEY=VALUE; may be given again
    #[arg(long)]
    config: Vec<ConfigItem>,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Also write the list of tests that do not pass, with the reasons, as Markdown
    #[arg(long)]
    doc: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "zdtm")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// Starts a lab, runs the suite, prints, and takes the lab down.
///
/// # Errors
/// What [`run`] says; a result that cannot be written.
pub fn command(args: &ZdtmArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let nodes = usize::from(args.nodes);
    let work = run_dir.join(format!("{}-tests", args.id));
    let lab = unlimited_lab(&args.id, run_dir, nodes)?;
    let mut options = Options {
        suite: args.suite.clone(),
        hops: args.hops,
        only: args.only.clone(),
        jobs: usize::from(args.jobs),
        work,
        config: args.config.clone(),
    };
    if args.apart {
        separate(&lab, &mut options)?;
    }
    let report = run(&lab, &options, &stop)?;
    lab.down()?;
    save_json(&report, args.json.as_deref())?;
    if let Some(path) = &args.doc {
        write(path, &report.markdown())?;
    }
    print!("{}", report.text());
    Ok(())
}

/// Hides the tests' folder from all nodes but the first, which serves it.
fn separate(lab: &Lab, options: &mut Options) -> Result<()> {
    std::fs::create_dir_all(&options.work).map_err(failed("making the folder for the tests' files"))?;
    folders::make_private(lab.nodes().get(1..).unwrap_or_default(), &options.work)?;
    options.config.push(format!("files.home_trees=[{:?}]", options.work).parse().map_err(bad)?);
    // The folder is removed at the start, and each further job has another home.
    (options.work, options.jobs) = (options.work.join("apart"), 1);
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).map_err(failed(format!("writing {}", path.display())))
}
