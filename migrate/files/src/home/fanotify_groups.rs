//! Each guest needs a few fanotify groups at home, and Linux gives root only 128 by default.

use std::io;
use std::sync::Once;

const LIMIT: &str = "/proc/sys/fs/fanotify/max_user_groups";

/// Logs, once for each shim, that a guest has got no group.
pub(super) fn report_failure(error: &io::Error) {
    static REPORTED: Once = Once::new();
    let advice = if error.raw_os_error() == Some(libc::EMFILE) { format!("; raise {LIMIT}") } else { String::new() };
    REPORTED.call_once(|| tracing::warn!("a guest cannot cache the files of home, and is slower: fanotify_init: {error}{advice}"));
}
