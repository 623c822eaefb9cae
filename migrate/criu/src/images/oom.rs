//! `oom_score_adj`, which a node raises for its guests: the copy gets the process's own value.

use std::path::Path;

use super::ImageError;
use super::cores::Cores;

/// Gives each process in the image folder `dir` whose value is `raised` the one that `own` returns for its number.
///
/// # Errors
/// An image cannot be read or written.
pub fn give_back(dir: &Path, raised: i32, own: impl Fn(i32) -> i32) -> Result<(), ImageError> {
    let mut cores = Cores::read(dir)?;
    for (pid, core) in cores.edit() {
        if let Some(task) = core.tc.as_mut().filter(|task| task.oom_score_adj == Some(raised)) {
            task.oom_score_adj = Some(own(pid));
        }
    }
    cores.save()
}
