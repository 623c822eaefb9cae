//! What the program in `src/waits/` shares with its loader.

/// The kernel's fields that the program reads, each with its structure. The global `OFFSETS` has their offsets in this order.
pub const FIELDS: [(&str, &str); 8] = [
    ("task_struct", "jobctl"),
    ("task_struct", "stack"),
    ("task_struct", "nvcsw"),
    ("task_struct", "thread_pid"),
    ("pid", "level"),
    ("pid", "numbers"),
    ("pid_namespace", "ns.inum"),
    ("hrtimer", "_softexpires"),
];

/// The inode number of a thread's PID namespace, and its ID there.
pub type Thread = [u32; 2];

/// The thread's voluntary context switches so far, and the nanoseconds that were left if its timer was on `CLOCK_MONOTONIC`, or on `CLOCK_BOOTTIME`.
pub type Wait = [u64; 3];
