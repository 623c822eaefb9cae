//! `/proc/PID/stat`, as in proc_pid_stat(5).

use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::str::FromStr;

/// Flags of a task, from `linux/sched.h`.
const PF_EXITING: u64 = 0x4;
const PF_KTHREAD: u64 = 0x0020_0000;

/// The `stat` file of a process or thread. Fields are parsed on demand; `None` means that the field is missing or malformed.
#[derive(Debug, Clone)]
pub struct Stat {
    text: String,
    name: Range<usize>,
    state: char,
}

/// Defines an accessor for each field, by its number in the man page.
macro_rules! fields {
    ($($name:ident: $kind:ty = $number:literal, $doc:literal;)*) => {$(
        #[doc = $doc]
        #[must_use]
        pub fn $name(&self) -> Option<$kind> {
            self.field($number)
        }
    )*};
}

impl Stat {
    /// Reads `/proc/PID/stat`.
    ///
    /// # Errors
    /// The file cannot be read, or is malformed.
    pub fn read(pid: impl Display) -> io::Result<Self> {
        Self::parse(super::text(pid, "stat")?).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Reads the file of one thread, which never has an [overlay](super::leader_text).
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn of_thread(pid: i32, tid: i32) -> io::Result<Self> {
        Self::read(format_args!("{pid}/task/{tid}"))
    }

    /// Parses the text of the file.
    pub fn parse(text: impl Into<String>) -> Option<Self> {
        let text = text.into();
        // The kernel does not escape the name, but no later field contains a parenthesis.
        let name = text.find('(')? + 1..text.rfind(')')?;
        let state = text[name.end..].strip_prefix(") ")?.chars().next()?;
        (name.start <= name.end).then_some(Self { text, name, state })
    }

    /// The PID, or the ID of the thread.
    #[must_use]
    pub fn pid(&self) -> Option<i32> {
        self.text[..self.name.start - 1].trim_ascii().parse().ok()
    }

    /// The command name, without parentheses.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.text[self.name.clone()]
    }

    /// The state letter.
    #[must_use]
    pub fn state(&self) -> char {
        self.state
    }

    /// Whether the task is a zombie or dead.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        matches!(self.state, 'Z' | 'X')
    }

    /// Whether the task has exited or is exiting: it takes a moment to become a zombie.
    #[must_use]
    pub fn is_exiting(&self) -> bool {
        self.has_exited() || self.flags().is_none_or(|flags| flags & PF_EXITING != 0)
    }

    /// Whether the task has taken a fatal signal (`PF_SIGNALED`). It is about to exit, or dumps core.
    #[must_use]
    pub fn is_signaled(&self) -> bool {
        self.flags().is_some_and(|flags| flags & 0x400 != 0)
    }

    /// Whether the task is a kernel thread.
    #[must_use]
    pub fn is_kernel_thread(&self) -> bool {
        self.flags().is_some_and(|flags| flags & PF_KTHREAD != 0)
    }

    /// Whether the kernel has started this thread for an io_uring (`PF_IO_WORKER`). It runs no code of the program.
    #[must_use]
    pub fn is_io_thread(&self) -> bool {
        self.flags().is_some_and(|flags| flags & 0x10 != 0)
    }

    /// Whether it is such a thread that polls the submissions. It exits when its ring is closed.
    #[must_use]
    pub fn is_polling_thread(&self) -> bool {
        self.is_io_thread() && self.name().starts_with("iou-sqp-")
    }

    /// The controlling terminal, as an `st_rdev`; 0 if there is none.
    #[must_use]
    pub fn tty(&self) -> Option<u64> {
        // The kernel prints the 32 bits as a signed number.
        self.field::<i32>(7).map(|device| device.cast_unsigned().into())
    }

    fields! {
        ppid: i32 = 4, "The PID of the parent.";
        pgid: i32 = 5, "The process group.";
        session: i32 = 6, "The session.";
        tpgid: i32 = 8, "The foreground process group of the controlling terminal; -1 without a terminal.";
        flags: u64 = 9, "The kernel's `PF_*` flags.";
        minor_faults: u64 = 10, "Minor page faults.";
        child_minor_faults: u64 = 11, "Minor page faults of waited-for children.";
        major_faults: u64 = 12, "Major page faults.";
        child_major_faults: u64 = 13, "Major page faults of waited-for children.";
        user_ticks: u64 = 14, "User time, in clock ticks.";
        system_ticks: u64 = 15, "System time, in clock ticks.";
        child_user_ticks: u64 = 16, "User time of waited-for children, in clock ticks.";
        child_system_ticks: u64 = 17, "System time of waited-for children, in clock ticks.";
        nice: i32 = 19, "The nice value.";
        start_ticks: u64 = 22, "Start time, in clock ticks since boot.";
        end_code: u64 = 27, "End address of the program's code.";
        start_stack: u64 = 28, "The initial stack pointer.";
        policy: i32 = 41, "The scheduling policy, a `SCHED_*` constant.";
        start_data: u64 = 45, "Start address of the program's data.";
        exit_code: i32 = 52, "The status of a zombie, as wait(2) returns it.";
    }

    /// Addresses of the command-line arguments.
    #[must_use]
    pub fn arguments(&self) -> Option<Range<u64>> {
        Some(self.field(48)?..self.field(49)?)
    }

    /// Addresses of the environment.
    #[must_use]
    pub fn environment(&self) -> Option<Range<u64>> {
        Some(self.field(50)?..self.field(51)?)
    }

    fn field<T: FromStr>(&self, number: usize) -> Option<T> {
        // The closing parenthesis stands for field 2.
        self.text[self.name.end..].split_ascii_whitespace().nth(number - 2)?.parse().ok()
    }
}
