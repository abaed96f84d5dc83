//! Read options: which replicas serve a read, and how fresh its answer must be.
//!
//! Options of the read override those of the client. The defaults are linearizable reads from any replica.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::ids::{LogIndex, PartitionId};
use flotilla_proto::v1;

/// Which replicas a read uses first. It falls back to the others if those do not respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadPreference {
    /// The least loaded replicas, including the master.
    #[default]
    Balanced,
    /// The master, which accepts the writes.
    Master,
    /// The other replicas. Without an explicit [`Consistency`], answers may be up to 5 s stale.
    Replica,
    /// The replica with the lowest recent latency. Staleness as for `Replica`.
    Nearest,
}

/// How fresh an answer must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Contains all writes acknowledged before the call.
    Linearizable,
    /// Contains all writes acknowledged at least this long before the call: 1 ms to 1 h.
    Bounded(Duration),
    /// No guarantee: returns the current state of the replica.
    Any,
}

/// Commit tokens: the log index of each partition at which it acknowledged a write. A read with these tokens
/// sees the write on any replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tokens(BTreeMap<PartitionId, LogIndex>);

impl Tokens {
    /// Merges other tokens, keeping the highest log index of each partition.
    pub fn merge(&mut self, other: &Tokens) {
        for (partition, index) in &other.0 {
            let newest = self.0.entry(*partition).or_default();
            *newest = (*newest).max(*index);
        }
    }

    /// Returns the log index that each partition must have reached.
    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, LogIndex)> {
        self.0.iter().map(|(partition, index)| (*partition, *index))
    }

    /// Returns true if a read with these tokens does not have to wait for any write.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<&v1::Coverage> for Tokens {
    fn from(coverage: &v1::Coverage) -> Tokens {
        Tokens(coverage.indexes.iter().map(|i| (PartitionId(i.partition), i.log_index)).collect())
    }
}

/// Options of a read. Unset options use the client's defaults.
///
/// ```
/// use std::time::Duration;
/// use flotilla_client::{Consistency, ReadOptions, ReadPreference};
///
/// let read = ReadOptions::new()
///     .preference(ReadPreference::Replica)
///     .consistency(Consistency::Bounded(Duration::from_secs(1)))
///     .allow_partial(true);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    preference: Option<ReadPreference>,
    consistency: Option<Consistency>,
    allow_partial: Option<bool>,
    tokens: Tokens,
    postgres_lsn: Option<String>,
}

impl ReadOptions {
    /// No options set.
    pub fn new() -> ReadOptions {
        ReadOptions::default()
    }

    /// Sets which replicas to use first.
    pub fn preference(mut self, preference: ReadPreference) -> ReadOptions {
        self.preference = Some(preference);
        self
    }

    /// Sets how fresh the answer must be.
    pub fn consistency(mut self, consistency: Consistency) -> ReadOptions {
        self.consistency = Some(consistency);
        self
    }

    /// Requires the answer to contain the writes that returned these tokens.
    pub fn after(mut self, tokens: &Tokens) -> ReadOptions {
        self.tokens.merge(tokens);
        self
    }

    /// Waits until the sync of the collection has applied the commits of PostgreSQL up to a position such as
    /// `0/16B3748`. The read is then linearizable.
    pub fn postgres_lsn(mut self, position: impl Into<String>) -> ReadOptions {
        self.postgres_lsn = Some(position.into());
        self
    }

    /// Allows partial answers if some partitions do not respond in time; the coverage of the answer lists
    /// them. By default the call fails instead.
    pub fn allow_partial(mut self, is_allowed: bool) -> ReadOptions {
        self.allow_partial = Some(is_allowed);
        self
    }

    /// Fills unset options from `other` and merges its tokens.
    pub(crate) fn or(mut self, other: &ReadOptions) -> ReadOptions {
        self.preference = self.preference.or(other.preference);
        self.consistency = self.consistency.or(other.consistency);
        self.allow_partial = self.allow_partial.or(other.allow_partial);
        self.postgres_lsn = self.postgres_lsn.or_else(|| other.postgres_lsn.clone());
        self.after(&other.tokens)
    }

    /// The replica preference, or the default.
    pub(crate) fn preference_or_default(&self) -> ReadPreference {
        self.preference.unwrap_or_default()
    }

    pub(crate) fn to_wire(&self) -> v1::ReadOptions {
        let preference = match self.preference_or_default() {
            ReadPreference::Balanced => v1::ReadPreference::Unspecified,
            ReadPreference::Master => v1::ReadPreference::Leader,
            ReadPreference::Replica => v1::ReadPreference::Replica,
            ReadPreference::Nearest => v1::ReadPreference::Nearest,
        };
        let (consistency, max_lag_ms) = match self.consistency {
            None if matches!(preference, v1::ReadPreference::Replica | v1::ReadPreference::Nearest) => {
                (v1::Consistency::Bounded, 0)
            }
            None | Some(Consistency::Linearizable) => (v1::Consistency::Linearizable, 0),
            Some(Consistency::Bounded(lag)) => {
                (v1::Consistency::Bounded, u64::try_from(lag.as_millis()).unwrap_or(u64::MAX).max(1))
            }
            Some(Consistency::Any) => (v1::Consistency::Any, 0),
        };
        let partial = if self.allow_partial == Some(true) {
            v1::PartialResults::Allow
        } else {
            v1::PartialResults::Deny
        };
        v1::ReadOptions {
            preference: preference.into(),
            consistency: consistency.into(),
            max_lag_ms,
            // Linearizable reads contain all acknowledged writes, so they need no tokens.
            tokens: match consistency {
                v1::Consistency::Linearizable => Vec::new(),
                _ => self.tokens.iter().map(token_to_wire).collect(),
            },
            partial: partial.into(),
            postgres_lsn: self.postgres_lsn.clone().unwrap_or_default(),
        }
    }
}

fn token_to_wire((partition, log_index): (PartitionId, LogIndex)) -> v1::PartitionIndex {
    v1::PartitionIndex { partition: partition.0, log_index, node: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(indexes: &[(u64, u64)]) -> Tokens {
        Tokens(indexes.iter().map(|(partition, index)| (PartitionId(*partition), *index)).collect())
    }

    #[test]
    fn read_options_override_client_defaults() {
        let client = ReadOptions::new().preference(ReadPreference::Replica).allow_partial(true);
        let wire =
            ReadOptions::new().consistency(Consistency::Any).after(&tokens(&[(1, 5)])).or(&client).to_wire();
        assert_eq!(wire.preference(), v1::ReadPreference::Replica);
        assert_eq!((wire.consistency(), wire.partial()), (v1::Consistency::Any, v1::PartialResults::Allow));
        assert_eq!((wire.tokens[0].partition, wire.tokens[0].log_index), (1, 5));
        let wire = ReadOptions::new().allow_partial(false).or(&client).to_wire();
        assert_eq!((wire.consistency(), wire.max_lag_ms), (v1::Consistency::Bounded, 0));
        assert_eq!(wire.partial(), v1::PartialResults::Deny);
        let wire = ReadOptions::new().to_wire();
        assert_eq!(wire.consistency(), v1::Consistency::Linearizable);
        assert_eq!(wire.preference(), v1::ReadPreference::Unspecified);
    }

    #[test]
    fn bounded_lag_is_at_least_1_ms() {
        let lag = |lag| ReadOptions::new().consistency(Consistency::Bounded(lag)).to_wire().max_lag_ms;
        assert_eq!((lag(Duration::ZERO), lag(Duration::from_micros(1_500))), (1, 1));
        assert_eq!(lag(Duration::MAX), u64::MAX);
    }

    #[test]
    fn merge_keeps_highest_log_index() {
        let mut all = tokens(&[(1, 5), (2, 9)]);
        all.merge(&tokens(&[(1, 7), (2, 3), (3, 1)]));
        assert_eq!(all, tokens(&[(1, 7), (2, 9), (3, 1)]));
        assert!(!all.is_empty() && Tokens::default().is_empty());
    }
}
