//! Gives this node back to its owner: guests leave when they are not welcome any more, or are too many.
//!
//! At first the balancer sends them where they run best, as by `mosixctl node evict`. Those that are still here after [`BY_CHOICE`] are called back by their homes,
//! again and again until they have left.

use std::rc::Rc;
use std::time::{Duration, Instant};

use jiff::Zoned;
use mosix_api::events::What;
use mosix_api::stored::node::StoredRules;
use mosix_config::Config;
use mosix_policy::{GuestRoom, Hours, Stance, WeekMinute};
use mosix_protocol::pace;
use mosix_scheduler::constraints::foreign;

use super::Rules;
use super::console::Console;

/// Guests have so long to find a better node than their home.
pub(super) const BY_CHOICE: Duration = Duration::from_secs(10);
/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
const RULE: &str = "owner";

/// What all guests together may use of this node.
pub(super) fn limits(kept: &StoredRules, config: &Config) -> GuestRoom {
    let memory_mib = kept.guests.memory_mib.or(config.guests.memory_mib);
    GuestRoom {
        count: kept.guests.max.or(config.guests.max).unwrap_or(u16::MAX),
        memory_bytes: memory_mib.map_or(u64::MAX, |mib| mib.saturating_mul(1 << 20)),
    }
}

/// What `mosixctl node` orders.
pub(crate) fn order(rules: &Rules, stance: Stance) -> bool {
    let is_new = rules.ordered.replace(stance) != stance;
    settle(rules, !foreign(&rules.scheduler).is_empty());
    rules.terms.notify_one();
    is_new
}

/// While guests that are not welcome are here the balancer sends them away. Afterwards it treats this node's own processes as always.
fn settle(rules: &Rules, has_guests: bool) {
    let ordered = rules.ordered.get();
    let must_go = ordered == Stance::Open && has_guests && rules.scheduler.why_closed().is_some();
    rules.scheduler.set_stance(if must_go { Stance::Evict } else { ordered });
}

/// Goes on as long as the daemon lives.
pub(super) async fn run(rules: Rc<Rules>) {
    let mut console = None;
    let mut leaving_since = None::<Instant>;
    loop {
        let closed = find_reason(&rules, &mut console, &Zoned::now());
        let before = rules.scheduler.set_closed(closed.clone());
        if before.is_some() != closed.is_some() {
            let text = closed.unwrap_or_else(|| "guests are welcome again".to_owned());
            tracing::info!("{text}");
            rules.recorder.note(What::Decision { rule: RULE.to_owned(), pid: None, uid: None, text, more: 0 });
        }
        let guests = foreign(&rules.scheduler);
        settle(&rules, !guests.is_empty());
        if rules.scheduler.stance() == Stance::Open || guests.is_empty() {
            leaving_since = None;
        } else if leaving_since.get_or_insert_with(Instant::now).elapsed() >= BY_CHOICE {
            let why = format!("{} is evicting its guests", rules.node.identity.name());
            guests.iter().for_each(|(group, ..)| rules.shims.evict(*group, &why));
        }
        if rules.scheduler.stance() == Stance::Open {
            let limits = limits(&rules.kept.borrow(), &rules.node.config);
            let sizes: Vec<u64> = guests.iter().map(|(.., bytes)| *bytes).collect();
            let why = format!("{} is above its limit for guests", rules.node.identity.name());
            guests.iter().rev().take(limits.surplus(&sizes)).for_each(|(group, ..)| rules.shims.evict(*group, &why));
        }
        tokio::select! { () = pace::sleep(LOOK) => {}, () = rules.terms.notified() => {} }
    }
}

/// The hours for guests, and how long the console must have been idle.
fn times(rules: &Rules) -> (Hours, Duration) {
    let (kept, config) = (rules.kept.borrow(), &rules.node.config.guests);
    let ordered = kept.guests.welcome.as_ref().and_then(|text| text.parse().ok());
    let idle_min = kept.guests.idle_min.unwrap_or(config.idle_min);
    (ordered.unwrap_or_else(|| config.welcome.clone()), Duration::from_secs(idle_min.saturating_mul(60)))
}

/// Whether guests are welcome now and at all times.
pub(crate) fn is_always_open(rules: &Rules) -> bool {
    let ((welcome, idle), any) = (times(rules), WeekMinute::new(0, 0, 0));
    let has_room = limits(&rules.kept.borrow(), &rules.node.config).count > 0;
    rules.ordered() == Stance::Open && has_room && idle.is_zero() && welcome.contain(any) && welcome.next_change(any).is_none()
}

/// Why no guests may be here, if they may not.
fn find_reason(rules: &Rules, console: &mut Option<Option<Console>>, now: &Zoned) -> Option<String> {
    let (welcome, idle) = times(rules);
    if let Some(why) = is_late(&welcome, now) {
        return Some(why);
    }
    if idle.is_zero() {
        *console = None;
        return None;
    }
    let watch = || Console::new().inspect_err(|error| tracing::warn!("cannot detect console activity: {error}")).ok();
    let used = console.get_or_insert_with(watch).as_mut()?.last_use(&rules.node.config.guests.console)?;
    (used.elapsed() < idle).then(|| format!("the console is in use: guests may return after {} min without input", idle.as_secs() / 60))
}

/// By the clock on the wall, whatever the time zone makes of it today.
fn is_late(welcome: &Hours, now: &Zoned) -> Option<String> {
    let small = |number: i8| u16::from(number.unsigned_abs());
    let minute = WeekMinute::new(small(now.weekday().to_monday_zero_offset()), small(now.hour()), small(now.minute()));
    if welcome.contain(minute) {
        return None;
    }
    let again = welcome.next_change(minute).map(|at| format!(", and again from {at}")).unwrap_or_default();
    Some(format!("guests are welcome {welcome}{again}"))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn the_clock_on_the_wall_counts() {
        let welcome: Hours = "Sun 02:00-04:00".parse().unwrap();
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let late = |time: &str| is_late(&welcome, &time.parse::<Timestamp>().unwrap().to_zoned(zone.clone()));
        // The night in which clocks are set back has the hour from 2 to 3 twice, that in which they are set forward not at all.
        for (time, is_welcome) in [
            ("2026-10-25T01:59:00+02:00", false),
            ("2026-10-25T02:30:00+02:00", true),
            ("2026-10-25T02:30:00+01:00", true),
            ("2026-10-25T04:00:00+01:00", false),
            ("2026-03-29T01:59:00+01:00", false),
            ("2026-03-29T03:00:00+02:00", true),
        ] {
            assert_eq!(late(time).is_none(), is_welcome, "{time}");
        }
        assert_eq!(late("2026-12-22T10:00:00Z").unwrap(), "guests are welcome Sun 02:00-04:00, and again from Sun 02:00");
    }
}
