//! Restores the attributes that CRIU does not dump, which arrive in a file next to the images.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use mosix_attributes::carried::Restored;
use mosix_sys::procfs::{self, Stat};
use tokio::task::spawn_blocking;

use super::group::GuestGroup;

/// Attributes that the guest's threads must set themselves once they run.
#[derive(Default)]
pub(crate) struct OwnAttributes(Restored);

impl OwnAttributes {
    /// Sets all attributes that can be set from outside, and returns the rest. Call this when the guest is restored and does not run yet.
    ///
    /// # Errors
    /// The guest would lack a patch, all its attributes, or the user of a zombie. At home that is accepted, because the way there must stay open.
    pub(crate) async fn restore_others(group: &GuestGroup, dir: PathBuf) -> Result<Self> {
        let (attributes, pids) = (group.attributes.clone(), group.freezer.members());
        if !group.request.manual && !group.is_at_home() && group.process.uid != 0 {
            let why = "an unreaped child would become root's: both nodes need the CRIU that comes with MOSIX";
            ensure!(!pids.iter().any(|pid| has_zombie_of_root(*pid)), why);
        }
        let restored = spawn_blocking(move || {
            attributes.yield_memory(&pids);
            attributes.restore(&pids, &dir)
        });
        match restored.await? {
            Err(error) if group.is_at_home() => {
                tracing::warn!(group = group.id(), "the attributes of a guest are lost: {error}");
                Ok(Self::default())
            }
            restored => Ok(Self(restored?)),
        }
    }

    /// Makes the guest's threads set the remaining attributes themselves. This needs ptrace, which CRIU holds until the guest runs, so the guest
    /// lacks these attributes for about a millisecond. Only a program that it starts in that time is affected.
    pub(crate) fn set(self, group: u64) {
        if !self.0.own.is_empty() || !self.0.refused.is_empty() {
            spawn_blocking(move || self.0.finish().iter().for_each(|why| tracing::warn!(group, "{why}")));
        }
    }
}

/// Whether a user's process has such a child. CRIU, which is root's, may have some, too.
fn has_zombie_of_root(pid: i32) -> bool {
    let is_root = |pid: i32| procfs::text(pid, "status").is_ok_and(|status| procfs::number(&status, "Uid") == Some(0));
    let mut children = procfs::children(pid, pid).unwrap_or_default().into_iter();
    children.any(|child| Stat::read(child).is_ok_and(|stat| stat.has_exited()) && is_root(child) && !is_root(pid))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_a_zombie_that_has_lost_its_user_counts() {
        if !nix::unistd::geteuid().is_root() {
            return println!("skipped: needs root");
        }
        for user in [0, 4242] {
            let script = format!(
                "import os\nos.fork() or (os.setuid({user}), os._exit(0))\n\
                 os.setuid(4242), os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT), os.write(1, b'x'), os.read(0, 1)"
            );
            let mut parent = Command::new("python3").args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            parent.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            assert_eq!(has_zombie_of_root(parent.id().cast_signed()), user == 0);
            parent.wait().unwrap();
        }
    }
}
