//! Files that stand in for `/proc/PID/stat`, `status` and `statm` of a stub, so that `top` and `ps` show the figures of its process.
//!
//! Each is an iterator over one task. It prints a [`Template`] from user space, with the fields that must not be stale read from the task at that moment.

/// Name of the map of templates, whose keys come from [`key`].
pub const TEMPLATES: &str = "TEMPLATES";
/// Most processes with overlays.
pub const MAX_PROCESSES: u32 = 64;
/// Longest text of a template.
pub const TEXT_BYTES: usize = 4096;
/// Longest piece of it. One less than a power of two, so that a mask proves the bound to the verifier.
pub const PIECE_BYTES: usize = 1023;
/// Most pieces.
pub const PIECES: usize = 12;

/// The files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum File {
    /// State, family and CPU time.
    Stat,
    /// Where `ps` finds the memory.
    Status,
    /// Where `top` finds it.
    Statm,
}

impl File {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Stat, Self::Status, Self::Statm];

    /// Its name in `/proc/PID`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        ["stat", "status", "statm"][self as usize]
    }

    /// Name of the program that prints it.
    #[must_use]
    pub const fn program(self) -> &'static str {
        ["mosix_overlay_stat", "mosix_overlay_status", "mosix_overlay_statm"][self as usize]
    }
}

/// Key of a template; `pid` is in the reader's namespace.
#[must_use]
pub const fn key(pid: u32, file: File) -> u32 {
    pid << 2 | file as u32
}

/// What is printed behind a piece of text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Field {
    /// Nothing.
    None,
    /// The state as a letter.
    State,
    /// The same with its meaning, as in `status`.
    StateInWords,
    /// Parent.
    Parent,
    /// Process group.
    Group,
    /// Session.
    Session,
    /// Foreground process group of its terminal, or -1.
    Foreground,
    /// `PF_*`.
    Flags,
    /// Dynamic priority.
    Priority,
    /// Nice value.
    Nice,
    /// The present value of the template's [`Ramp`].
    UserTicks,
}

/// A count that grows steadily from one report to the next; otherwise `top` would show a rate that jumps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Ramp {
    /// Value at the start.
    pub from: u64,
    /// Value from the end on.
    pub to: u64,
    /// By `CLOCK_TAI`, which time namespaces do not shift.
    pub start_ms: u64,
    /// Time from start to end.
    pub duration_ms: u64,
}

impl Ramp {
    /// The value at a time.
    #[inline(always)]
    #[must_use]
    pub fn at(&self, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.start_ms).min(self.duration_ms);
        let grown = self.to.saturating_sub(self.from).wrapping_mul(elapsed_ms).checked_div(self.duration_ms);
        grown.map_or(self.to, |grown| self.from.wrapping_add(grown))
    }
}

/// Some of the text, and the field that follows it.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Piece {
    /// Start in the text.
    pub offset: u16,
    /// Length.
    pub bytes: u16,
    /// See there.
    pub field: Field,
}

/// The content of one file. Has no padding.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Template {
    /// For [`Field::UserTicks`].
    pub user_ticks: Ramp,
    /// Printed in this order; unused ones are empty.
    pub pieces: [Piece; PIECES],
    /// With room for the longest piece at the last offset, which the verifier has to assume.
    pub text: [u8; TEXT_BYTES + PIECE_BYTES + 1],
}

const _: () = assert!(size_of::<Template>() == 32 + 8 * PIECES + TEXT_BYTES + PIECE_BYTES + 1);

impl Template {
    /// From texts that are each followed by a field. `None`: they are too long or too many.
    #[must_use]
    pub fn new(parts: &[(impl AsRef<[u8]>, Field)], user_ticks: Ramp) -> Option<Self> {
        let pieces = [Piece { offset: 0, bytes: 0, field: Field::None }; PIECES];
        let mut template = Self { user_ticks, pieces, text: [0; _] };
        let (mut free, mut offset) = (template.pieces.iter_mut(), 0);
        for (text, field) in parts {
            let mut rest = text.as_ref();
            template.text[..TEXT_BYTES].get_mut(offset..offset + rest.len())?.copy_from_slice(rest);
            loop {
                let bytes = rest.len().min(PIECE_BYTES);
                rest = &rest[bytes..];
                let field = if rest.is_empty() { *field } else { Field::None };
                *free.next()? = Piece { offset: offset as u16, bytes: bytes as u16, field };
                offset += bytes;
                if rest.is_empty() {
                    break;
                }
            }
        }
        Some(template)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ramp_stays_between_its_ends() {
        let ramp = Ramp { from: 100, to: 300, start_ms: 5000, duration_ms: 2000 };
        assert_eq!([0, 5000, 5500, 7000, u64::MAX].map(|now_ms| ramp.at(now_ms)), [100, 100, 150, 300, 300]);
        assert_eq!(Ramp { duration_ms: 0, ..ramp }.at(0), 300);
    }

    #[test]
    fn long_texts_are_split_and_longer_ones_refused() {
        let (short, long): (&[u8], &[u8]) = (b"ab", &[b'x'; 2000]);
        let template = Template::new(&[(short, Field::State), (long, Field::Nice)], Ramp::default()).unwrap();
        let pieces = template.pieces.map(|piece| (piece.offset, piece.bytes, piece.field));
        assert_eq!(pieces[..4], [(0, 2, Field::State), (2, 1023, Field::None), (1025, 977, Field::Nice), (0, 0, Field::None)]);
        assert!(Template::new(&[(long, Field::None); 3], Ramp::default()).is_none());
        assert!(Template::new(&[(short, Field::None); PIECES + 1], Ramp::default()).is_none());
    }
}
