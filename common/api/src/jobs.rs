//! Jobs that have left their shells: what `mosixctl` asks about them, through its own `mosixd`, of any node.

use std::collections::BTreeMap;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A call to one node. Users other than root reach only their own jobs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "call", rename_all = "snake_case")]
pub enum Call {
    /// Its jobs, and its moved processes. Answered by [`Answer::Jobs`].
    List,
    /// What a reboot would end (root). Answered by [`Answer::Survey`].
    Survey,
    /// Sets its stance (root).
    Stance {
        /// The new one.
        stance: crate::control::Stance,
    },
    /// Parks a job, or hands it over. Answered by [`Answer::Job`], which for a `dry_run` shows what the job would become.
    Save {
        /// The job.
        subject: Subject,
        /// What it is to become.
        goal: Goal,
        /// Changes nothing.
        dry_run: bool,
    },
    /// A call about a job that the node has. Otherwise the answer is [`Answer::Absent`].
    About {
        /// Name of the job.
        job: String,
        /// What is wanted.
        action: Action,
    },
}

/// A job, before or after it has got a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// The job that this process is part of.
    Pid(i32),
    /// The job with this name.
    Job(String),
}

/// What a job is to become.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// It stands still on disk.
    Park {
        /// It resumes by itself at the next boot, or when the node is opened.
        until_boot: bool,
    },
    /// It gets another home.
    Handover {
        /// `None`: the least loaded node that takes it.
        to: Option<String>,
        /// Directories that are copied to the same paths there.
        take: Vec<PathBuf>,
    },
}

/// What is wanted of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Lets a parked job run. Answered by [`Answer::Job`].
    Resume {
        /// Even if its files have changed, or it may have run elsewhere.
        force: bool,
    },
    /// Waits some seconds for its end. Answered by [`Answer::Job`].
    Wait,
    /// Reads output. Answered by [`Answer::Output`].
    Read {
        /// Offset in its log; `None`: where `attach` has stopped.
        from: Option<u64>,
        /// Waits some seconds if there is none.
        waits: bool,
        /// All before `from` has been delivered, and may be discarded.
        consumes: bool,
    },
    /// Writes input. Answered by [`Answer::Written`].
    Write(Input),
    /// Sets the rows and columns of its terminal.
    Resize(u16, u16),
    /// Sends this signal to its processes. SIGKILL also ends a parked job.
    Signal {
        /// The signal.
        number: i32,
        /// Only to this one of its first processes.
        root: Option<i32>,
    },
    /// Reads a part of a tar archive of a directory that it has taken along. Answered by [`Answer::Archive`].
    Fetch {
        /// The directory.
        dir: PathBuf,
        /// At 0 the archive is made.
        offset: u64,
        /// A random number, the same for all parts.
        token: u64,
    },
    /// Forgets a job that has ended, with its output.
    Remove,
}

/// Input for a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Input {
    /// [`Stream::Terminal`] or [`Stream::Stdin`].
    pub stream: Stream,
    /// Empty: end-of-file.
    pub bytes: Bytes,
    /// A random number. The repetition of a write whose answer was lost has no effect.
    pub token: u64,
}

/// The result of a [`Call`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// It is done.
    Done,
    /// The node does not have the job.
    Absent,
    /// One job.
    Job(Box<JobRow>),
    /// All jobs.
    Jobs(Vec<JobRow>),
    /// What a reboot would end.
    Survey {
        /// Jobs of this home.
        jobs: Vec<JobRow>,
        /// Processes of other homes.
        guests: Vec<JobRow>,
    },
    /// Output.
    Output {
        /// In the order in which it was read.
        parts: Vec<(Stream, Bytes)>,
        /// The offset behind it.
        next: u64,
        /// Output before it has been discarded.
        has_gap: bool,
        /// The job as it was before this was read: if it has ended and `parts` is empty, the output is complete.
        job: Box<JobRow>,
    },
    /// So many bytes of input were taken; `None`: try again.
    Written(Option<usize>),
    /// Empty at the end.
    Archive(Bytes),
}

/// A connection of a job that its keeper has taken over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Stream {
    /// Standard input, if that was a pipe.
    Stdin,
    /// Standard output, if that was a pipe or a deleted file.
    Stdout,
    /// The same for standard error, unless it is standard output.
    Stderr,
    /// The controlling terminal.
    Terminal,
}

/// A line of `mosixctl jobs`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JobRow {
    /// Its name; `null` for a process that still has its own parent.
    pub job: Option<String>,
    /// Owner's user id.
    pub uid: u32,
    /// Command line, shortened.
    pub command: String,
    /// The name of its first program, which all users may see. Empty if it is unknown.
    #[serde(default)]
    pub program: String,
    /// The node that keeps it.
    pub home: String,
    /// The node on which its first process runs.
    pub node: String,
    /// PID of that process at home, while it runs.
    pub pid: Option<i32>,
    /// What it does.
    pub state: JobState,
    /// Why it is in that state, if that needs attention.
    pub note: Option<String>,
    /// Once it has ended, its status as of wait(2). That of a pipeline is its last command's.
    pub status: Option<i32>,
    /// The status of each command that has ended, by its first PID.
    pub statuses: BTreeMap<String, i32>,
    /// What `attach` connects.
    pub streams: Vec<Stream>,
    /// Directories that it has taken along.
    pub taken: Vec<Taken>,
}

/// A directory that a handover has copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Taken {
    /// Its path.
    pub dir: PathBuf,
    /// When it was first copied, in ms since 1970.
    pub time_ms: u64,
    /// The node that has the original; empty if an older release has taken it.
    #[serde(default)]
    pub node: String,
}

/// What a job does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// It runs.
    #[default]
    Running,
    /// It stands still on disk.
    Parked,
    /// It is being saved, resumed or handed over.
    Moving,
    /// It has a status.
    Ended,
    /// Its keeper has died, so its status is unknown.
    Lost,
}

/// Bytes, in JSON as Base64.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(into = "String", try_from = "String")]
pub struct Bytes(pub Vec<u8>);

impl From<Bytes> for String {
    fn from(bytes: Bytes) -> Self {
        data_encoding::BASE64.encode(&bytes.0)
    }
}

impl TryFrom<String> for Bytes {
    type Error = data_encoding::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        data_encoding::BASE64.decode(text.as_bytes()).map(Self)
    }
}
