//! Attributes that only a thread itself can set: it is made to run system calls ([`mosix_sys::visit`]). CRIU's images have them, except in
//! jobs that an older release has saved.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use mosix_sys::sys::write_memory;
use mosix_sys::{Stopped, Threads, VisitError, visit};

use crate::sys::PR_SET_MDWE;
use crate::{Attribute, Cpus, Limit};

/// Time limit of a visit, which takes some 100 us.
pub(crate) const LIMIT: Duration = Duration::from_secs(2);

/// Has a thread set these attributes of its own. Returns what the kernel refused.
///
/// # Errors
/// The thread has ended, or could not be stopped.
pub fn set(thread: i32, attributes: &[Attribute]) -> Result<Vec<String>, VisitError> {
    visit(thread, Threads::One, LIMIT, |stopped| {
        let mut refused = Vec::new();
        for attribute in attributes {
            let result = match attribute {
                Attribute::Personality(personality) => stopped.call(libc::SYS_personality, &[u64::from(*personality)])?,
                Attribute::MemoryPolicy { mode, nodes } => set_memory_policy(thread, stopped, *mode, nodes)?,
                Attribute::ExecGain(flags) => stopped.call(libc::SYS_prctl, &[PR_SET_MDWE, u64::from(*flags), 0, 0, 0])?,
                Attribute::Speculation { misfeature, control } => {
                    let arguments = [libc::PR_SET_SPECULATION_CTRL as u64, u64::from(*misfeature), u64::from(*control), 0, 0];
                    stopped.call(libc::SYS_prctl, &arguments)?
                }
                _ => continue,
            };
            refused.extend(result.err().map(|error| format!("{attribute:?}: {error}")));
        }
        Ok(refused)
    })
}

/// Has a process set one of its limits.
pub(crate) fn set_limit(process: i32, limit: Limit) -> io::Result<()> {
    let set = |stopped: &mut Stopped| {
        stopped.with_scratch(|stopped, scratch| {
            let bytes: Vec<u8> = [limit.soft, limit.hard].iter().flat_map(|value| value.to_ne_bytes()).collect();
            if let Err(error) = write_memory(process, scratch, &bytes) {
                return Ok(Err(error));
            }
            stopped.call(libc::SYS_prlimit64, &[0, u64::from(limit.resource), scratch, 0])
        })
    };
    visit(process, Threads::One, LIMIT, set).map_err(io::Error::other)?.map(drop)
}

fn set_memory_policy(thread: i32, stopped: &mut Stopped, mode: u32, nodes: &Cpus) -> Result<io::Result<u64>, VisitError> {
    let online = online_nodes();
    let here: Cpus = nodes.iter().filter(|node| online.has(*node)).collect();
    // A policy for other nodes means nothing here.
    if here != *nodes {
        return Ok(Ok(0));
    }
    stopped.with_scratch(|stopped, scratch| {
        let bytes: Vec<u8> = here.words().iter().flat_map(|word| word.to_ne_bytes()).collect();
        if let Err(error) = write_memory(thread, scratch, &bytes) {
            return Ok(Err(error));
        }
        // The kernel takes one bit less than it is told.
        stopped.call(libc::SYS_set_mempolicy, &[u64::from(mode), scratch, bytes.len() as u64 * 8 + 1])
    })
}

/// NUMA nodes of this machine.
fn online_nodes() -> Cpus {
    let text = std::fs::read_to_string("/sys/devices/system/node/online").unwrap_or_default();
    parse_list(text.trim())
}

/// `0-3,8`, as the kernel writes sets.
fn parse_list(text: &str) -> Cpus {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<usize>().ok()?..=last.parse::<usize>().ok()?)
    };
    text.split(',').filter_map(range).flatten().collect()
}

/// Whether a process with one thread has a memory policy, or has limited the speculation of the CPU.
pub(crate) fn has_policy(process: i32) -> io::Result<bool> {
    const LIMITED: [&str; 4] = ["thread mitigated", "thread force mitigated", "conditional disabled", "conditional force disabled"];
    let status = mosix_sys::procfs::text(process, "status")?;
    let is_limited = |name| mosix_sys::procfs::field(&status, name).is_some_and(|state| LIMITED.contains(&state));
    // Only the first mapping, such as `00400000 bind:0 file=/bin/x`: the kernel walks through all pages of each that is read. Without NUMA the
    // file is absent.
    let mut start = [0; 64];
    let length = File::open(format!("/proc/{process}/numa_maps")).and_then(|mut file| file.read(&mut start)).unwrap_or(0);
    let has_memory_policy = String::from_utf8_lossy(&start[..length]).split_whitespace().nth(1).is_some_and(|policy| policy != "default");
    Ok(has_memory_policy || ["Speculation_Store_Bypass", "SpeculationIndirectBranch"].into_iter().any(is_limited))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// A Perl program that has run `script`.
    pub(crate) fn program(script: &str) -> (Child, i32) {
        let mut child =
            Command::new("perl").args(["-e", &format!("{script}; $| = 1; print 'x'; sleep 1000")]).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        (child, pid)
    }

    pub(crate) fn end(mut child: Child) {
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_thread_sets_what_only_it_can() {
        let (child, pid) = program("syscall(157, 38, 1, 0, 0, 0)");
        // ADDR_NO_RANDOMIZE; MPOL_BIND; PR_MDWE_REFUSE_EXEC_GAIN
        let policy = Attribute::MemoryPolicy { mode: 2, nodes: online_nodes().iter().take(1).collect() };
        let wanted = [Attribute::Personality(0x0004_0000), policy, Attribute::ExecGain(1)];
        let refused = set(pid, &wanted).unwrap();
        assert!(refused.is_empty() && has_policy(pid).unwrap(), "{refused:?}");
        assert_eq!(mosix_sys::procfs::text(pid, "personality").unwrap().trim(), "00040000");
        assert_eq!(crate::inside::ask(&[pid])[&pid].exec_gain, 1);
        end(child);
    }

    #[test]
    fn a_thread_stays_protected_against_speculation() {
        let (child, pid) = program("1");
        let before = has_policy(pid).unwrap();
        let wanted = Attribute::Speculation { misfeature: 0, control: 4 };
        // Not every CPU lets threads choose.
        if set(pid, std::slice::from_ref(&wanted)).unwrap().is_empty() {
            assert_eq!((before, has_policy(pid).unwrap()), (false, true));
        }
        end(child);
    }
}
