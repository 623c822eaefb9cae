//! Times of the week, as a configuration has them: `Mon-Fri 19:00-07:00, Sat, Sun`.
//!
//! They are times of the clock on the wall. A caller that converts each moment by its time zone has daylight saving right, too: in the night in which clocks
//! change, a span is an hour longer or shorter.

use std::fmt;

use serde::{Deserialize, Serialize};

const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
const DAY: u16 = 24 * 60;
const WEEK: u16 = 7 * DAY;
/// Longest text that is read: more than anybody needs.
const MAX_BYTES: usize = 500;
const ALWAYS: &str = "always";
const FORM: &str = "give days with or without times, like `Mon-Fri 19:00-07:00, Sat, Sun`, or `always`";

/// A minute of the week; Monday begins it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WeekMinute(u16);

impl WeekMinute {
    /// `day` counts from Monday, which is 0. Values beyond the week begin it anew.
    pub fn new(day: u16, hour: u16, minute: u16) -> Self {
        Self((day % 7 * DAY + hour % 24 * 60 + minute % 60) % WEEK)
    }

    fn after(self, minutes: u16) -> Self {
        Self((self.0 + minutes) % WEEK)
    }
}

impl fmt::Display for WeekMinute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:02}:{:02}", DAYS[usize::from(self.0 / DAY)], self.0 % DAY / 60, self.0 % 60)
    }
}

/// A part of the week.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hours {
    text: String,
    /// First minute and length. A span that begins late on Sunday ends on Monday.
    spans: Vec<(u16, u16)>,
}

impl Default for Hours {
    fn default() -> Self {
        Self { text: ALWAYS.to_owned(), spans: vec![(0, WEEK)] }
    }
}

impl Hours {
    /// Whether `now` is in it.
    pub fn contain(&self, now: WeekMinute) -> bool {
        self.spans.iter().any(|(from, len)| (now.0 + WEEK - from) % WEEK < *len)
    }

    /// The next minute that is in it and follows one that is not, or the other way round. `None`: that never changes.
    pub fn next_change(&self, now: WeekMinute) -> Option<WeekMinute> {
        (1..WEEK).map(|minutes| now.after(minutes)).find(|later| self.contain(*later) != self.contain(now))
    }
}

impl fmt::Display for Hours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<Hours> for String {
    fn from(hours: Hours) -> Self {
        hours.text
    }
}

impl TryFrom<String> for Hours {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl std::str::FromStr for Hours {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text == ALWAYS {
            return Ok(Self::default());
        }
        if text.len() > MAX_BYTES {
            return Err(format!("the schedule is longer than {MAX_BYTES} bytes: {FORM}"));
        }
        let mut spans = Vec::new();
        for entry in text.split(',') {
            spans.extend(entry_of(entry.trim()).ok_or_else(|| format!("{:?} is not a valid day or time range: {FORM}", entry.trim()))?);
        }
        Ok(Self { text: text.to_owned(), spans })
    }
}

/// Days, a time of each day, or both.
fn entry_of(text: &str) -> Option<Vec<(u16, u16)>> {
    let is_time = |text: &str| text.starts_with(|first: char| first.is_ascii_digit());
    let (days, time) = match text.split_once(' ') {
        Some((days, time)) => (days, time.trim_start()),
        None if is_time(text) => ("Mon-Sun", text),
        None => (text, "0:00-24:00"),
    };
    let (from, len) = time_of(time)?;
    Some(days_of(days)?.into_iter().map(|day| (day * DAY + from, len)).collect())
}

/// `Sat`, or `Fri-Mon`.
fn days_of(text: &str) -> Option<Vec<u16>> {
    let day = |name: &str| DAYS.iter().zip(0_u16..).find(|(day, _)| day.eq_ignore_ascii_case(name)).map(|(_, number)| number);
    let Some((first, last)) = text.split_once('-') else { return Some(vec![day(text)?]) };
    let (first, last) = (day(first)?, day(last)?);
    Some((0..=(last + 7 - first) % 7).map(|later| (first + later) % 7).collect())
}

/// `19:00-07:00`: first minute of the day and length. It may end on the next day.
fn time_of(text: &str) -> Option<(u16, u16)> {
    let minute = |text: &str| {
        let (hour, minute) = text.split_once(':')?;
        let is_number = |part: &str, most: usize| (1..=most).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number(hour, 2) || minute.len() != 2 || !is_number(minute, 2) {
            return None;
        }
        let (hour, minute) = (hour.parse::<u16>().ok()?, minute.parse::<u16>().ok()?);
        (minute < 60 && hour * 60 + minute <= DAY).then_some(hour * 60 + minute)
    };
    let (from, until) = text.split_once('-')?;
    let (from, until) = (minute(from)?, minute(until)?);
    let len = if until > from { until - from } else { until + DAY - from };
    // The same time twice: nobody knows whether a day is meant, or nothing.
    (from < DAY && from != until).then_some((from, len))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> WeekMinute {
        let (day, time) = text.split_once(' ').unwrap();
        let (hour, minute) = time.split_once(':').unwrap();
        let day = DAYS.iter().position(|name| *name == day).unwrap();
        WeekMinute::new(day as u16, hour.parse().unwrap(), minute.parse().unwrap())
    }

    fn hours(text: &str) -> Hours {
        text.parse().unwrap()
    }

    #[test]
    fn nights_and_weekends() {
        let hours = hours("Mon-Fri 19:00-07:00, Sat, Sun");
        for (time, is_in) in [
            ("Mon 00:00", false),
            ("Mon 06:59", false),
            ("Mon 18:59", false),
            ("Mon 19:00", true),
            ("Tue 06:59", true),
            ("Tue 07:00", false),
            ("Fri 23:59", true),
            ("Sat 12:00", true),
            ("Sun 23:59", true),
        ] {
            assert_eq!(hours.contain(at(time)), is_in, "{time}");
        }
        assert_eq!(hours.next_change(at("Fri 20:00")), Some(at("Mon 00:00")));
        assert_eq!(hours.next_change(at("Mon 00:00")).unwrap().to_string(), "Mon 19:00");
    }

    #[test]
    fn spans_go_on_after_midnight_and_after_sunday() {
        let late = hours("sun 22:30-2:00");
        assert!(late.contain(at("Mon 01:59")) && !late.contain(at("Mon 02:00")) && !late.contain(at("Sun 02:00")));
        let days = hours("Sat-Mon");
        assert_eq!(["Fri 12:00", "Sat 00:00", "Mon 23:59", "Tue 00:00"].map(|time| days.contain(at(time))), [false, true, true, false]);
        let daily = hours("12:00-13:00");
        assert!((0..7).all(|day| daily.contain(WeekMinute::new(day, 12, 0)) && !daily.contain(WeekMinute::new(day, 13, 0))));
        assert_eq!(hours("always").next_change(at("Mon 12:00")), None);
    }

    #[test]
    fn what_is_not_understood_is_refused() {
        for text in [
            "",
            ",",
            "Mon,",
            "Mo",
            "Monday",
            "Mon Tue",
            "Mon-",
            "Mon-Fri-Sun",
            "Mon 7-9",
            "Mon 07:00",
            "Mon 07:00-24:01",
            "Mon 24:00-07:00",
            "Mon 07:60-08:00",
            "Mon 7:0-8:00",
            "Mon +7:00-8:00",
            "Mon 07:00-07:00",
            "Mon 007:00-8:00",
            "7:00-8:00 Mon",
            "Mon 07:00 - 08:00",
        ] {
            let error = text.parse::<Hours>().unwrap_err();
            assert!(error.contains("Mon-Fri 19:00-07:00"), "{text}: {error}");
        }
        assert!(" Mon ,".repeat(200).parse::<Hours>().is_err());
    }

    #[test]
    fn it_is_written_as_it_was_read() {
        let json = "\"Mon-Fri 19:00-07:00, Sat\"";
        let read: Hours = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), json);
        assert!(serde_json::from_str::<Hours>("\"now\"").is_err());
        assert_eq!(serde_json::from_str::<Hours>(&serde_json::to_string(&Hours::default()).unwrap()).unwrap(), Hours::default());
    }
}
