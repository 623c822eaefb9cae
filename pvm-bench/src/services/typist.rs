//! A user of a terminal who notices everything: writes in the editor `vim`, which is moved meanwhile, and stops it now and then to do something in the shell.
//!
//! `script` makes the terminal. The typist saves each line, waits for the editor's message about that, and compares the file with what was typed.

use std::fs;
use std::io::{Read, Write};
use std::process::{ChildStdin, Command, ExitCode, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use clap::Args;

use super::client::{PATIENCE_S, Told, repeat, tell};

/// The file that names the editor's process, which is to be moved.
pub const SUBJECT: &str = "subject";
const TEXT: &str = "notes";
const PROMPT: &str = "READY> ";
const ESCAPE: &str = "\u{1b}";
const STOP: &str = "\u{1a}";
/// Lines from one stop of the editor to the next.
const LINES: u64 = 10;
/// After it the editor knows that nothing belongs to a key.
const KEY: Duration = Duration::from_millis(50);

/// The hidden command's arguments.
#[derive(Debug, Args)]
pub struct TypistArgs {
    /// For so long
    #[arg(long, default_value_t = 1)]
    seconds: u64,
    /// Seconds after which what a key should bring to the screen is taken as lost
    #[arg(long, default_value_t = PATIENCE_S)]
    patience: u64,
}

struct Terminal {
    keys: ChildStdin,
    output: Receiver<Vec<u8>>,
    /// What nobody has waited for yet.
    screen: String,
    patience: Duration,
}

/// Runs in a node.
#[must_use]
pub fn run(args: &TypistArgs) -> ExitCode {
    tell(|told| work(args, told))
}

fn work(args: &TypistArgs, told: &mut Told) -> Result<(), String> {
    let mut script = Command::new("script");
    let shell = format!("exec env PS1='{PROMPT}' bash --norc --noprofile -i");
    script.args(["-qfec", &shell, "/dev/null"]).env("TERM", "xterm").env("HISTFILE", "");
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(|error| format!("script: {error}"))?;
    let (Some(keys), Some(output)) = (script.stdin.take(), script.stdout.take()) else { return Err("script has no pipes".into()) };
    let mut terminal = Terminal { keys, output: collect(output), screen: String::new(), patience: Duration::from_secs(args.patience) };
    terminal.expect(PROMPT)?;
    terminal.press(&format!("sh -c 'echo $$ >new; mv new {SUBJECT}; exec vim -u NONE -n {TEXT}'\r"))?;
    terminal.expect("[New File]")?;
    let mut text = String::new();
    repeat(Instant::now() + Duration::from_secs(args.seconds), told, |number| {
        terminal.add_line(number, &mut text)?;
        if number % LINES == 0 { terminal.calculate(number) } else { Ok(()) }
    })?;
    terminal.press(":q\r")?;
    terminal.expect(PROMPT)?;
    terminal.press("exit\r")?;
    let status = script.wait().map_err(|error| error.to_string())?;
    if status.success() { Ok(()) } else { Err(format!("the shell ended with {status}")) }
}

/// Until the terminal is closed.
fn collect(mut output: impl Read + Send + 'static) -> Receiver<Vec<u8>> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = output.read(&mut buffer) {
            if sender.send(buffer.get(..count).unwrap_or_default().to_vec()).is_err() {
                return;
            }
        }
    });
    receiver
}

impl Terminal {
    /// Writes one and saves it.
    fn add_line(&mut self, number: u64, text: &mut String) -> Result<(), String> {
        let line = format!("line {number}");
        self.press(&format!("{}{line}", if text.is_empty() { "i" } else { "Go" }))?;
        // Alone: with what follows it would be a key of its own.
        self.press(ESCAPE)?;
        std::thread::sleep(KEY);
        self.press(":w\r")?;
        text.push_str(&line);
        text.push('\n');
        // The line itself is not awaited: on a busy machine vim sometimes draws it only after the next key. The size tells this message from the last.
        self.expect(&format!(" {} bytes written", text.len()))?;
        let found = fs::read_to_string(TEXT).map_err(|error| format!("{TEXT}: {error}"))?;
        if found == *text {
            Ok(())
        } else {
            Err(format!("{TEXT} has {} bytes that are not the {} that were typed", found.len(), text.len()))
        }
    }

    /// Lets the shell do it.
    fn calculate(&mut self, number: u64) -> Result<(), String> {
        self.press(STOP)?;
        self.expect(PROMPT)?;
        self.press(&format!("echo $(({number} * 7 + 1000000))\r"))?;
        self.expect(&(number * 7 + 1_000_000).to_string())?;
        self.expect(PROMPT)?;
        self.press("fg\r")?;
        // The editor draws everything anew.
        self.expect(&format!("line {number}"))
    }

    fn press(&mut self, keys: &str) -> Result<(), String> {
        self.keys.write_all(keys.as_bytes()).map_err(|error| format!("typing: {error}"))
    }

    /// Waits until it appears.
    fn expect(&mut self, text: &str) -> Result<(), String> {
        loop {
            if let Some(at) = self.screen.find(text) {
                self.screen.drain(..at + text.len());
                return Ok(());
            }
            let Ok(more) = self.output.recv_timeout(self.patience) else {
                return Err(format!("no {text:?} appears, but {:?}", self.screen));
            };
            self.screen.push_str(&String::from_utf8_lossy(&more));
        }
    }
}
