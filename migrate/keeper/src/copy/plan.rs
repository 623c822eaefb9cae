//! Decides what a copy changes. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::Path;

use mosix_api::stored::manifest::{Attributes, Entries, Entry, Name, contents_of, parent};

/// Maximum number of names in the message of a [`Conflict`].
const MAX_NAMED: usize = 10;

/// A name without a step is left alone.
pub(crate) type Plan = BTreeMap<Name, Step>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Creates the job's version with these attributes.
    Put(Attributes),
    /// Creates a hard link to the final version of another name.
    Link(Name),
    /// Changes only attributes.
    Adjust(Attributes),
    Remove,
}

impl Step {
    pub(crate) fn creates(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Link(_))
    }
}

/// The error of a merge in which both sides have changed the same files. Nothing was written.
#[derive(Debug, PartialEq, Eq)]
pub struct Conflict(BTreeSet<Name>);

impl std::fmt::Display for Conflict {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self.0.iter().take(MAX_NAMED).map(|name| name.to_string_lossy()).collect();
        write!(to, "{}", names.join(", "))?;
        if self.0.len() > MAX_NAMED {
            write!(to, " and {} more", self.0.len() - MAX_NAMED)?;
        }
        write!(to, " {} changed here and in the job", if names.len() == 1 { "has" } else { "have" })
    }
}

impl std::error::Error for Conflict {}

/// Applies the changes from `base` to `job` to `local`. A change on one side wins over a deletion on the other.
pub(crate) fn merge(base: &Entries, job: &Entries, local: &Entries) -> Result<Plan, Conflict> {
    let mut plan = Plan::new();
    let mut conflicts = BTreeSet::new();
    let origins = link_origins(base, job);
    for name in job.keys().chain(base.keys().filter(|name| !job.contains_key(*name))) {
        // An interrupted merge may have made the link already. It then shares the local attributes of the file that it leads to.
        let has_arrived = contents_of(local, name) == contents_of(job, name) && contents_of(base, name) != contents_of(job, name);
        let origin = job.get(name).filter(|_| has_arrived).and_then(|entry| origins.get(&entry.links?).copied());
        match decide(base.get(origin.unwrap_or(name)), job.get(name), local.get(name)) {
            Ok(step) => plan.extend(step.map(|step| (name.clone(), step))),
            Err(BothChanged) => _ = conflicts.insert(name.clone()),
        }
    }
    // Any name of a replaced file may be the one that is written, so all get its merged attributes.
    for (name, entry) in job {
        let merged = entry.links.and_then(|links| plan.get(*origins.get(&links)?)).filter(|step| step.creates()).cloned();
        if let (Some(merged), Some(step @ Step::Put(_))) = (merged, plan.get_mut(name)) {
            *step = merged;
        }
    }
    // In reverse order, a decision about a directory propagates to its parent.
    for name in local.keys().rev() {
        if plan.get(name) != Some(&Step::Remove) {
            match plan.get(parent(name)) {
                Some(Step::Remove) => _ = plan.remove(parent(name)),
                Some(Step::Put(_)) => _ = conflicts.insert(parent(name).to_owned()),
                _ => {}
            }
        }
    }
    for name in job.keys().rev() {
        let dir = parent(name);
        if plan.get(name).is_some_and(Step::creates) && !plan.get(dir).is_some_and(Step::creates) {
            match (local.get(dir), job.get(dir)) {
                (Some(ours), _) if !ours.is_directory() => _ = conflicts.insert(dir.to_owned()),
                (None, Some(theirs)) => _ = plan.insert(dir.to_owned(), Step::Put(theirs.attributes.clone())),
                _ => {}
            }
        }
    }
    if !conflicts.is_empty() {
        return Err(Conflict(conflicts));
    }
    link(&mut plan, job, local, |name| base.get(name).map(|it| it.links) != job.get(name).map(|it| it.links));
    Ok(plan)
}

/// For each set of hard links in the job's tree, the name that the file had in `base`. One with unchanged contents is preferred.
fn link_origins<'a>(base: &Entries, job: &'a Entries) -> BTreeMap<u128, &'a Name> {
    let mut origins = BTreeMap::new();
    for (name, entry) in job {
        match (entry.links, base.get(name)) {
            (Some(links), Some(old)) if old.contents == entry.contents => _ = origins.insert(links, name),
            (Some(links), Some(old)) if !old.is_directory() => _ = origins.entry(links).or_insert(name),
            _ => {}
        }
    }
    origins
}

struct BothChanged;

fn decide(base: Option<&Entry>, job: Option<&Entry>, local: Option<&Entry>) -> Result<Option<Step>, BothChanged> {
    if base == job {
        return Ok(None);
    }
    let is_original = |entry: &Entry| base.is_some_and(|base| base.contents == entry.contents);
    let Some(job) = job else { return Ok(local.is_some_and(is_original).then_some(Step::Remove)) };
    let Some(local) = local else { return Ok((!is_original(job)).then(|| Step::Put(job.attributes.clone()))) };

    let has_same_type = |entry: &Entry| std::mem::discriminant(&entry.contents) == std::mem::discriminant(&job.contents);
    let before = base.filter(|base| has_same_type(base)).unwrap_or(local);
    let mut merged = local.attributes.with_changes(&before.attributes, &job.attributes);
    // Setting them in place takes several calls, and write permission.
    let needs_new_inode = !local.is_directory() && merged.xattrs != local.attributes.xattrs;
    if local.contents == job.contents {
        if needs_new_inode {
            return Ok(Some(Step::Put(merged)));
        }
    } else if is_original(local) {
        return Ok(Some(Step::Put(Attributes { mtime: job.attributes.mtime, ..merged })));
    } else if is_original(job) && !has_same_type(local) {
        return Ok(None);
    } else if is_original(job) && !needs_new_inode {
        merged.mtime = local.attributes.mtime;
    } else {
        return Err(BothChanged);
    }
    Ok((merged != local.attributes).then_some(Step::Adjust(merged)))
}

/// Adds the files that are missing, and optionally replaces older ones.
pub(crate) fn restore(job: &Entries, local: &Entries, replaces_older: bool) -> Plan {
    let mut plan = Plan::new();
    for (name, theirs) in job {
        let attributes = theirs.attributes.clone();
        let is_blocked = |dir: &Path| local.get(dir.as_os_str()).is_some_and(|entry| !entry.is_directory());
        let step = match local.get(name) {
            None if Path::new(name).ancestors().any(is_blocked) => continue,
            None => Step::Put(attributes),
            Some(ours) if ours.is_directory() || theirs.is_directory() => continue,
            Some(ours) if !replaces_older || ours.attributes.mtime >= attributes.mtime => continue,
            Some(ours) if ours.contents == theirs.contents => {
                Step::Adjust(Attributes { mtime: attributes.mtime, ..ours.attributes.clone() })
            }
            Some(_) => Step::Put(attributes),
        };
        plan.insert(name.clone(), step);
    }
    link(&mut plan, job, local, |_| false);
    plan
}

/// Reproduces the job's hard links. A file with the right contents keeps its inode, unless the job `has_relinked` it.
fn link(plan: &mut Plan, job: &Entries, local: &Entries, has_relinked: impl Fn(&OsStr) -> bool) {
    let is_kept = |name: &&Name| contents_of(job, name) == contents_of(local, name) && !plan.get(*name).is_some_and(Step::creates);
    let mut kept: Vec<&Name> = job.keys().filter(is_kept).collect();
    // Files without any change choose first.
    kept.sort_by_key(|name| plan.contains_key(*name));

    let mut sources = BTreeMap::<u128, &Name>::new();
    let mut used_inodes = BTreeSet::new();
    for name in kept {
        let ours = &local[name];
        let source = job[name].links.and_then(|links| sources.get(&links));
        let is_right = match source {
            Some(source) => ours.links.is_some() && ours.links == local[*source].links,
            None => ours.links.is_none_or(|links| used_inodes.insert(links)),
        };
        if !is_right && has_relinked(name) {
            let attributes = if let Some(Step::Adjust(merged)) = plan.get(name) { merged } else { &ours.attributes };
            plan.insert(name.clone(), Step::Put(attributes.clone()));
        } else if let Some(links) = job[name].links {
            sources.entry(links).or_insert(name);
        }
    }
    for (name, entry) in job {
        if let (Some(links), Some(step @ Step::Put(_))) = (entry.links, plan.get_mut(name)) {
            let source = *sources.entry(links).or_insert(name);
            if source != name {
                *step = Step::Link(source.clone());
            }
        }
    }
}
