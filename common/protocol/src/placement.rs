//! What home adds to the offer of a placed job. It is the first message after [`SharedOffer`](crate::peer::Opening::SharedOffer) has been
//! accepted.

use serde::{Deserialize, Serialize};

use crate::agent::{Carried, Tree};

/// How a job is to start at its destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// `None`: CRIU moves the job.
    pub unstarted: Option<Unstarted>,
    /// The job is held before its first instruction, so its program will query the destination's CPU. CRIU may move it all the same.
    pub precedes_program: bool,
    /// An idle seat there that the job may take, by the group number of its first job. Only for a job that is executed.
    pub environment: Option<u64>,
    /// The result of a recent comparison of directories. If it is set, the offer follows without another one.
    pub trees: Option<Vec<Tree>>,
    /// What it may share with other jobs.
    pub sharing: Sharing,
}

/// What a job may share with others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sharing {
    /// The jobs with the same key may share an environment. `None`: this one needs a file server of its own.
    pub key: Option<u64>,
    /// It is no job of a burst, so no other job will want its seat.
    pub is_balanced: bool,
}

/// The body of a job that has run no instruction of its program. The destination executes it again, so no body stream follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unstarted {
    /// The names and contents of the files in its image directory.
    pub files: Vec<(String, serde_bytes::ByteBuf)>,
    /// Its served descriptors.
    pub carried: Carried,
}

impl Unstarted {
    /// See the fields.
    pub fn new(files: Vec<(String, Vec<u8>)>, carried: Carried) -> Self {
        Self { files: files.into_iter().map(|(name, bytes)| (name, bytes.into())).collect(), carried }
    }
}
