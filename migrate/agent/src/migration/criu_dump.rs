//! Runs CRIU's dump, for a whole guest or for a split, and resumes the processes if the move is aborted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_criu::freezer::{Freezer, Held, Moment, dump_and_hold};
use mosix_criu::images::processes_in;
use mosix_criu::{Criu, DumpOptions, DumpRequest, GHOST_LIMIT_BYTES, Skeleton};
use mosix_files::trees::locked_file;
use mosix_protocol::agent::{Setup, SkeletonSpec};
use mosix_transfer::failure::{FirstError, classify};

use crate::processes::cgroups::join_cgroups;
use crate::processes::descendants;
use crate::recall;
use crate::recall::departure::{self, Departure};
use crate::recall::kills::Requests;

/// In the image directory: the children of init that CRIU dumps along (patch 0027).
const ORPHANS: &str = "orphans";
/// In the image directory: CRIU may leave out the kernel's worker threads of io_uring (patch 0028).
const DROP_IO_WORKERS: &str = "drop-io-workers";

/// Dumps the guest into `images_dir`; it stays frozen. `beside` may veto. For `kills` see [`Departure::begin`].
pub(crate) fn dump(
    setup: &Setup,
    freezer: &Freezer,
    external: &[String],
    images_dir: &str,
    skeleton: Option<&SkeletonSpec>,
    kills: Option<&Requests>,
    beside: &mut dyn FnMut(Moment) -> Result<()>,
) -> Result<Held> {
    let common = DumpOptions {
        // A slow move home is better than a call that fails.
        ghost_limit_bytes: Some(if recall::is_wanted() { u32::MAX } else { GHOST_LIMIT_BYTES }),
        no_breakpoints: true,
        tcp_established: setup.network.is_some(),
        ..DumpOptions::default()
    };
    let options = skeleton.map_or(common, |spec| without_memory(spec, common));
    let objects = mosix_shm::departure::listed(Path::new(images_dir))?.into_iter().map(|object| object.key);
    let external: &Vec<String> = &external.iter().cloned().chain(objects).collect();
    let request = DumpRequest { pid: setup.pid, images_dir: Path::new(images_dir), external, shell_job: setup.is_shell_job() };
    let orphans: Vec<u8> = descendants::orphans(setup.pid, &freezer.members()).into_iter().flat_map(i32::to_ne_bytes).collect();
    if !orphans.is_empty() {
        std::fs::write(Path::new(images_dir).join(ORPHANS), orphans).context("cannot list its orphans")?;
    }
    let aside: Vec<PathBuf> = setup.dump_cgroups.iter().map(PathBuf::from).collect();
    let deadline = Duration::from_millis(setup.criu_deadline_ms);
    let (mut veto, mut lent) = (FirstError::default(), None::<Departure>);
    let beside: &mut dyn FnMut(Moment) -> Result<(), String> = &mut |moment| {
        let (dir, members) = (Path::new(images_dir), || freezer.members());
        let agreed = match (moment, &lent) {
            (Moment::Before, _) => beside(moment).and_then(|()| Departure::begin(members(), kills)).map(|begun| lent = begun),
            (Moment::Held { .. }, Some(lent)) => lent.complete_images(dir).and_then(|()| beside(Moment::Held { since: lent.since })),
            _ => beside(moment),
        };
        agreed.map_err(|error| veto.keep(classify(&error)))
    };
    let result = dump_and_hold(&Criu::at(crate::files::node_files::criu()), &request, &options, freezer, &aside, deadline, beside);
    if result.is_err() {
        departure::take_back(freezer.members())?;
        join_cgroups(setup, &freezer.members())?;
    }
    result.map_err(|error| veto.take(classify(&error.into())).into())
}

/// For the dump of a whole guest, whose processes are killed afterwards. One that is to become a stub must not have such a thread, which cannot be made to exit.
pub(crate) fn drop_io_workers(freezer: &Freezer, images_dir: &str) -> Result<()> {
    if freezer.members().into_iter().any(mosix_eligibility::io_uring::is_used_by) {
        std::fs::write(Path::new(images_dir).join(DROP_IO_WORKERS), []).context("cannot write to the image directory")?;
    }
    Ok(())
}

fn without_memory<'a>(spec: &'a SkeletonSpec, common: DumpOptions<'a>) -> DumpOptions<'a> {
    DumpOptions {
        skeleton: Some(Skeleton::Private),
        trust: Some(Path::new(&spec.trust)),
        smaps: Some(Path::new(&spec.smaps)),
        kerndat: Some(Path::new(&spec.kerndat)),
        ..common
    }
}

/// An orphan is not in the images, and would be lost, if its parent has only just ended.
pub(crate) fn all_are_dumped(freezer: &Freezer, images_dir: &str) -> Result<()> {
    let (here, dumped) = (freezer.members().len(), processes_in(Path::new(images_dir))?.len());
    if here != dumped {
        bail!("CRIU has dumped {dumped} of its {here} processes: the parent of one has just ended");
    }
    Ok(())
}

/// Home has the locks in its trees for this node; a process that is split off cannot take them along.
pub(crate) fn has_no_locks(freezer: &Freezer) -> Result<()> {
    if let Some(path) = locked_file(&freezer.members()) {
        bail!(
            "the process has locked {path}, or shares it after its deletion, and the file stays at home: the process can move when it has released the file"
        );
    }
    Ok(())
}

/// mosix-shim has gone when the copy may be started any moment. The original must not run beside it, not even until it ends with this agent.
pub(crate) fn end_held() -> ! {
    eprintln!("mosix-agent: mosix-shim has disconnected after receiving everything needed to start the process elsewhere");
    std::process::exit(1)
}

/// The hop was given up: the guest goes on here.
pub(crate) fn resume(setup: &Setup, freezer: &Freezer) -> Result<()> {
    // Better without its bounds than not at all.
    if let Err(error) = join_cgroups(setup, &freezer.members()) {
        eprintln!("mosix-agent: {error:#}");
    }
    departure::take_back(freezer.members())?;
    freezer.thaw().context("the guest stays frozen")
}
