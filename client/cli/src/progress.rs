//! Progress display on stderr: a line with a bar in terminals, otherwise at most one line per second. A final
//! line contains the total and the duration.
//!
//! In terminals, the line has the default colors, and never wraps: a narrow terminal shows only its first
//! part.

use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Interval between two lines, if stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two updates of a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum width of the line in a terminal, in characters.
const WIDTH_MAX: usize = 79;
/// Maximum width of the label in a terminal, in characters.
const LABEL_WIDTH_MAX: usize = 24;
/// Width of the bar in characters, without its brackets. A shorter bar is left out.
const BAR_WIDTH_MIN: usize = 5;
const BAR_WIDTH_MAX: usize = 30;

/// A progress display. Several tasks can share it.
pub struct Progress {
    label: String,
    /// Name of the items, if the display contains it.
    noun: Option<&'static str>,
    bar: ProgressBar,
    is_terminal: bool,
    interval: Duration,
    throttle: Throttle,
    started: Instant,
}

impl Progress {
    /// Starts a progress display; `total` is `None` if the number of items is unknown.
    pub fn new(label: &str, total: impl Into<Option<u64>>) -> Progress {
        let is_terminal = std::io::stderr().is_terminal();
        let (target, interval) = if is_terminal {
            (ProgressDrawTarget::stderr_with_hz(5), REDRAW_INTERVAL)
        } else {
            (ProgressDrawTarget::hidden(), LINE_INTERVAL)
        };
        let bar = ProgressBar::with_draw_target(total.into(), target);
        Progress::with_bar(label, bar, is_terminal, interval)
    }

    /// Shows the name of the items instead of their rate. This is useful for items that take seconds.
    pub fn with_noun(self, noun: &'static str) -> Progress {
        Progress { noun: Some(noun), ..self }
    }

    fn with_bar(label: &str, bar: ProgressBar, is_terminal: bool, interval: Duration) -> Progress {
        // The only element that indicatif shortens to the width of the terminal.
        if let Ok(style) = ProgressStyle::with_template("{wide_msg}") {
            bar.set_style(style);
        }
        bar.set_message(label.to_owned());
        Progress {
            label: label.to_owned(),
            noun: None,
            bar,
            is_terminal,
            interval,
            throttle: Throttle::default(),
            started: Instant::now(),
        }
    }

    /// Adds `done` finished items.
    pub fn advance(&self, done: u64) {
        self.bar.inc(done);
        self.show_if_due();
    }

    /// Sets the number of finished items.
    pub fn set(&self, done: u64) {
        self.bar.set_position(done);
        self.show_if_due();
    }

    /// Sets the number of all items.
    pub fn set_total(&self, total: u64) {
        self.bar.set_length(total);
    }

    /// Ends the display without a final line.
    pub fn clear(&self) {
        self.bar.finish_and_clear();
    }

    /// Returns the number of finished items.
    pub fn done(&self) -> u64 {
        self.bar.position()
    }

    /// Prints a message above the display.
    pub fn print(&self, message: &str) {
        self.bar.suspend(|| eprintln!("{message}"));
    }

    /// Ends the display and prints the total and the duration.
    pub fn finish(&self) {
        let seconds = self.started.elapsed().as_secs_f64();
        // Read before `finish_and_clear`, which moves the bar to its end.
        let done = self.bar.position();
        self.bar.finish_and_clear();
        let rate = done as f64 / seconds.max(1e-9);
        match self.noun {
            Some(noun) => eprintln!("{}: {done} {noun} in {seconds:.1} s", self.label),
            None => eprintln!("{}: {done} in {seconds:.1} s ({rate:.0}/s)", self.label),
        }
    }

    fn show_if_due(&self) {
        let elapsed = self.started.elapsed();
        if !self.throttle.is_due(elapsed, self.interval) {
            return;
        }
        let done = self.bar.position();
        let total = self.bar.length();
        let rate = done as f64 / elapsed.as_secs_f64().max(1e-9);
        let numbers = match (self.noun, total) {
            (Some(noun), Some(total)) => format_items(done, total, rate, noun),
            _ => format_line(done, total, rate),
        };
        if self.is_terminal {
            let share = total.map(|total| done as f64 / total.max(1) as f64);
            self.bar.set_message(terminal_line(&self.label, &numbers, share));
        } else {
            eprintln!("{}: {numbers}", self.label);
        }
    }
}

/// Returns the line for a terminal: the label, the numbers, and a bar in the remaining columns if the
/// finished share is known.
fn terminal_line(label: &str, numbers: &str, share: Option<f64>) -> String {
    let label: String = label.chars().take(LABEL_WIDTH_MAX).collect();
    let line = format!("{label}: {numbers}");
    // A space and two brackets surround the bar.
    let width = WIDTH_MAX.saturating_sub(line.chars().count() + 3).min(BAR_WIDTH_MAX);
    let Some(share) = share.filter(|_| width >= BAR_WIDTH_MIN) else { return line };
    let filled = "=".repeat((share.clamp(0.0, 1.0) * width as f64) as usize);
    format!("{line} [{filled:width$}]")
}

/// Formats the progress, the rate and the remaining time. Without finished items, the remaining time is
/// unknown.
fn format_line(done: u64, total: Option<u64>, rate: f64) -> String {
    match total {
        None => format!("{done}, {rate:.0}/s"),
        Some(total) if done == 0 => format!("0/{total}"),
        Some(total) => {
            let remaining_s = total.saturating_sub(done) as f64 / rate;
            format!("{done}/{total}, {rate:.0}/s, {remaining_s:.0} s left")
        }
    }
}

/// Formats the progress with the name of the items, and the remaining time.
fn format_items(done: u64, total: u64, rate: f64, noun: &str) -> String {
    let items = format!("{done} of {total} {noun}");
    if done == 0 { items } else { format!("{items}, {:.0} s left", total.saturating_sub(done) as f64 / rate) }
}

/// Ensures that only one task shows each update.
#[derive(Default)]
struct Throttle(AtomicU64);

impl Throttle {
    fn is_due(&self, elapsed: Duration, interval: Duration) -> bool {
        let last = self.0.load(Ordering::Relaxed);
        let now = elapsed.as_millis() as u64;
        now >= last + interval.as_millis() as u64
            && self.0.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use indicatif::TermLike;

    use super::*;

    /// A terminal with a fixed width. Records all written texts.
    #[derive(Clone, Debug, Default)]
    struct Screen {
        width: u16,
        texts: Arc<Mutex<Vec<String>>>,
    }

    impl TermLike for Screen {
        fn width(&self) -> u16 {
            self.width
        }

        fn move_cursor_up(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_down(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn write_line(&self, text: &str) -> io::Result<()> {
            self.write_str(text)
        }

        fn write_str(&self, text: &str) -> io::Result<()> {
            self.texts.lock().unwrap().push(text.to_owned());
            Ok(())
        }

        fn clear_line(&self) -> io::Result<()> {
            Ok(())
        }

        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Shows a long label and large numbers in a terminal. Returns the written texts.
    fn shown_texts(width: u16, total: Option<u64>) -> Vec<String> {
        let screen = Screen { width, ..Screen::default() };
        let target = ProgressDrawTarget::term_like(Box::new(screen.clone()));
        let bar = ProgressBar::with_draw_target(total, target);
        let progress = Progress::with_bar(&"label".repeat(20), bar, true, Duration::ZERO);
        progress.set(123_456_789);
        let texts = screen.texts.lock().unwrap();
        texts.clone()
    }

    #[test]
    fn terminal_line_has_no_colors_and_never_wraps() {
        for width in [20, 40, 79, 80, 200] {
            for total in [None, Some(9_876_543_210)] {
                let texts = shown_texts(width, total);
                assert!(texts.iter().any(|text| text.starts_with("labellabel")), "{width}: {texts:?}");
                for text in &texts {
                    assert!(text.chars().count() <= usize::from(width), "{width}: {text:?}");
                    assert!(!text.contains('\u{1b}'), "{width}: {text:?}");
                }
            }
        }
        assert!(shown_texts(80, None).iter().any(|text| text.contains(": 123456789, ")));
    }

    #[test]
    fn terminal_line_contains_bar_if_it_fits() {
        let bar = format!("import: 10/20 [{}{}]", "=".repeat(15), " ".repeat(15));
        assert_eq!(terminal_line("import", "10/20", Some(0.5)), bar);
        assert_eq!(terminal_line("import", "10", None), "import: 10");
        let numbers = "1".repeat(60);
        assert_eq!(terminal_line("import", &numbers, Some(0.5)).len(), WIDTH_MAX);
        let numbers = "1".repeat(65);
        assert_eq!(terminal_line("import", &numbers, Some(0.5)), format!("import: {numbers}"));
    }

    #[test]
    fn remaining_time_requires_progress() {
        let lines =
            [format_line(0, Some(50), 0.0), format_line(10, Some(50), 5.0), format_line(10, None, 5.0)];
        assert_eq!(lines, ["0/50", "10/50, 5/s, 8 s left", "10, 5/s"]);
        let lines = [format_items(0, 37, 0.0, "moves"), format_items(4, 37, 0.5, "moves")];
        assert_eq!(lines, ["0 of 37 moves", "4 of 37 moves, 66 s left"]);
    }

    #[test]
    fn updates_are_throttled() {
        let throttle = Throttle::default();
        let due = |millis| throttle.is_due(Duration::from_millis(millis), LINE_INTERVAL);
        assert_eq!(
            [due(10), due(1_000), due(1_500), due(2_000), due(2_001)],
            [false, true, false, true, false]
        );
    }
}
