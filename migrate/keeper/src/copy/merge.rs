//! The operations on a destination: each scans it, makes a plan, and applies that.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use mosix_api::stored::manifest::{Contents, Entries, Manifest, Name, contents_of};
use rustix::process::geteuid;

use crate::copy::apply::{Staged, Update, create_file};
use crate::copy::plan::{self, Plan, Step};
use crate::copy::tree::{Scan, inode};
use crate::copy::workspace::{INCOMPLETE, Workspace};
use crate::copy::{Bundle, Tree, change};

/// Treatment of the files that the destination has. A [vacant](Tree::is_vacant) one gets the whole tree under each rule.
#[derive(Debug, Clone, Copy)]
pub enum Rule<'a> {
    /// A file with other contents is a [`crate::copy::Conflict`].
    Add,
    /// They stay.
    KeepAll,
    /// Those that are older than the bundle's are replaced.
    KeepNewer,
    /// The destination is the original, and gets the job's changes.
    Merge {
        /// The time of the first copy in ms since 1970, for a history that is not exact.
        taken_ms: u64,
        /// The job's name. The files that it has deleted are saved as `deleted-by-JOB.tar`.
        job: &'a str,
    },
}

/// The result of [`unpack`].
#[derive(Debug)]
pub struct Outcome {
    /// The number of files and directories that were created or replaced.
    pub written: usize,
    /// Owners, permissions and hard links that could not be preserved.
    pub warnings: Vec<String>,
}

/// Applies a bundle to an existing directory, and returns when that is on disk. Files with equal contents keep their inodes.
pub fn unpack(bundle: &Bundle, tree: &Tree, rule: Rule<'_>) -> Result<Outcome> {
    ensure!(bundle.manifest().is_confined(), "the archive has a name that leads out of its directory");
    let mut workspace = Workspace::enter(tree)?;
    let is_vacant = tree.is_vacant();
    let (local, plan) = prepare(bundle, tree, rule, is_vacant)?;
    let mut update = Update { tree, local: &local, plan: &plan, workspace: &mut workspace };
    let marker = tree.top.join(INCOMPLETE);
    if is_vacant && !marker.exists() {
        update.workspace.make_writable(&tree.top)?;
        create_file(&marker).with_context(|| format!("cannot write to {}", tree.top.display()))?;
    }
    let staged = update.stage(bundle)?;
    update.expect_no_writers()?;
    let endangered = endangered(bundle, &local, &plan);
    if let Rule::Merge { job, .. } = rule
        && !endangered.is_empty()
    {
        let saved = update.back_up(&endangered, &format!("deleted-by-{job}"));
        saved.with_context(|| format!("cannot save the files that the job has deleted in {}", tree.top.display()))?;
    }
    update.commit(&staged)?;
    if is_vacant {
        update.workspace.sync()?;
        update.workspace.make_writable(&tree.top)?;
        change(|| fs::remove_file(marker))?;
        update.adjust(OsStr::new(""))?;
    }
    update.workspace.clean()?;
    // Files that are found in place may be those of a fetch that was killed before its sync.
    if !plan.is_empty() || matches!(rule, Rule::Add | Rule::Merge { .. }) {
        update.workspace.sync().with_context(|| format!("cannot sync {}", tree.top.display()))?;
    }
    Ok(Outcome { written: staged.len(), warnings: warnings(tree, &local, &plan) })
}

fn prepare(bundle: &Bundle, tree: &Tree, rule: Rule<'_>, is_vacant: bool) -> Result<(Scan, Plan)> {
    let history = bundle.history();
    let job = history.intended(bundle.manifest());
    let rule = if is_vacant && matches!(rule, Rule::Merge { .. }) { Rule::Add } else { rule };
    let local = tree.scan(|name, found| match (rule, job.get(name)) {
        (_, Some(theirs)) if found.is_dir() || theirs.links.is_some() => true,
        (Rule::Merge { .. }, theirs) => !history.is_unchanged(name, theirs),
        (Rule::KeepNewer, Some(theirs)) => (found.mtime(), found.mtime_nsec()) < theirs.attributes.mtime,
        (Rule::Add, Some(_)) => true,
        _ => false,
    })?;
    let mut plan = match rule {
        Rule::Add => plan::merge(&Entries::new(), &job, &local.entries)?,
        Rule::KeepAll => plan::restore(&job, &local.entries, false),
        Rule::KeepNewer => plan::restore(&job, &local.entries, true),
        Rule::Merge { taken_ms, .. } => plan::merge(&super::history::common(history, &job, &local, taken_ms), &job, &local.entries)?,
    };
    if let Some(top) = job.get(OsStr::new("")).filter(|_| is_vacant) {
        plan.insert(Name::new(), Step::Adjust(top.attributes.clone()));
    }
    Ok((local, plan))
}

/// The local files that the job has deleted. An older release may have truncated its copy, so then files that shrink count, too.
fn endangered<'a>(bundle: &Bundle, local: &'a Scan, plan: &Plan) -> Vec<&'a Name> {
    let is_endangered = |name: &&Name| match (&local.entries[*name].contents, contents_of(&bundle.manifest().entries, name)) {
        (Contents::File { size: old, .. }, Some(Contents::File { size: new, .. })) => new < old && !bundle.history().is_exact(),
        (Contents::File { .. }, _) | (Contents::Symlink(_), None) => true,
        _ => false,
    };
    local.entries.keys().filter(|name| !matches!(plan.get(*name), None | Some(Step::Adjust(_)))).filter(is_endangered).collect()
}

fn warnings(tree: &Tree, local: &Scan, plan: &Plan) -> Vec<String> {
    let mut names = BTreeMap::<_, u64>::new();
    local.metadata.values().for_each(|file| *names.entry(inode(file)).or_default() += 1);
    let warning = |(name, step): (&Name, &Step)| {
        let old = local.metadata.get(name)?;
        let is_foreign = old.uid() != geteuid().as_raw();
        let text = match step {
            Step::Adjust(new) if is_foreign && !geteuid().is_root() && new.mode != old.mode() & 0o7777 => {
                format!("belongs to user {}, and keeps its permissions", old.uid())
            }
            _ if !step.creates() || old.is_dir() => return None,
            _ if is_foreign => format!("belonged to user {}; the job's version belongs to the job's user", old.uid()),
            _ if old.nlink() > names[&inode(old)] => "had hard links elsewhere, which keep the old version".to_owned(),
            _ => return None,
        };
        Some(format!("{} {text}", tree.path(name).display()))
    };
    plan.iter().filter_map(warning).collect()
}

/// Deletes a directory if the manifest of another copy [covers](Tree::is_covered_by) it, and nothing is mounted in it. Returns whether it did.
pub fn remove(tree: &Tree, other_copy: &Manifest) -> Result<bool> {
    let Ok(top) = tree.top.symlink_metadata() else { return Ok(!fs::exists(&tree.top)?) };
    // A link may lead to that other copy.
    if tree.top.canonicalize()? != tree.top {
        return Ok(false);
    }
    let mut workspace = Workspace::enter(tree)?;
    let local = tree.scan(|name, _| other_copy.entries.contains_key(name))?;
    if !local.is_covered_by(other_copy) || local.metadata.values().any(|found| found.is_dir() && found.dev() != top.dev()) {
        return Ok(false);
    }
    let marker = tree.top.join(INCOMPLETE);
    if marker.exists() {
        workspace.make_writable(&tree.top)?;
        change(|| fs::remove_file(marker))?;
    }
    let plan = local.entries.keys().filter(|name| !name.is_empty()).map(|name| (name.clone(), Step::Remove)).collect();
    Update { tree, local: &local, plan: &plan, workspace: &mut workspace }.commit(&Staged::new())?;
    // It stays, empty, if it is a mount point or the user cannot write to its parent.
    let _ = change(|| fs::remove_dir(&tree.top));
    Ok(true)
}
