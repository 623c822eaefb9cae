//! State of a process that a move restores only approximately. No guest can get it, because the calls for it are recalls.

use std::time::{SystemTime, UNIX_EPOCH};

use mosix_sys::procfs::{self, Stat, TICKS_PER_S};

use crate::facts::may_have_undo_list;

/// Why these processes must not leave their home. They may be stopped.
#[must_use]
pub fn reason_to_stay(pids: &[i32]) -> Option<String> {
    pids.iter().find_map(|&pid| {
        let text = |name| procfs::leader_text(pid, name).unwrap_or_default();
        let uses_semaphores = || {
            let sets = std::fs::read_to_string("/proc/sysvipc/sem").ok()?;
            Some(was_changed(&sets, procfs::number(&text("status"), "Uid")?, started_s(&Stat::of_thread(pid, pid).ok()?)?))
        };
        let what = if has_cpu_limit(&text("limits")) {
            "has a limit of CPU time (ulimit -t), which a move would lower for its later children"
        } else if has_cpu_timer(&procfs::text(pid, "timers").unwrap_or_default()) {
            "has a timer on a CPU clock, which could expire late after a move"
        } else if may_have_undo_list(pid) && uses_semaphores() == Some(true) {
            "may hold a System V semaphore (ipcs -s) with SEM_UNDO, which a move would release"
        } else {
            return None;
        };
        Some(format!("process {pid} {what}"))
    })
}

fn has_cpu_limit(limits: &str) -> bool {
    limits.lines().filter_map(|line| line.strip_prefix("Max cpu time")).any(|values| !values.trim_start().starts_with("unlimited"))
}

/// The clocks of given processes and threads have negative numbers.
fn has_cpu_timer(timers: &str) -> bool {
    let mut clocks = timers.lines().filter_map(|line| procfs::number::<i32>(line, "ClockID"));
    clocks.any(|clock| clock < 0 || [libc::CLOCK_PROCESS_CPUTIME_ID, libc::CLOCK_THREAD_CPUTIME_ID].contains(&clock))
}

/// A lower bound of the start time, since the epoch.
fn started_s(stat: &Stat) -> Option<u64> {
    let uptime_s: u64 = std::fs::read_to_string("/proc/uptime").ok()?.split('.').next()?.parse().ok()?;
    (SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs() + stat.start_ticks()? / TICKS_PER_S).checked_sub(uptime_s + 1)
}

/// Whether a set that this user may be allowed to alter has had a semop(2) since then.
fn was_changed(sets: &str, user: i64, since_s: u64) -> bool {
    sets.lines().any(|line| match procfs::list::<i64>(line).collect::<Vec<_>>()[..] {
        [_, _, mode, _, owner, _, creator, _, used_s, _] => {
            // The octal digits of the mode have been read as a decimal number.
            let is_open = [mode / 10 % 10, mode % 10].iter().any(|digit| digit & 2 != 0);
            (is_open || [0, owner, creator].contains(&user)) && used_s >= since_s.cast_signed()
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_semaphores_that_the_user_can_alter_count() {
        let sets = "key semid perms nsems uid gid cuid cgid otime ctime\n-5 1 600 1 1000 100 1000 100 500 400\n";
        assert_eq!([(1000, 500), (1000, 501), (100, 0)].map(|(user, since_s)| was_changed(sets, user, since_s)), [true, false, false]);
        assert_eq!(["644", "660", "606"].map(|mode| was_changed(&sets.replace("600", mode), 7, 0)), [false, true, true]);
    }

    #[test]
    fn only_cpu_clocks_and_finite_limits_count() {
        assert_eq!([0, 1, 2, -6].map(|clock| has_cpu_timer(&format!("ID: 2\nClockID: {clock}\n"))), [false, false, true, true]);
        assert_eq!(["unlimited", "9"].map(|soft| has_cpu_limit(&format!("Max cpu time   {soft}   unlimited   seconds"))), [false, true]);
    }
}
