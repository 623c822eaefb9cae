//! The state of a new program that must be equal on both nodes: arguments, credentials, signal dispositions and umask.

use std::fs;

use anyhow::{Context, Result, ensure};
use mosix_sys::procfs::{self, field, hex};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::fs::Mode;
use rustix::thread::{
    CapabilitySet, CapabilitySets, configure_capability_in_ambient_set, remove_capability_from_bounding_set, set_capabilities,
    set_keep_capabilities, set_no_new_privs,
};
use serde::{Deserialize, Serialize};

use crate::exec::sys;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// As in `/proc/PID/cmdline`.
    pub(crate) arguments: Vec<u8>,
    pub(crate) environment: Vec<u8>,
    /// Name and size of the file that the kernel has mapped.
    program: (Vec<u8>, u64),
    credentials: Credentials,
    /// It can be smaller on another node.
    bounding: u64,
    blocked: u64,
    ignored: u64,
    umask: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Credentials {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    inheritable: u64,
    permitted: u64,
    ambient: u64,
    no_new_privs: bool,
    /// `None` without auditing in the kernel, or if it is not set.
    login_uid: Option<u32>,
}

impl Identity {
    pub(crate) fn of(pid: i32) -> Result<Self> {
        let status = procfs::text(pid, "status")?;
        let bits = |name: &str| hex(&status, name).with_context(|| format!("its status lacks {name}"));
        let numbers = |name: &str| procfs::list::<u32>(field(&status, name).unwrap_or_default()).collect::<Vec<_>>();
        let id = |name: &str| {
            let ids = numbers(name);
            ids.first().copied().filter(|first| ids.iter().all(|id| id == first)).context("it has several user or group IDs")
        };
        ensure!(bits("SigPnd")? | bits("ShdPnd")? == 0, "it has a pending signal");
        let login_uid = procfs::text(pid, "loginuid").ok().and_then(|text| text.trim().parse().ok()).filter(|uid| *uid != u32::MAX);
        Ok(Self {
            arguments: fs::read(format!("/proc/{pid}/cmdline"))?,
            environment: fs::read(format!("/proc/{pid}/environ"))?,
            program: (fs::read(format!("/proc/{pid}/comm"))?, fs::metadata(format!("/proc/{pid}/exe"))?.len()),
            credentials: Credentials {
                uid: id("Uid")?,
                gid: id("Gid")?,
                groups: numbers("Groups"),
                inheritable: bits("CapInh")?,
                permitted: bits("CapPrm")?,
                ambient: bits("CapAmb")?,
                no_new_privs: field(&status, "NoNewPrivs").is_some_and(|value| value != "0"),
                login_uid,
            },
            bounding: bits("CapBnd")?,
            blocked: bits("SigBlk")?,
            ignored: bits("SigIgn")?,
            umask: u32::from_str_radix(field(&status, "Umask").context("its status lacks the umask")?, 8)?,
        })
    }

    pub(crate) fn privileges(&self) -> (u32, Vec<u32>, u64) {
        let Credentials { uid, gid, groups, permitted, ambient, .. } = &self.credentials;
        (*uid, [&[*gid], &groups[..]].concat(), permitted | ambient)
    }

    /// What a `copy` lacks of this.
    pub(crate) fn difference(&self, copy: &Self) -> Option<&'static str> {
        // A login UID cannot be unset, and means nothing without one at home.
        let login_uid = copy.credentials.login_uid.filter(|_| self.credentials.login_uid.is_some());
        [
            ((&self.arguments, &self.environment) != (&copy.arguments, &copy.environment), "arguments"),
            (self.program != copy.program, "code"),
            (
                self.credentials != Credentials { login_uid, ..copy.credentials.clone() } || copy.bounding & !self.bounding != 0,
                "credentials",
            ),
            ((self.blocked, self.ignored, self.umask) != (copy.blocked, copy.ignored, copy.umask), "signal dispositions or umask"),
        ]
        .into_iter()
        .find_map(|(differs, what)| differs.then_some(what))
    }

    /// Gives the calling process all of this that execve(2) preserves.
    pub(crate) fn assume(&self) -> Result<()> {
        rustix::process::umask(Mode::from_raw_mode(self.umask));
        sys::set_signals(self.blocked, self.ignored).context("cannot set its signal dispositions")?;
        self.credentials.assume(self.bounding).context("cannot set its credentials")
    }
}

impl Credentials {
    fn assume(&self, bounding: u64) -> Result<()> {
        let each = |bits: u64| (0..u64::BITS).map(|bit| 1 << bit).filter(move |one| bits & one != 0).map(CapabilitySet::from_bits_retain);
        if let Some(uid) = self.login_uid {
            // The comparison finds a failure.
            let _ = fs::write("/proc/self/loginuid", uid.to_string());
        }
        let own = procfs::text("self", "status")?;
        let [all, own_bounding] = ["CapPrm", "CapBnd"].map(|name| hex(&own, name).unwrap_or(0));
        let (all, inheritable) = (CapabilitySet::from_bits_retain(all), CapabilitySet::from_bits_retain(self.inheritable));
        set_capabilities(None, CapabilitySets { effective: all, permitted: all, inheritable })?;
        each(own_bounding & !bounding).try_for_each(remove_capability_from_bounding_set)?;
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        setgroups(&self.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        setresgid(gid, gid, gid)?;
        // execve(2) clears this flag.
        set_keep_capabilities(true)?;
        setresuid(uid, uid, uid)?;
        let permitted = CapabilitySet::from_bits_retain(self.permitted);
        set_capabilities(None, CapabilitySets { effective: permitted, permitted, inheritable })?;
        each(self.ambient).try_for_each(|capability| configure_capability_in_ambient_set(capability, true))?;
        if self.no_new_privs { Ok(set_no_new_privs(true)?) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_may_have_fewer_rights_than_the_bounding_set_and_a_login_uid_of_its_own() {
        let mut home = Identity::of(std::process::id().cast_signed()).unwrap();
        (home.bounding, home.credentials.login_uid) = (0b11, None);
        let after = |change: fn(&mut Identity)| {
            let mut copy = home.clone();
            change(&mut copy);
            home.difference(&copy)
        };
        assert_eq!(after(|copy| (copy.bounding, copy.credentials.login_uid) = (0b01, Some(7))), None);
        assert_eq!(after(|copy| copy.bounding = 0b111), Some("credentials"));
        assert_eq!(after(|copy| copy.credentials.groups.push(7)), Some("credentials"));
        assert_eq!(after(|copy| copy.program.1 += 1), Some("code"));
        assert_eq!(after(|copy| copy.environment.push(0)), Some("arguments"));
    }
}
