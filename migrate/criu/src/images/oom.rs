//! `oom_score_adj`, which a node raises for its guests: the copy gets the process's own value.

use std::path::Path;

use prost::Message;

use super::ImageError;
use super::cores::{self, change};

/// `tc` of a core image.
const TASK: u32 = 3;

#[derive(Clone, Copy, PartialEq, Message)]
struct Task {
    #[prost(int32, optional, tag = "14")]
    oom_score_adj: Option<i32>,
}

/// Gives each process in the image folder `dir` whose value is `raised` the one that `own` returns for its number.
///
/// # Errors
/// An image cannot be read or written.
pub fn give_back(dir: &Path, raised: i32, own: impl Fn(i32) -> i32) -> Result<(), ImageError> {
    cores::rewrite(dir, |pid, core| {
        change(core, TASK, |task| {
            // Of two values of a field the last one counts.
            let is_raised = Task::decode(task).ok()?.oom_score_adj == Some(raised);
            is_raised.then(|| [task, &Task { oom_score_adj: Some(own(pid)) }.encode_to_vec()].concat())
        })
    })
}
