//! The standard output and the standard error of all commands.
//!
//! A terminal executes control characters, and names, keys, values and errors can contain them. So the output
//! shows them as `\u001b`, except for tabs and line feeds. In JSON, this notation has the same value.

use std::borrow::Cow;
use std::io::{self, IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, Ordering};

static IS_STDOUT_CLOSED: AtomicBool = AtomicBool::new(false);

/// Like the macro of the standard library, but escapes control characters, and ignores a closed pipe.
#[macro_export]
macro_rules! eprint {
    ($($arguments:tt)*) => { $crate::terminal::print_error(&format!($($arguments)*)) };
}

/// Like [`eprint!`], with a line feed.
#[macro_export]
macro_rules! eprintln {
    ($($arguments:tt)*) => { $crate::terminal::print_error(&(format!($($arguments)*) + "\n")) };
}

/// Writes an escaped text to standard error.
pub fn print_error(text: &str) {
    if cfg!(test) {
        // The test harness captures only this macro.
        std::eprint!("{text}");
    } else {
        let _ = io::stderr().write_all(escape(text).as_bytes());
    }
}

/// Replaces the control characters, except for tabs and line feeds.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !may_have_controls(text.as_bytes()) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && !matches!(c, '\t' | '\n') {
            escaped.push_str(&format!(r"\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

/// The control characters above ASCII start with 0xc2. Without an early exit, the loop is vectorized.
fn may_have_controls(bytes: &[u8]) -> bool {
    bytes.iter().fold(false, |found, byte| found | matches!(byte, 0..=8 | 0x0b..=0x1f | 0x7f | 0xc2))
}

/// The standard output. Each write must contain whole characters.
pub struct StandardOutput {
    escapes: bool,
}

/// Returns the output for text and JSON.
pub fn stdout() -> StandardOutput {
    StandardOutput { escapes: true }
}

/// Returns the output for the content of a file, such as CSV. It is escaped only for a terminal.
pub fn file_stdout() -> StandardOutput {
    StandardOutput { escapes: io::stdout().is_terminal() }
}

/// Returns whether a write has failed because the reader has closed the pipe, as in `flotilla scan | head`.
pub fn is_stdout_closed() -> bool {
    IS_STDOUT_CLOSED.load(Ordering::Relaxed)
}

fn note_closed_pipe(error: &io::Error) {
    IS_STDOUT_CLOSED.fetch_or(error.kind() == io::ErrorKind::BrokenPipe, Ordering::Relaxed);
}

impl Write for StandardOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = if self.escapes && may_have_controls(bytes) {
            io::stdout().write_all(escape(&String::from_utf8_lossy(bytes)).as_bytes())
        } else {
            io::stdout().write_all(bytes)
        };
        written.inspect_err(note_closed_pipe).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush().inspect_err(note_closed_pipe)
    }
}

/// Prints an error of the arguments, or the help, and ends the process.
pub fn exit_with(error: &clap::Error) -> ! {
    // The error repeats the arguments between its own colors.
    if std::env::args_os().any(|argument| argument.to_string_lossy().contains(char::is_control)) {
        print_error(&error.render().to_string());
        std::process::exit(error.exit_code());
    }
    error.exit()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_json_has_no_controls_and_the_same_value() {
        for c in '\0'..='\u{ff}' {
            let text = format!("é\\{c}");
            let json = serde_json::Value::from(text.as_str()).to_string();
            assert!(!escape(&json).contains(char::is_control), "{c:?}");
            assert_eq!(serde_json::from_str::<String>(&escape(&json)).unwrap(), text);
            assert_eq!(escape(&text) == text, !c.is_control() || c == '\t' || c == '\n', "{c:?}");
        }
    }
}
