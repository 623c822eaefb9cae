//! Attributes that only a thread itself can set: it is made to run system calls ([`mosix_sys::visit`]).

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

/// The memory policy of a process, if it has one and this machine more than one NUMA node.
pub(crate) fn memory_policy(process: i32) -> Option<Attribute> {
    if online_nodes().iter().count() < 2 {
        return None;
    }
    // Only the first mapping, that of the program: the kernel walks through all pages of each that is asked for.
    let mut start = [0; 64];
    let length = File::open(format!("/proc/{process}/numa_maps")).and_then(|mut file| file.read(&mut start)).ok()?;
    parse_policy(&String::from_utf8_lossy(start.get(..length)?))
}

/// Of a line of `numa_maps`, such as `00400000 bind=static:0-1 file=/bin/x`.
fn parse_policy(line: &str) -> Option<Attribute> {
    /// In the order of `MPOL_*`.
    const MODES: [&str; 7] = ["default", "prefer", "bind", "interleave", "local", "prefer (many)", "weighted interleave"];
    const FLAGS: [(&str, u32); 3] = [("static", 1 << 15), ("relative", 1 << 14), ("balancing", 1 << 13)];
    let policy = line.split_once(' ')?.1;
    let is_whole = |name: &&str| policy.strip_prefix(*name).is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '=', ' ', '\n']));
    let (mode, name) = MODES.iter().enumerate().filter(|(_, name)| is_whole(name)).max_by_key(|(_, name)| name.len())?;
    let rest = policy.get(name.len()..)?.split([' ', '\n']).next()?;
    let (flags, nodes) = rest.split_once(':').unwrap_or((rest, ""));
    let flags = FLAGS.iter().filter(|(name, _)| flags.contains(name)).fold(0, |all, (_, flag)| all | flag);
    (mode > 0).then(|| Attribute::MemoryPolicy { mode: mode as u32 | flags, nodes: parse_list(nodes) })
}

/// What a thread does not let the CPU speculate on, by its `/proc/PID/status`.
pub(crate) fn speculation(status: &str) -> Vec<Attribute> {
    /// As `linux/prctl.h` numbers them.
    const MISFEATURES: [(&str, u32); 2] = [("Speculation_Store_Bypass", 0), ("SpeculationIndirectBranch", 1)];
    const CONTROLS: [(&str, u32); 4] =
        [("thread mitigated", 4), ("thread force mitigated", 8), ("conditional disabled", 4), ("conditional force disabled", 8)];
    let of_field = |(name, misfeature)| {
        let state = mosix_sys::procfs::field(status, name)?;
        let (_, control) = CONTROLS.iter().find(|(name, _)| *name == state)?;
        Some(Attribute::Speculation { misfeature, control: *control })
    };
    MISFEATURES.into_iter().filter_map(of_field).collect()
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
        assert!(refused.is_empty(), "{refused:?}");
        assert_eq!(mosix_sys::procfs::text(pid, "personality").unwrap().trim(), "00040000");
        assert_eq!(crate::inside::ask(&[pid])[&pid].exec_gain, 1);
        end(child);
    }

    #[test]
    fn a_thread_stays_protected_against_speculation() {
        let (child, pid) = program("1");
        let state = || speculation(&mosix_sys::procfs::text(pid, "status").unwrap());
        let before = state();
        let wanted = Attribute::Speculation { misfeature: 0, control: 4 };
        // Not every CPU lets threads choose.
        if set(pid, std::slice::from_ref(&wanted)).unwrap().is_empty() {
            assert_eq!((before, state()), (vec![], vec![wanted]));
        }
        end(child);
    }

    #[test]
    fn policies_of_memory_are_read() {
        let policy = |mode, nodes: &[usize]| Some(Attribute::MemoryPolicy { mode, nodes: nodes.iter().copied().collect() });
        assert_eq!(parse_policy("00400000 default file=/bin/x mapped=1"), None);
        assert_eq!(parse_policy("00400000 bind:0-1,3 file=/bin/x"), policy(2, &[0, 1, 3]));
        assert_eq!(parse_policy("00400000 prefer (many)=static:1 anon=1"), policy(5 | 1 << 15, &[1]));
        assert_eq!((parse_policy("00400000 local\n"), parse_policy("")), (policy(4, &[]), None));
    }
}
