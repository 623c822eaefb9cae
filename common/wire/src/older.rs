//! The phrases by which older releases tell failures apart. They send no cause with a reason, and look for these phrases in the reasons that they get.
//!
//! The phrases are part of the protocol, and must not be reworded. All other code decides by types.

/// Marks a transient failure.
pub const TRANSIENT: &str = "try again";
/// Marks a state directory without room for the images.
pub const NO_ROOM: &str = "set state_dir to a folder on a larger tmpfs";
/// Marks a destination that cannot restore the process. Only valid after the destination's name.
pub const UNFIT: &str = "which this node's CPU lacks";
/// Precedes CRIU's reason for a failed restore.
pub const RESTORE_FAILED: &str = "CRIU could not restore";

/// Whether the same request may succeed in a moment.
pub fn is_transient(why: &str) -> bool {
    why.contains(TRANSIENT)
}

/// Whether the images did not fit into a state directory.
pub fn is_out_of_space(why: &str) -> bool {
    why.contains(NO_ROOM)
}

/// Whether a daemon's refusal concerns the process, and not the daemon or the name of a node.
pub fn is_about_process(message: &str, pid: i32) -> bool {
    message.contains(&format!("process {pid} "))
}

/// Why a destination has not restored a process.
#[derive(Debug, PartialEq, Eq)]
pub enum RestoreFailure<'a> {
    /// The CPU lacks registers that the process uses.
    Registers,
    /// CRIU has failed, with these lines in its log.
    Criu(&'a str),
}

/// The failure of the restore at `destination`, if that is what `why` reports.
pub fn restore_failure<'a>(destination: &str, why: &'a str) -> Option<RestoreFailure<'a>> {
    let (_, reason) = why.split_once(&format!("{destination}: "))?;
    if reason.contains(UNFIT) {
        return Some(RestoreFailure::Registers);
    }
    reason.split_once(RESTORE_FAILED).map(|(_, log)| RestoreFailure::Criu(log))
}
