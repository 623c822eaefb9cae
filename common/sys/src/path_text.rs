//! Names of files as text.
//!
//! On Linux a name may hold any byte but zero and `/`; messages, JSON and people need text. What is not UTF-8 is written as `\xHH`, and so is a backslash that
//! would look like the beginning of that. So each name has a text of its own, which leads back to it, and most names are their own text.

use std::borrow::Cow;
use std::ffi::OsString;
use std::fmt::Write;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// How a byte begins that is written as a number.
const MARK: &str = "\\x";

/// The text of a name or path, or of several with text between them.
pub fn text_of(name: Vec<u8>) -> String {
    let name = match String::from_utf8(name) {
        Ok(text) if !text.contains(MARK) => return text,
        Ok(text) => text.into_bytes(),
        Err(error) => error.into_bytes(),
    };
    let mut text = String::with_capacity(name.len() + 16);
    for chunk in name.utf8_chunks() {
        let valid = chunk.valid();
        for (at, letter) in valid.char_indices() {
            if numbered(&valid.as_bytes()[at..]).is_some() { text.push_str("\\x5c") } else { text.push(letter) }
        }
        for byte in chunk.invalid() {
            // It cannot fail.
            let _ = write!(text, "{MARK}{byte:02x}");
        }
    }
    text
}

/// The name or path of a text.
pub fn bytes_of(text: &str) -> Cow<'_, [u8]> {
    if !text.contains(MARK) {
        return Cow::Borrowed(text.as_bytes());
    }
    let (mut bytes, mut rest) = (Vec::with_capacity(text.len()), text.as_bytes());
    while let Some((first, others)) = rest.split_first() {
        let number = numbered(rest);
        bytes.push(number.unwrap_or(*first));
        rest = if number.is_some() { &rest[MARK.len() + 2..] } else { others };
    }
    Cow::Owned(bytes)
}

/// The same as a path.
pub fn path_of(text: &str) -> PathBuf {
    OsString::from_vec(bytes_of(text).into_owned()).into()
}

/// The byte that is written as a number at the beginning of a text.
fn numbered(text: &[u8]) -> Option<u8> {
    let digits = text.strip_prefix(MARK.as_bytes())?.get(..2)?;
    let digit = |digit: u8| char::from(digit).to_digit(16);
    u8::try_from(digit(digits[0])? * 16 + digit(digits[1])?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_what_is_no_text_looks_different() {
        for (name, text) in [
            (&b"two words"[..], "two words"),
            ("Gr\u{f6}\u{df}e".as_bytes(), "Gr\u{f6}\u{df}e"),
            (b"Gr\xf6\xdfe", "Gr\\xf6\\xdfe"),
            (b"a\\b\\x4", "a\\b\\x4"),
            (b"a\\x41\xff", "a\\x5cx41\\xff"),
        ] {
            assert_eq!(text_of(name.to_vec()), text);
            assert_eq!(&*bytes_of(text), name);
        }
    }

    proptest! {
        #[test]
        fn every_name_has_its_own_text(name in proptest::collection::vec(prop_oneof![any::<u8>(), Just(b'\\'), Just(b'x'), Just(b'4')], 0..20)) {
            let text = text_of(name.clone());
            prop_assert_eq!(&*bytes_of(&text), name.as_slice(), "{}", text);
        }
    }
}
