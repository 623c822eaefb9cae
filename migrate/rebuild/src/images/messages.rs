//! The fields of CRIU's images that a rebuild reads, with the numbers of `images/*.proto`.

/// Each field is `TAG name: TYPE = ENCODING;`. A missing field reads as zero.
macro_rules! messages {
    ($($name:ident { $($tag:tt $field:ident: $kind:ty = $($encoding:ident)+;)+ })+) => {$(
        #[derive(Clone, PartialEq, prost::Message)]
        pub(crate) struct $name {
            $(#[prost($($encoding,)+ tag = $tag)] pub(crate) $field: $kind,)+
        }
    )+};
}

messages! {
    Core { 2 cpu: Cpu = message required; 3 task: Task = message required; 5 thread: Thread = message required; }
    Cpu { 1 clear_tid: u64 = uint64; 2 registers: Vec<u8> = bytes; 3 fpu: Fpu = message required; }
    Fpu {
        1 control: u32 = uint32; 2 status: u32 = uint32; 3 tags: u32 = uint32; 4 opcode: u32 = uint32;
        5 instruction: u64 = uint64; 6 operand: u64 = uint64; 7 mxcsr: u32 = uint32;
        9 x87: Vec<u32> = uint32 repeated; 10 xmm: Vec<u32> = uint32 repeated; 13 xsave: Xsave = message required;
    }
    Xsave {
        1 in_use: u64 = uint64; 2 ymm_upper: Vec<u32> = uint32 repeated;
        5 opmask: Vec<u64> = uint64 repeated; 6 zmm_upper: Vec<u64> = uint64 repeated; 7 zmm_high: Vec<u64> = uint64 repeated;
    }
    Task {
        1 state: u32 = uint32; 2 exit_status: u32 = uint32; 5 blocked: u64 = uint64; 6 name: Vec<u8> = bytes;
        7 timers: Timers = message required; 8 limits: Limits = message required; 10 pending: Pending = message required;
        14 oom_score_adj: i32 = int32; 15 actions: Vec<Action> = message repeated; 18 is_subreaper: bool = bool;
        22 membarriers: u32 = uint32; 100 personality: Option<u32> = uint32 optional; 110 mdwe: u32 = uint32;
    }
    Thread {
        1 robust_list: u64 = uint64; 3 nice: i32 = sint32; 4 policy: u32 = uint32; 5 priority: u32 = uint32; 6 blocked: u64 = uint64;
        7 signal_stack: SignalStack = message required; 8 death_signal: u32 = uint32; 9 pending: Pending = message required;
        10 credentials: Credentials = message required; 11 seccomp_mode: u32 = uint32; 12 filter: u32 = uint32;
        13 name: Vec<u8> = bytes; 15 rseq: Rseq = message required;
    }
    Credentials {
        1 uid: u32 = uint32; 2 gid: u32 = uint32; 3 euid: u32 = uint32; 4 egid: u32 = uint32;
        5 suid: u32 = uint32; 6 sgid: u32 = uint32; 7 fsuid: u32 = uint32; 8 fsgid: u32 = uint32;
        9 inheritable: Vec<u32> = uint32 repeated; 10 permitted: Vec<u32> = uint32 repeated; 11 effective: Vec<u32> = uint32 repeated;
        12 bounding: Vec<u32> = uint32 repeated; 13 secure_bits: u32 = uint32; 14 groups: Vec<u32> = uint32 repeated;
        18 no_new_privs: u32 = uint32; 19 ambient: Vec<u32> = uint32 repeated;
    }
    SignalStack { 1 address: u64 = uint64; 2 bytes: u64 = uint64; 3 flags: u32 = uint32; }
    Rseq { 1 address: u64 = uint64; 2 bytes: u32 = uint32; 3 signature: u32 = uint32; }
    Action { 1 handler: u64 = uint64; 2 flags: u64 = uint64; 3 restorer: u64 = uint64; 4 mask: u64 = uint64; }
    Pending { 1 all: Vec<Signal> = message repeated; }
    Signal { 1 info: Vec<u8> = bytes; }
    Limits { 1 all: Vec<Limit> = message repeated; }
    Limit { 1 soft: u64 = uint64; 2 hard: u64 = uint64; }
    Timers {
        1 real: IntervalTimer = message required; 2 user: IntervalTimer = message required; 3 profile: IntervalTimer = message required;
        4 posix: Vec<PosixTimer> = message repeated; 1000 dumped_ns: u64 = uint64;
    }
    IntervalTimer { 1 interval_s: u64 = uint64; 2 interval_us: u64 = uint64; 3 left_s: u64 = uint64; 4 left_us: u64 = uint64; }
    PosixTimer {
        1 id: u32 = uint32; 2 clock: u32 = uint32; 3 signal: u32 = uint32; 4 notify: u32 = uint32; 5 value: u64 = uint64;
        7 interval_s: u64 = uint64; 8 interval_ns: u64 = uint64; 9 left_s: u64 = uint64; 10 left_ns: u64 = uint64; 11 thread: u32 = uint32;
    }
    Filters { 1 all: Vec<Filter> = message repeated; }
    Filter { 2 next: Option<u32> = uint32 optional; 3 flags: u64 = uint64; }
    Fs { 1 cwd: u32 = uint32; 2 root: u32 = uint32; 3 umask: u32 = uint32; }

    Descriptor { 1 file: u32 = uint32; 2 flags: u32 = uint32; 4 fd: i32 = int32; }
    File {
        1 kind: u32 = uint32; 2 id: u32 = uint32;
        3 regular: Option<Regular> = message optional; 4 inet: Option<InetSocket> = message optional;
        9 epoll: Option<Epoll> = message optional; 16 unix: Option<UnixSocket> = message optional;
        18 pipe: Option<Pipe> = message optional; 19 terminal: Option<Terminal> = message optional;
        22 pidfd: Option<Pidfd> = message optional; 1000 uring: Option<Uring> = message optional;
    }
    Owner { 3 signal: i32 = int32; 5 pid: u32 = uint32; }
    Regular {
        2 flags: i32 = int32; 3 position: u64 = uint64; 5 owner: Owner = message required; 6 name: Vec<u8> = bytes;
        8 size: Option<u64> = uint64 optional; 11 build_id: Vec<u32> = uint32 repeated;
    }
    Pipe { 2 inode: u32 = uint32; 3 flags: i32 = int32; }
    Terminal { 3 flags: i32 = int32; }
    TerminalInfo { 8 device: u32 = uint32; }
    Pidfd { 3 flags: i32 = int32; 4 pid: i32 = int32; }
    Uring { 4 inode: u64 = uint64; 8 entries: Vec<u8> = bytes; }
    Epoll { 2 flags: i32 = int32; 4 entries: Vec<EpollEntry> = message repeated; }
    EpollEntry { 2 fd: i32 = int32; 3 events: u32 = uint32; 4 data: u64 = uint64; }
    UnixSocket {
        2 inode: u32 = uint32; 5 flags: i32 = int32; 6 criu_flags: u32 = uint32; 8 peer: u32 = uint32;
        10 options: SocketOptions = message required; 11 name: Vec<u8> = bytes;
    }
    Packet { 2 bytes: u32 = uint32; 4 rights: Vec<Vec<u8>> = bytes repeated; }
    InetSocket {
        4 kind: i32 = int32; 6 state: u32 = uint32; 7 port: u32 = uint32; 8 peer_port: u32 = uint32; 9 flags: i32 = int32;
        10 backlog: i32 = int32; 11 address: Vec<u32> = uint32 repeated; 12 peer_address: Vec<u32> = uint32 repeated;
        14 options: SocketOptions = message required;
    }
    SocketOptions {
        3 send_timeout_s: u64 = uint64; 4 send_timeout_us: u64 = uint64; 5 receive_timeout_s: u64 = uint64; 6 receive_timeout_us: u64 = uint64;
        7 reuses_address: bool = bool; 9 low_water_mark: i32 = int32; 11 passes_credentials: bool = bool; 16 filter: Vec<u64> = fixed64 repeated;
        19 keeps_alive: bool = bool; 100 more: Vec<i32> = int32 repeated;
    }
}

impl File {
    /// Whether it is libuv's io_uring with a polling thread, whose entries take one page.
    pub(crate) fn is_polled_ring(&self) -> bool {
        self.uring.as_ref().is_some_and(|ring| ring.entries.len() == 4096)
    }
}
