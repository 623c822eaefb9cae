//! Turns a stub's files in `/proc` into templates with the figures of its process. The formats are those of proc(5).

use mosix_probe::overlay::Field;
use mosix_sys::procfs::TICKS_PER_S;

const PAGE_BYTES: u64 = 4096;

/// Texts, each followed by a field that the kernel fills in.
pub(super) type Parts = Vec<(Vec<u8>, Field)>;

/// `/proc/PID/stat`.
pub(super) struct Stat {
    /// Pid and name, which may have any bytes.
    head: Vec<u8>,
    /// From the third field on.
    fields: Vec<String>,
}

impl Stat {
    const FIRST: usize = 3;

    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let (head, rest) = text.split_at(text.iter().rposition(|byte| *byte == b')')? + 1);
        Some(Self { head: head.to_vec(), fields: str::from_utf8(rest).ok()?.split_ascii_whitespace().map(str::to_owned).collect() })
    }

    fn number(&self, field: usize) -> u64 {
        self.fields.get(field - Self::FIRST).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// User time that adds up to `cpu_s` with the stub's system time, but is not less than the stub's own.
    pub(super) fn user_ticks_for(&self, cpu_s: f64) -> u64 {
        ((cpu_s * TICKS_PER_S as f64) as u64).saturating_sub(self.number(15)).max(self.number(14))
    }

    pub(super) fn parts(&self, rss_bytes: u64) -> Parts {
        let (mut parts, mut text) = (Parts::new(), self.head.clone());
        for (number, original) in (Self::FIRST..).zip(&self.fields) {
            text.push(b' ');
            let mut live = |field| parts.push((std::mem::take(&mut text), field));
            match number {
                3 => live(Field::State),
                4 => live(Field::Parent),
                5 => live(Field::Group),
                6 => live(Field::Session),
                8 => live(Field::Foreground),
                9 => live(Field::Flags),
                14 => live(Field::UserTicks),
                18 => live(Field::Priority),
                19 => live(Field::Nice),
                23 => text.extend(self.number(number).max(rss_bytes).to_string().bytes()),
                24 => text.extend((rss_bytes / PAGE_BYTES).to_string().bytes()),
                // Everybody can read an overlay, so it has what the kernel shows to other users in place of addresses.
                26 | 27 => text.push(b'1'),
                28..=30 | 35 | 45..=52 => text.push(b'0'),
                _ => text.extend(original.bytes()),
            }
        }
        text.push(b'\n');
        parts.push((text, Field::None));
        parts
    }
}

/// `/proc/PID/status`.
pub(super) fn status(original: &[u8], rss_bytes: u64) -> Parts {
    let (mut parts, mut text, rss_kib) = (Parts::new(), Vec::new(), rss_bytes >> 10);
    for line in original.split_inclusive(|byte| *byte == b'\n') {
        let (key, value) = str::from_utf8(line).ok().and_then(|line| line.split_once(":\t")).unwrap_or_default();
        let own_kib = || value.trim().trim_end_matches(" kB").parse().unwrap_or(0);
        let size = |kib: u64| format!("{key}:\t{kib:8} kB\n").into_bytes();
        match key {
            "State" | "PPid" => {
                text.extend(format!("{key}:\t").bytes());
                parts.push((std::mem::replace(&mut text, vec![b'\n']), if key == "State" { Field::StateInWords } else { Field::Parent }));
            }
            "VmRSS" | "RssAnon" => text.extend(size(rss_kib)),
            "VmPeak" | "VmSize" | "VmHWM" => text.extend(size(rss_kib.max(own_kib()))),
            "RssFile" | "RssShmem" => text.extend(size(0)),
            _ => text.extend(line),
        }
    }
    parts.push((text, Field::None));
    parts
}

/// `/proc/PID/statm`.
pub(super) fn statm(original: &[u8], rss_bytes: u64) -> Parts {
    let resident = rss_bytes / PAGE_BYTES;
    let own_size = str::from_utf8(original).ok().and_then(|text| text.split(' ').next()?.parse().ok()).unwrap_or(0);
    vec![(format!("{} {resident} 0 1 0 {resident} 0\n", resident.max(own_size)).into_bytes(), Field::None)]
}

/// Replaces the stub's state by that of a stopped process.
pub(super) fn stopped(parts: Parts) -> Parts {
    let replace = |(text, field): (Vec<u8>, Field)| match field {
        Field::State => ([&text[..], b"T"].concat(), Field::None),
        Field::StateInWords => ([&text[..], b"T (stopped)"].concat(), Field::None),
        _ => (text, field),
    };
    parts.into_iter().map(replace).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(parts: Parts) -> String {
        let field = |field| if field == Field::None { String::new() } else { format!("<{field:?}>") };
        parts.into_iter().map(|(text, after)| String::from_utf8_lossy(&text).into_owned() + &field(after)).collect()
    }

    #[test]
    fn stat_has_live_fields_the_figures_of_the_process_and_no_addresses() {
        let numbers: Vec<String> = (4..=52).map(|field| field.to_string()).collect();
        let stat = Stat::parse(format!("7 (a) b) S {}\n", numbers.join(" ")).as_bytes()).unwrap();
        assert_eq!(
            shown(stat.parts(40960)),
            "7 (a) b) <State> <Parent> <Group> <Session> 7 <Foreground> <Flags> 10 11 12 13 <UserTicks> 15 16 17 <Priority> <Nice> 20 21 22 \
             40960 10 25 1 1 0 0 0 31 32 33 34 0 36 37 38 39 40 41 42 43 44 0 0 0 0 0 0 0 0\n"
        );
        assert_eq!([0.0, 2.0].map(|cpu_s| stat.user_ticks_for(cpu_s)), [14, 185]);
    }

    #[test]
    fn status_and_statm_have_the_memory_of_the_process() {
        let original =
            b"Name:\t\xff\nState:\tS (sleeping)\nPPid:\t5\nVmPeak:\t  900000 kB\nVmSize:\t     100 kB\nVmRSS:\t      12 kB\nThreads:\t1\n";
        assert_eq!(
            shown(status(original, 2 << 20)),
            "Name:\t\u{fffd}\nState:\t<StateInWords>\nPPid:\t<Parent>\nVmPeak:\t  900000 kB\nVmSize:\t    2048 kB\nVmRSS:\t    2048 kB\nThreads:\t1\n"
        );
        assert_eq!(shown(statm(b"25 3 1 1 0 8 0\n", 2 << 20)), "512 512 0 1 0 512 0\n");
    }
}
