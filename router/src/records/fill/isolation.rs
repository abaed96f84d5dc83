//! Separates the texts that a model cannot embed from the others of their batch.
//!
//! The status does not show the cause: providers answer a long text with 400 or 500, and a wrong model name with 400 as
//! well. So a failure counts against the texts only if the model then embeds a harmless one.

use tonic::{Code, Status};

const PROBE_TEXT: &str = "probe";

/// The results for a batch, each with the position of its text.
pub(super) struct BatchOutcome<T> {
    pub embedded: Vec<(usize, T)>,
    pub rejected: Vec<(usize, Status)>,
    /// The failure of the model that has left the remaining texts without a result.
    pub outage: Option<Status>,
}

/// Embeds the texts, and halves each part that fails.
pub(super) async fn embed_isolating<T, F>(
    texts: &[String],
    embed: impl Fn(Vec<String>) -> F,
) -> BatchOutcome<T>
where
    F: Future<Output = Result<Vec<T>, Status>>,
{
    let mut outcome = BatchOutcome { embedded: Vec::new(), rejected: Vec::new(), outage: None };
    let mut parts = vec![(0, texts)];
    while let Some((start, part)) = parts.pop() {
        let status = match embed(part.to_vec()).await {
            Ok(vectors) => {
                outcome.embedded.extend((start..).zip(vectors));
                continue;
            }
            Err(status) => status,
        };
        if status.code() == Code::ResourceExhausted || embed(vec![PROBE_TEXT.to_owned()]).await.is_err() {
            outcome.outage = Some(status);
            break;
        }
        if part.len() > 1 {
            let (first, second) = part.split_at(part.len() / 2);
            parts.extend([(start + first.len(), second), (start, first)]);
        } else {
            outcome.rejected.push((start, status));
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn rejected_text_blocks_no_other() {
        let texts = ["a", "bb", "bad", "cccc", "bad"].map(String::from);
        let outcome = embed_isolating(&texts, |part| {
            let lengths: Vec<usize> = part.iter().map(String::len).collect();
            ready(if lengths.contains(&3) { Err(Status::unavailable("500")) } else { Ok(lengths) })
        });
        let BatchOutcome { embedded, rejected, outage } = outcome.await;
        assert_eq!(embedded, [(0, 1), (1, 2), (3, 4)]);
        assert_eq!(rejected.iter().map(|(position, _)| *position).collect::<Vec<_>>(), [2, 4]);
        assert!(outage.is_none());
    }

    #[tokio::test]
    async fn outage_rejects_no_text_and_ends_the_batch() {
        for (code, expected_calls) in [(Code::InvalidArgument, 2), (Code::ResourceExhausted, 1)] {
            let calls = Cell::new(0);
            let texts = ["a", "b", "c"].map(String::from);
            let outcome = embed_isolating::<(), _>(&texts, |_| {
                calls.set(calls.get() + 1);
                ready(Err(Status::new(code, "")))
            });
            let outcome = outcome.await;
            assert!(outcome.rejected.is_empty() && outcome.outage.is_some());
            assert_eq!(calls.get(), expected_calls);
        }
    }
}
