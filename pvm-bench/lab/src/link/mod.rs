//! Links with a limited rate, a delay and losses. Many kernels lack netem, so a process takes the place of the lab's bridge.

mod queues;
mod switch;

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;
use std::time::Duration;

use crate::{LabError, Result};

const VARIABLE: &str = "MOSIX_LAB_LINK";
const FORM: &str = "give a rate, and optionally a round trip and a loss, like `1gbit,0.3ms` or `100mbit,2ms,1%`";

static CHOSEN: OnceLock<Link> = OnceLock::new();

/// The full-duplex link between each node and the switch.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Link {
    bits_per_s: f64,
    /// Between two nodes.
    round_trip: Duration,
    loss_percent: f64,
}

impl Link {
    /// Help for the option `--link`.
    pub const HELP: &str = "Rate, round trip and packet loss between the lab's nodes, e.g. 1gbit,0.3ms or 100mbit,2ms,1% [default: $MOSIX_LAB_LINK, else no limit]";

    /// Gives these links to all labs that this process starts. Only the first call counts.
    pub fn choose(self) {
        let _ = CHOSEN.set(self);
    }

    /// The links of [`Self::choose`], else those of `MOSIX_LAB_LINK`.
    ///
    /// # Errors
    /// The variable is malformed.
    pub fn chosen() -> Result<Option<Self>> {
        let from_variable = || std::env::var(VARIABLE).ok().filter(|text| !text.is_empty()).map(|text| text.parse());
        CHOSEN.get().copied().map(Ok).or_else(from_variable).transpose().map_err(|why| LabError::Spec(format!("{VARIABLE}: {why}")))
    }

    /// How many packets a node may pass as one, to save CPU time: those of half a millisecond. Losses hit single packets.
    pub(crate) fn batch_packets(self) -> u32 {
        if self.loss_percent > 0.0 { 1 } else { (self.bits_per_s / 8.0 * 0.0005 / queues::FRAME_BYTES as f64).clamp(1.0, 44.0) as u32 }
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}mbit,{}us,{}%", self.bits_per_s / 1e6, self.round_trip.as_micros(), self.loss_percent)
    }
}

impl FromStr for Link {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let (mut rate, mut round_trip_s, mut loss) = (None, None, None);
        for part in text.split(',').map(str::trim) {
            let (number, unit) = part.split_at(part.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(part.len()));
            let (field, factor) = match unit.trim().to_ascii_lowercase().trim_end_matches("/s") {
                "kbit" => (&mut rate, 1e3),
                "mbit" => (&mut rate, 1e6),
                "gbit" => (&mut rate, 1e9),
                "us" | "µs" => (&mut round_trip_s, 1e-6),
                "ms" => (&mut round_trip_s, 1e-3),
                "%" => (&mut loss, 1.0),
                // tc(8) reads `mbps` as bytes, and most people as bits.
                _ => return Err(format!("`{part}` has none of the units kbit, mbit, gbit, us, ms and %: {FORM}")),
            };
            let number: f64 = number.parse().map_err(|_| format!("`{part}` does not begin with a number: {FORM}"))?;
            if field.replace(number * factor).is_some() {
                return Err(format!("`{part}` is the second value of its kind: {FORM}"));
            }
        }
        let bits_per_s =
            rate.filter(|rate| (1e5..=1e11).contains(rate)).ok_or_else(|| format!("no rate from 100kbit to 100gbit: {FORM}"))?;
        let (round_trip_s, loss_percent) = (round_trip_s.unwrap_or(0.0), loss.unwrap_or(0.0));
        if round_trip_s > 1.0 || loss_percent > 50.0 {
            return Err("the round trip can be 1000ms at most, and the loss 50%".to_owned());
        }
        Ok(Self { bits_per_s, round_trip: Duration::from_secs_f64(round_trip_s), loss_percent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_read_as_typed_or_refused() {
        let link = Link { bits_per_s: 1e9, round_trip: Duration::from_micros(300), loss_percent: 0.0 };
        for text in ["1gbit,0.3ms", "300us, 1000 Mbit/s", &link.to_string()] {
            assert_eq!(text.parse(), Ok(link));
        }
        for text in ["", "1gbit,0,3ms", "100mbps", "2ms", "1gbit,2gbit", "0mbit", "1gbit,-1ms", "1gbit,100%"] {
            assert!(text.parse::<Link>().is_err(), "{text}");
        }
    }
}
