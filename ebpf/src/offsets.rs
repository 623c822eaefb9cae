//! Which kernel fields the BPF programs read, once for both sides.
//!
//! The macro below makes the struct that is handed to the kernel and the list by which user space fills it, so that
//! the two cannot differ.

/// Value of an offset that the running kernel does not have.
pub const ABSENT: u32 = u32::MAX;

/// What is asked about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    /// Its offset in the outer struct, in bytes.
    Offset,
    /// It is an array: the size of one element, in bytes.
    Stride,
}

/// One value to look up in the kernel's BTF.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// Name of the value in [`Offsets`].
    pub name: &'static str,
    /// What is asked.
    pub what: What,
    /// Name of the kernel struct.
    pub structure: &'static str,
    /// Dotted path of the member.
    pub path: &'static str,
    /// Without this one the program cannot work. An optional one that is missing becomes [`ABSENT`].
    pub required: bool,
}

macro_rules! offsets {
    ($($name:ident : $required:ident $what:ident $structure:literal $path:literal, $doc:literal;)*) => {
        /// Where the running kernel keeps what the programs read, in bytes. Values may be [`ABSENT`].
        #[repr(C)]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Offsets {
            $(#[doc = $doc] pub $name: u32,)*
        }

        impl Offsets {
            /// The values in the order of the struct, as the kernel side wants them.
            #[must_use]
            pub fn to_words(&self) -> [u32; size_of::<Self>() / 4] {
                [$(self.$name,)*]
            }

            /// Fills every value by asking `find` for it; the first error ends it.
            pub fn resolve<E>(mut find: impl FnMut(&Field) -> Result<u32, E>) -> Result<Self, E> {
                Ok(Self {
                    $($name: find(&Field {
                        name: stringify!($name),
                        what: What::$what,
                        structure: $structure,
                        path: $path,
                        required: offsets!(@ $required),
                    })?,)*
                })
            }
        }
    };
    (@ required) => { true };
    (@ optional) => { false };
}

offsets! {
    task_pid: required Offset "task_struct" "pid", "Global thread id.";
    task_tgid: required Offset "task_struct" "tgid", "Global process id.";
    task_state: required Offset "task_struct" "__state", "Scheduler state.";
    task_exit_state: required Offset "task_struct" "exit_state", "Zombie or dead.";
    task_flags: required Offset "task_struct" "flags", "`PF_*`.";
    task_start_boottime: required Offset "task_struct" "start_boottime", "Start time.";
    task_run: required Offset "task_struct" "se.sum_exec_runtime", "CPU time.";
    task_run_delay: optional Offset "task_struct" "sched_info.run_delay", "Run-queue wait (needs CONFIG_SCHED_INFO).";
    task_nvcsw: required Offset "task_struct" "nvcsw", "Voluntary switches.";
    task_nivcsw: required Offset "task_struct" "nivcsw", "Involuntary switches.";
    task_min_flt: required Offset "task_struct" "min_flt", "Faults without I/O.";
    task_maj_flt: required Offset "task_struct" "maj_flt", "Faults with I/O.";
    task_static_prio: required Offset "task_struct" "static_prio", "120 + nice.";
    task_prio: optional Offset "task_struct" "prio", "100 + dynamic priority.";
    task_policy: required Offset "task_struct" "policy", "`SCHED_*`.";
    task_rt_priority: required Offset "task_struct" "rt_priority", "Real-time priority.";
    task_files: optional Offset "task_struct" "files", "Open files.";
    task_nsproxy: optional Offset "task_struct" "nsproxy", "Namespaces.";
    task_exit_code: optional Offset "task_struct" "exit_code", "How it ended, as wait(2) tells.";
    task_mm: required Offset "task_struct" "mm", "Address space; null for kernel threads and zombies.";
    task_signal: required Offset "task_struct" "signal", "What the threads of a process share.";
    task_real_cred: required Offset "task_struct" "real_cred", "Whose it is.";
    task_real_parent: required Offset "task_struct" "real_parent", "Parent.";
    task_group_leader: required Offset "task_struct" "group_leader", "First thread of the process.";
    task_thread_pid: required Offset "task_struct" "thread_pid", "Its `struct pid`.";
    task_comm: required Offset "task_struct" "comm", "Command name.";
    cred_uid: required Offset "cred" "uid", "Real user id.";
    signal_dead_run: required Offset "signal_struct" "sum_sched_runtime", "CPU time of dead threads.";
    signal_dead_nvcsw: required Offset "signal_struct" "nvcsw", "Voluntary switches of dead threads.";
    signal_dead_nivcsw: required Offset "signal_struct" "nivcsw", "Involuntary switches of dead threads.";
    signal_dead_min_flt: required Offset "signal_struct" "min_flt", "Faults without I/O of dead threads.";
    signal_dead_maj_flt: required Offset "signal_struct" "maj_flt", "Faults with I/O of dead threads.";
    signal_live: optional Offset "signal_struct" "live", "Threads that have not begun to exit.";
    signal_threads: required Offset "signal_struct" "nr_threads", "Number of threads.";
    signal_pids: required Offset "signal_struct" "pids", "`struct pid` of process, group and session.";
    signal_tty: required Offset "signal_struct" "tty", "Controlling terminal.";
    tty_driver: required Offset "tty_struct" "driver", "Driver of a terminal.";
    tty_index: required Offset "tty_struct" "index", "Number of a terminal with its driver.";
    tty_group: optional Offset "tty_struct" "ctrl.pgrp", "Foreground process group.";
    tty_major: required Offset "tty_driver" "major", "Major device number.";
    tty_minor_start: required Offset "tty_driver" "minor_start", "First minor device number.";
    pid_level: required Offset "pid" "level", "Depth of the innermost pid namespace.";
    pid_numbers: required Offset "pid" "numbers", "One number for each pid namespace.";
    pid_numbers_stride: required Stride "pid" "numbers", "Size of such a number's entry.";
    upid_nr: required Offset "upid" "nr", "The number in an entry.";
    upid_ns: required Offset "upid" "ns", "The namespace of an entry.";
    mm_counters: required Offset "mm_struct" "rss_stat.count", "First memory counter.";
    mm_counters_stride: required Stride "mm_struct" "rss_stat", "Distance of the counters.";
    nsproxy_ipc: optional Offset "nsproxy" "ipc_ns", "Namespace of SysV queues.";
    files_fdt: optional Offset "files_struct" "fdt", "Table of open files.";
    fdt_max: optional Offset "fdtable" "max_fds", "Its size.";
    fdt_fd: optional Offset "fdtable" "fd", "Its files.";
    file_inode: optional Offset "file" "f_inode", "What is open.";
    file_private: optional Offset "file" "private_data", "The `struct socket` of a socket.";
    kiocb_file: optional Offset "kiocb" "ki_filp", "The file of an I/O request.";
    inode_mode: optional Offset "inode" "i_mode", "What kind it is.";
    inode_pipe: optional Offset "inode" "i_pipe", "The pipe behind it.";
    socket_sk: optional Offset "socket" "sk", "The kernel's side of a socket.";
    sock_family: optional Offset "sock" "__sk_common.skc_family", "`AF_*`.";
    sock_port: optional Offset "sock" "__sk_common.skc_num", "Own port.";
    sock_peer_port: optional Offset "sock" "__sk_common.skc_dport", "Peer's port, in network order.";
    sock_addr: optional Offset "sock" "__sk_common.skc_rcv_saddr", "Own IPv4 address.";
    sock_peer_addr: optional Offset "sock" "__sk_common.skc_daddr", "Peer's IPv4 address.";
    sock_addr6: optional Offset "sock" "__sk_common.skc_v6_rcv_saddr", "Own IPv6 address.";
    sock_peer_addr6: optional Offset "sock" "__sk_common.skc_v6_daddr", "Peer's IPv6 address.";
    sock_net: optional Offset "sock" "__sk_common.skc_net.net", "Network namespace.";
    sock_protocol: optional Offset "sock" "sk_protocol", "`IPPROTO_*`.";
    sock_type: optional Offset "sock" "sk_type", "`SOCK_*`.";
    unix_peer: optional Offset "unix_sock" "peer", "The socket at the other end.";
    skb_sk: optional Offset "sk_buff" "sk", "The socket that sent a packet.";
    regs_nr: optional Offset "pt_regs" "orig_ax", "Number of the system call.";
    regs_arg0: optional Offset "pt_regs" "di", "First argument.";
    regs_arg1: optional Offset "pt_regs" "si", "Second argument.";
    regs_arg2: optional Offset "pt_regs" "dx", "Third argument.";
    regs_arg3: optional Offset "pt_regs" "r10", "Fourth argument.";
    regs_arg4: optional Offset "pt_regs" "r8", "Fifth argument.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolve_asks_for_every_value_in_order() {
        let mut next = 0;
        let offsets = Offsets::resolve(|_| {
            next += 1;
            Ok::<_, ()>(next)
        });
        assert_eq!(offsets.map(|o| (o.task_pid, o.regs_arg4)), Ok((1, next)));
        assert_eq!(core::mem::size_of::<Offsets>(), next as usize * 4);
        assert!(offsets.is_ok_and(|o| o.to_words().into_iter().eq(1..=next)));
    }

    #[test]
    fn resolve_stops_at_the_first_error() {
        let mut asked = 0;
        let result = Offsets::resolve(|field| {
            asked += 1;
            if field.name == "task_state" { Err(field.path) } else { Ok(0) }
        });
        assert_eq!((result, asked), (Err("__state"), 3));
    }
}
