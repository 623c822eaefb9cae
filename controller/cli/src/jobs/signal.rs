//! Signals as kill(1) takes them.

use std::ffi::OsString;

use nix::sys::signal::Signal;

/// The number of a signal that is given by name or number; 0 is the null signal.
pub(super) fn parse(text: &str) -> Result<i32, String> {
    let signal = match text.parse::<i32>() {
        Ok(0) => return Ok(0),
        Ok(number) => Signal::try_from(number),
        Err(_) => format!("SIG{}", text.to_uppercase().trim_start_matches("SIG")).parse(),
    };
    signal.map(|signal| signal as i32).map_err(|_| "expected a signal such as TERM, KILL or 9".into())
}

/// Replaces `-9` or `-TERM` in a command line of `mosixctl kill` by `--signal`, since clap would read them as one-letter options.
pub(crate) fn spell_out(mut words: Vec<OsString>) -> Vec<OsString> {
    let is_verb = |at: &usize| !words[*at].as_encoded_bytes().starts_with(b"-") && words[*at - 1] != "--socket";
    let Some(verb) = (1..words.len()).find(is_verb).filter(|at| b"kill".starts_with(words[*at].as_encoded_bytes())) else { return words };
    for word in words[verb..].iter_mut().take_while(|word| *word != "--") {
        if let Some(number) = word.to_str().and_then(|word| parse(word.strip_prefix('-')?).ok()) {
            *word = format!("--signal={number}").into();
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spelled(line: &str) -> OsString {
        spell_out(["mosixctl"].into_iter().chain(line.split(' ')).map(OsString::from).collect())[1..].join(" ".as_ref())
    }

    #[test]
    fn only_the_signals_of_kill_are_replaced() {
        for word in ["-9", "-KILL", "-SIGKILL", "-sigkill"] {
            assert_eq!(spelled(&format!("--socket s kill {word} a-1")), "--socket s kill --signal=9 a-1");
        }
        for line in ["run kill -9 7", "--socket kill run x -9", "kill -s9 a-1", "kill -sKILL a-1", "kill -h", "kill -- -9"] {
            assert_eq!(spelled(line), line);
        }
    }
}
