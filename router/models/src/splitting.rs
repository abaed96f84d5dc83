//! Halves a batch that fails. This finds the provider's limits on the number and the size of texts, and the
//! texts that it cannot process.
//!
//! The status does not show the cause: providers answer a long text or a large batch with 400 or 500, and a
//! wrong model name with 400 as well. So a text is the cause only if it fails alone, before and after a
//! harmless text succeeds.

use std::sync::Mutex;
use std::time::Duration;

use flotilla_meter as meter;
use tokio::time::Instant;

use crate::{Error, Outcome, Output};

const PROBE_TEXT: &str = "probe";
/// The limit of a provider can also be a size, so a number of texts that was too large can succeed with
/// shorter texts.
const LIMIT_LIFETIME: Duration = Duration::from_secs(60);

/// The latest limit that a provider has shown.
#[derive(Debug, Default)]
pub(crate) struct BatchLimit(Mutex<Option<ObservedLimit>>);

#[derive(Clone, Copy, Debug)]
struct ObservedLimit {
    accepted_texts: usize,
    /// The size of the smallest failed part. Much smaller batches are exempt, so that the long texts of one
    /// caller do not divide the batches of the others.
    failed_bytes: usize,
    time: Instant,
}

impl BatchLimit {
    fn allows(&self, texts: &[String]) -> bool {
        self.0.lock().ok().and_then(|limit| *limit).is_none_or(|limit| {
            texts.len() <= limit.accepted_texts
                || text_bytes(texts) < limit.failed_bytes / 2
                || limit.time.elapsed() >= LIMIT_LIFETIME
        })
    }

    fn set(&self, accepted_texts: usize, failed_bytes: usize) {
        if let Ok(mut limit) = self.0.lock() {
            *limit = Some(ObservedLimit { accepted_texts, failed_bytes, time: Instant::now() });
        }
    }
}

pub(crate) fn text_bytes(texts: &[String]) -> usize {
    texts.iter().map(String::len).sum()
}

/// Whether the texts after a rejected one still need results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterRejection {
    Stop,
    Continue,
}

/// Sends the texts in as many parts as necessary. `send` returns one output for each text.
pub(crate) async fn send_in_parts<T, F>(
    texts: Vec<String>,
    limit: &BatchLimit,
    after_rejection: AfterRejection,
    send: impl Fn(Vec<String>) -> F,
) -> Outcome<T>
where
    F: Future<Output = Result<Vec<Output<T>>, Error>>,
{
    let mut outcome = Outcome::default();
    let mut parts = vec![&texts[..]];
    let mut failed_bytes = usize::MAX;
    let mut accepted_max = 0;
    // Whether the next part is a single text that has already failed once.
    let mut is_second_attempt = false;
    while let Some(part) = parts.pop() {
        if !limit.allows(part) {
            parts.extend(halves(part));
            continue;
        }
        let is_confirmed = std::mem::take(&mut is_second_attempt);
        let copies = part.iter().inspect(|text| meter::charge(text.len() / 4)).cloned().collect();
        let error = match send(copies).await {
            Ok(outputs) => {
                accepted_max = accepted_max.max(part.len());
                outcome.results.extend(outputs.into_iter().map(Ok));
                continue;
            }
            Err(error) => error,
        };
        let is_outage = match error {
            Error::Overloaded(_) | Error::Paused(..) | Error::Unavailable(_) => true,
            // Azure asks for a pause of a day if a batch exceeds the tokens of a minute.
            Error::OverQuota(_) => part.len() == 1,
            _ if is_confirmed => false,
            // A rejection is quick and free, so the halves cost no more than a probe.
            Error::Rejected(_) if part.len() > 1 => false,
            _ => send(vec![PROBE_TEXT.to_owned()]).await.is_err(),
        };
        if is_outage {
            outcome.outage = Some(error);
            return outcome;
        }
        if part.len() > 1 {
            failed_bytes = failed_bytes.min(text_bytes(part));
            parts.extend(halves(part));
        } else if is_confirmed {
            outcome.results.push(Err(error.to_string()));
            if after_rejection == AfterRejection::Stop {
                return outcome;
            }
        } else {
            is_second_attempt = true;
            parts.push(part);
        }
    }
    if failed_bytes < usize::MAX && outcome.results.iter().all(Result::is_ok) {
        limit.set(accepted_max, failed_bytes);
    }
    outcome
}

/// Returns the second half first, as a stack requires.
fn halves(texts: &[String]) -> [&[String]; 2] {
    let (first, second) = texts.split_at(texts.len() / 2);
    [second, first]
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;

    /// Sends the words of `texts` to a provider that returns each text, unless `fail` returns an error for
    /// the request with this number. Also returns the size of each request.
    async fn run(
        texts: &str,
        limit: &BatchLimit,
        after_rejection: AfterRejection,
        fail: impl Fn(usize, &[String]) -> Option<Error>,
    ) -> (Outcome<String>, Vec<usize>) {
        let sizes = RefCell::new(Vec::new());
        let texts = texts.split_whitespace().map(String::from).collect();
        let outcome = send_in_parts(texts, limit, after_rejection, |part| {
            let error = fail(sizes.borrow().len(), &part);
            sizes.borrow_mut().push(part.len());
            let outputs = part.into_iter().map(|value| Output { value, is_truncated: false });
            ready(error.map_or_else(|| Ok(outputs.collect()), Err))
        });
        (outcome.await, sizes.take())
    }

    /// Shows a rejected text as `-`.
    fn words(outcome: &Outcome<String>) -> String {
        let words = outcome.results.iter().map(|result| result.as_ref().map_or("-", |output| &output.value));
        words.collect::<Vec<_>>().join(" ")
    }

    #[tokio::test(start_paused = true)]
    async fn limit_of_the_provider_rejects_no_text_and_is_remembered() {
        let limit = BatchLimit::default();
        let fail = |_, part: &[String]| (part.len() > 2).then(|| Error::Rejected("400".into()));
        for (pause, expected) in [(0, &[5, 2, 3, 1, 2][..]), (1, &[2, 1, 2]), (60, &[5, 2, 3, 1, 2])] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            let (outcome, sizes) = run("a b c d e", &limit, AfterRejection::Stop, fail).await;
            assert_eq!((words(&outcome).as_str(), &sizes[..]), ("a b c d e", expected));
        }
    }

    #[tokio::test]
    async fn long_texts_do_not_divide_batches_of_short_ones() {
        let limit = BatchLimit::default();
        let fail = |_, part: &[String]| (text_bytes(part) > 10).then(|| Error::Rejected("413".into()));
        assert_eq!(run("abcdefgh abcdefgh", &limit, AfterRejection::Stop, fail).await.1, [2, 1, 1]);
        assert_eq!(run("a b c d", &limit, AfterRejection::Stop, fail).await.1, [4]);
    }

    #[tokio::test]
    async fn rejected_text_blocks_no_other() {
        let limit = BatchLimit::default();
        let fail = |_, part: &[String]| part.contains(&"bad".into()).then(|| Error::Failed("500".into()));
        for (after_rejection, expected) in
            [(AfterRejection::Continue, "a b - c -"), (AfterRejection::Stop, "a b -")]
        {
            let (outcome, _) = run("a b bad c bad", &limit, after_rejection, fail).await;
            assert_eq!((words(&outcome).as_str(), outcome.outage), (expected, None));
            assert!(limit.allows(&vec!["bad".to_owned(); 5]));
        }
    }

    #[tokio::test]
    async fn short_failure_rejects_no_text() {
        let fail = |number, _: &[String]| (number == 0).then(|| Error::Failed("500".into()));
        let (outcome, _) = run("a", &BatchLimit::default(), AfterRejection::Stop, fail).await;
        assert_eq!(words(&outcome), "a");
    }

    #[tokio::test]
    async fn outage_rejects_no_text_and_ends_the_batch() {
        for (error, expected) in [
            (Error::Rejected("400".into()), &[3, 1, 1][..]),
            (Error::Failed("500".into()), &[3, 1]),
            (Error::Paused("429".into(), Duration::from_secs(9)), &[3]),
            (Error::OverQuota("429".into()), &[3, 1]),
            (Error::Unavailable("503".into()), &[3]),
        ] {
            let limit = BatchLimit::default();
            let (outcome, sizes) =
                run("a b c", &limit, AfterRejection::Continue, |_, _| Some(error.clone())).await;
            assert_eq!((outcome.results.len(), outcome.outage, &sizes[..]), (0, Some(error), expected));
        }
    }
}
