//! Points in time, as people write and read them.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, Zoned};

/// Milliseconds since 1970 of a time ago, a time of day within the last 24 hours, or a date with or without time.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    parse_at(text, &Zoned::now())
}

fn parse_at(text: &str, now: &Zoned) -> Result<u64, String> {
    let text = text.trim();
    if !text.contains(':') {
        crate::values::refuse_grouped_digits(text)?;
    }
    // `20261222` is a date.
    if (1..8).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err("a bare number is ambiguous: add a unit (`10min`), or give a time (`10:00`) or date (`2026-12-22`)".to_owned());
    }
    let zone = || now.time_zone().clone();
    // `2h`, `-2h` and `2 hours ago` all mean the past.
    let ago = || now.checked_sub(text.parse::<Span>().ok()?.abs()).ok();
    let time_of_day = |text: &str| format!("{}{text}", if text.find(':') == Some(1) { "0" } else { "" }).parse::<Time>().ok();
    let day = || {
        let (name, time) = text.split_once(' ').unwrap_or((text, "0:00"));
        let time = time_of_day(time.trim())?;
        if let Ok(date) = name.parse::<Date>() {
            return date.to_datetime(time).to_zoned(zone()).ok();
        }
        let days_ago = match name.to_ascii_lowercase().as_str() {
            "today" => 0,
            "yesterday" => 1,
            name => {
                let (_, weekday) = crate::values::DAYS.iter().zip(0..).find(|(day, _)| name.len() >= 3 && day.starts_with(name))?;
                match (now.weekday().to_monday_zero_offset() + 7 - weekday) % 7 {
                    0 if time > now.time() => 7,
                    days => days,
                }
            }
        };
        now.date().checked_sub(Span::new().days(days_ago)).ok()?.to_datetime(time).to_zoned(zone()).ok()
    };
    let last_time_of_day = || {
        let today = now.date().to_datetime(time_of_day(text)?).to_zoned(zone()).ok()?;
        if today > *now { today.yesterday().ok() } else { Some(today) }
    };
    let date = || text.parse::<DateTime>().ok()?.to_zoned(zone()).ok();
    let exact = || Some(text.parse::<Timestamp>().ok()?.to_zoned(zone()));
    let time = exact().or_else(date).or_else(day).or_else(last_time_of_day).or_else(ago);
    if time.as_ref().is_some_and(|time| time > now) {
        return Err("this time is in the future".to_owned());
    }
    let ms = time.and_then(|time| u64::try_from(time.timestamp().as_millisecond()).ok());
    ms.ok_or_else(|| {
        "give a time ago like `1h` or `2 days`, a time of day like `10:30`, `yesterday`, `Monday 9:00`, or `2026-12-22T10:00`".to_owned()
    })
}

/// Date and time here.
pub(crate) fn in_words(time_ms: u64) -> String {
    local(time_ms).map_or_else(|| "?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M:%S").to_string())
}

/// Time of day here.
pub(crate) fn time_of_day(time_ms: u64) -> String {
    local(time_ms).map_or_else(|| "?".to_owned(), |time| time.strftime("%H:%M:%S").to_string())
}

fn local(time_ms: u64) -> Option<Zoned> {
    Some(Timestamp::from_millisecond(i64::try_from(time_ms).ok()?).ok()?.to_zoned(TimeZone::system()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weekday_is_the_last_one() {
        let wednesday: Zoned = "2026-12-30T12:00[UTC]".parse().unwrap();
        for (typed, date) in
            [("Monday", "2026-12-28"), ("wed", "2026-12-30"), ("THU 3:10", "2026-12-24T03:10"), ("yesterday 23:00", "2026-12-29T23:00")]
        {
            assert_eq!(parse_at(typed, &wednesday).unwrap(), parse_at(date, &wednesday).unwrap(), "{typed}");
        }
    }

    #[test]
    fn times_are_read_as_people_write_them() {
        let now = "2026-12-22T12:00:00Z".parse::<Timestamp>().unwrap().to_zoned(TimeZone::UTC);
        let hours_ago = |text: &str| (now.timestamp().as_millisecond() as u64 - parse_at(text, &now).unwrap()) as f64 / 3.6e6;
        for (text, hours) in [
            ("1h", 1.0),
            ("90m", 1.5),
            ("2 days", 48.0),
            ("2 hours ago", 2.0),
            ("-2h", 2.0),
            ("today", 12.0),
            ("Yesterday", 36.0),
            ("10:30", 1.5),
            ("3:30", 8.5),
            ("23:00", 13.0),
            ("2026-12-22T10:00", 2.0),
            ("2026-12-22 10:00", 2.0),
            ("2026-12-22", 12.0),
            ("2026-12-22 3:30", 8.5),
            ("Tuesday 13:00", 167.0),
            ("2026-12-22T10:00:00Z", 2.0),
        ] {
            assert_eq!(hours_ago(text), hours, "{text}");
        }
        for nonsense in ["", "soon", "1", "10", "2026", "25:00", "2026-12-23"] {
            assert!(parse_at(nonsense, &now).is_err(), "{nonsense}");
        }
    }
}
