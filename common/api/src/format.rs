//! Numbers and words for people.

const KIB: f64 = 1024.0;

/// Bytes with a unit that leaves at most four digits: `0 B`, `12.3 MiB`, `1.5 GiB`.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let mut value = count as f64 / KIB;
    let mut unit = 0;
    // 1023.96 would print as 1024.0.
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= KIB;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

/// Seconds: `0.3 s`, `59.9 s`, `2 min 05 s`, `3 h 20 min`, `4 d 02 h`.
pub fn seconds(value: f64) -> String {
    if !value.is_finite() || value < 0.0 {
        return "?".into();
    }
    // Below, 59.96 would print as 60.0.
    if value < 59.95 {
        return format!("{value:.1} s");
    }
    // Saturates for absurd values, which is right.
    let whole = value.round() as u64;
    let (minutes, hours, days) = (whole / 60, whole / 3600, whole / 86400);
    if hours == 0 {
        format!("{minutes} min {:02} s", whole % 60)
    } else if days == 0 {
        format!("{hours} h {:02} min", minutes % 60)
    } else {
        format!("{days} d {:02} h", hours % 24)
    }
}

/// Milliseconds: `7.3 ms`, `850 ms`, `12.4 s`.
pub fn milliseconds(value: f64) -> String {
    if value < 99.95 {
        format!("{value:.1} ms")
    } else if value < 999.5 {
        format!("{value:.0} ms")
    } else {
        seconds(value / 1000.0)
    }
}

/// A number with its noun: `1 process`, `2 processes`.
pub fn count(number: impl Into<u64>, one: &str, several: &str) -> String {
    let number = number.into();
    format!("{number} {}", if number == 1 { one } else { several })
}

/// Without control characters: a process may call itself anything, even something that clears the screen or reverses the rest of a line.
pub fn clean(text: &str) -> String {
    let reorders = |c| matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars().map(|c| if c.is_control() || reorders(c) { '?' } else { c }).collect()
}

/// The cause and the place of an error in the TOML `text`, on one line. The parser's own message repeats the whole line of the text.
pub fn toml_error(text: &str, error: &toml::de::Error) -> String {
    const MAX_CHARS: usize = 400;
    let message = error.message().trim_end().replace('\n', "; ");
    let cause: String = message.chars().take(MAX_CHARS).chain((message.chars().count() > MAX_CHARS).then_some('…')).collect();
    let Some((before, rest)) = error.span().and_then(|span| text.split_at_checked(span.start)) else { return clean(&cause) };
    let start = before.rsplit('\n').next().unwrap_or_default();
    let line: String = start.chars().chain(rest.chars().take_while(|c| !matches!(c, '\r' | '\n'))).take(MAX_CHARS / 5).collect();
    clean(&format!("line {}, column {} (`{}`): {cause}", before.matches('\n').count() + 1, start.chars().count() + 1, line.trim()))
}

/// A cell of a CSV file, which a spreadsheet takes neither for several cells nor for a formula.
pub fn csv_cell(text: &str) -> String {
    let is_formula = text.starts_with(['=', '+', '-', '@', '\t', '\r']) && text.parse::<f64>().is_err();
    let text = if is_formula { format!("'{text}") } else { text.to_owned() };
    if text.contains([',', '"', '\n', '\r']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

/// The speed of a link.
pub fn bit_rate(bytes_per_s: f64) -> String {
    let mbit = bytes_per_s * 8.0 / 1e6;
    if mbit >= 1000.0 { format!("{:.1} Gbit/s", mbit / 1000.0) } else { format!("{mbit:.*} Mbit/s", usize::from(mbit < 10.0)) }
}

/// What to sort names by that end with numbers: `node2` comes before `node10`.
pub fn natural(name: &str) -> (&str, u64) {
    let text = name.trim_end_matches(|c: char| c.is_ascii_digit());
    (text, name[text.len()..].parse().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_toml_error_is_one_short_line_with_its_place() {
        let text = format!("a = 1\nb = {}\n", "x".repeat(200_000));
        let said = toml_error(&text, &text.parse::<toml::Table>().unwrap_err());
        assert!(said.starts_with("line 2, column 5 (`b = xx") && said.len() < 600 && !said.contains('?'), "{said}");
    }

    #[test]
    fn a_csv_cell_stays_text() {
        assert_eq!(["=1+1", "-1.5", "@a,b", "plain"].map(csv_cell), ["'=1+1", "-1.5", "\"'@a,b\"", "plain"]);
    }

    #[test]
    fn bytes_have_fitting_units() {
        let cases = [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1 << 20, "1.0 MiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (3 << 29, "1.5 GiB"),
            (u64::MAX, "16.0 EiB"),
        ];
        for (count, text) in cases {
            assert_eq!(bytes(count), text);
        }
    }

    #[test]
    fn seconds_have_fitting_units() {
        let cases = [
            (0.0, "0.0 s"),
            (59.94, "59.9 s"),
            (59.96, "1 min 00 s"),
            (125.0, "2 min 05 s"),
            (12_000.0, "3 h 20 min"),
            (86_400.0 * 4.0 + 7_300.0, "4 d 02 h"),
            (f64::NAN, "?"),
            (-1.0, "?"),
        ];
        for (value, text) in cases {
            assert_eq!(seconds(value), text, "{value}");
        }
    }

    #[test]
    fn milliseconds_grow_into_seconds() {
        assert_eq!(milliseconds(7.34), "7.3 ms");
        assert_eq!(milliseconds(850.2), "850 ms");
        assert_eq!(milliseconds(12_400.0), "12.4 s");
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0_u32, 1, 2].map(|number| count(number, "CPU", "CPUs")), ["0 CPUs", "1 CPU", "2 CPUs"]);
    }

    #[test]
    fn a_name_cannot_drive_the_terminal() {
        assert_eq!(clean("a\u{1b}[2Jb\nc"), "a?[2Jb?c");
    }

    #[test]
    fn numbered_names_follow_their_numbers() {
        let mut names = ["node10", "fast", "node2", "42", "7"];
        names.sort_by(|a, b| natural(a).cmp(&natural(b)));
        assert_eq!(names, ["7", "42", "fast", "node2", "node10"]);
    }
}
