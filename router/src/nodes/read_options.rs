//! The checked read options of a request: replica preference, consistency and partial responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::ids::{LogIndex, PartitionId};
use flotilla_model::limits::{LAG_MS_MAX, TOKENS_MAX};
use flotilla_model::restriction::Restriction;
use flotilla_model::schema::check_max;
use flotilla_proto::syncs::parse_lsn;
use flotilla_proto::v1::{Consistency, PartialResults, ReadPreference};
use flotilla_proto::{shard, v1};
use smart_default::SmartDefault;

use crate::nodes::deadline::Deadline;

/// An optional partition must answer before this fraction (1/n) of the time is left, so that a response
/// without it still arrives in time.
const PARTIAL_MARGIN_DIVISOR: u32 = 5;
const PARTIAL_MARGIN_MAX: Duration = Duration::from_millis(250);

/// A checked `ReadOptions`. The default is for the reads of the router itself: linearizable, from the
/// leaders.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct ReadOptions {
    /// The replicas that are called first. `Unspecified`: the least loaded ones.
    #[default(ReadPreference::Leader)]
    pub preference: ReadPreference,
    #[default(Consistency::Linearizable)]
    consistency: Consistency,
    max_lag_ms: u64,
    at_least: BTreeMap<PartitionId, LogIndex>,
    /// Whether the response may be incomplete because a partition is unavailable.
    pub allows_partial: bool,
    /// The position of PostgreSQL that the collection must reach first.
    pub(crate) postgres_lsn: Option<u64>,
    /// The caller's restriction. The router sets it when it accepts the request.
    pub(crate) restriction: Option<Arc<Restriction>>,
    /// Whether a scan of a moment may lack the vectors that were dropped since.
    pub(crate) accepts_present_schema: bool,
}

impl ReadOptions {
    /// Checks the read options of a request.
    ///
    /// # Errors
    /// A violation with the field, its limit and its value.
    pub fn new(read: Option<&v1::ReadOptions>) -> Result<ReadOptions, Violation> {
        let Some(read) = read else {
            return Ok(ReadOptions { preference: ReadPreference::Unspecified, ..ReadOptions::default() });
        };
        let preference = ReadPreference::try_from(read.preference)
            .map_err(|_| Violation::range("read.preference", 0, 3, read.preference))?;
        let consistency = match Consistency::try_from(read.consistency) {
            Ok(Consistency::Unspecified) => Consistency::Linearizable,
            Ok(consistency) => consistency,
            Err(_) => return Err(Violation::range("read.consistency", 0, 3, read.consistency)),
        };
        let allows_partial = match PartialResults::try_from(read.partial) {
            Ok(partial) => partial == PartialResults::Allow,
            Err(_) => return Err(Violation::range("read.partial", 0, 2, read.partial)),
        };
        let max_lag_ms = max_lag_ms(consistency, read.max_lag_ms)?;
        check_max("read.tokens", "tokens", TOKENS_MAX, read.tokens.len())?;
        let mut at_least = BTreeMap::new();
        for token in &read.tokens {
            let newest = at_least.entry(PartitionId(token.partition)).or_insert(0);
            *newest = token.log_index.max(*newest);
        }
        let linearizable = ReadOptions { preference, allows_partial, ..ReadOptions::default() };
        if read.postgres_lsn.is_empty() {
            return Ok(ReadOptions { consistency, max_lag_ms, at_least, ..linearizable });
        }
        let position = parse_lsn(&read.postgres_lsn).ok_or_else(|| {
            let reason = format!("must have the form 0/16B3748, got `{:.40}`", read.postgres_lsn);
            Violation::new("read.postgres_lsn", reason)
        })?;
        // Only a linearizable read is sure to see the writes of the sync.
        Ok(ReadOptions { postgres_lsn: Some(position), ..linearizable })
    }

    /// Options for statistics: any consistency, the leader first, unavailable partitions are left out.
    pub fn best_effort() -> ReadOptions {
        ReadOptions { consistency: Consistency::Any, allows_partial: true, ..ReadOptions::default() }
    }

    /// The caller's restriction, if it has a row filter.
    pub(crate) fn row_restriction(&self) -> Option<&Restriction> {
        self.restriction.as_deref().filter(|restriction| restriction.filter().is_some())
    }

    /// Whether the read must see all acknowledged writes.
    pub fn is_linearizable(&self) -> bool {
        self.consistency == Consistency::Linearizable
    }

    /// Whether a replica may answer however old its data is.
    pub fn allows_any_age(&self) -> bool {
        self.consistency == Consistency::Any
    }

    /// Returns the freshness that a replica of `partition` must have.
    pub fn freshness(&self, partition: PartitionId) -> shard::Freshness {
        shard::Freshness {
            consistency: self.consistency.into(),
            max_lag_ms: self.max_lag_ms,
            at_least: self.at_least.get(&partition).copied().unwrap_or(0),
            allows_follower: false,
        }
    }

    /// Returns the deadline of a partition: that of the request, or slightly earlier if the response may omit
    /// the partition.
    pub fn deadline(&self, deadline: Deadline) -> Deadline {
        if !self.allows_partial {
            return deadline;
        }
        let remaining = deadline.remaining();
        deadline.capped(remaining - (remaining / PARTIAL_MARGIN_DIVISOR).min(PARTIAL_MARGIN_MAX))
    }
}

fn max_lag_ms(consistency: Consistency, lag_ms: u64) -> Result<u64, Violation> {
    match (consistency, lag_ms) {
        // 0 selects the node's own limit.
        (Consistency::Bounded, 0..=LAG_MS_MAX) => Ok(lag_ms),
        (Consistency::Bounded, _) => Err(Violation::range("read.max_lag_ms", 1, LAG_MS_MAX, lag_ms)),
        (_, 0) => Ok(0),
        _ => {
            let reason = format!("is {lag_ms}, but is only valid with consistency bounded");
            Err(Violation::new("read.max_lag_ms", reason))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_for(read: v1::ReadOptions) -> String {
        ReadOptions::new(Some(&read)).unwrap_err().to_string()
    }

    #[test]
    fn default_read_is_linearizable() {
        for read in [None, Some(&v1::ReadOptions::default())] {
            let options = ReadOptions::new(read).unwrap();
            assert!(options.is_linearizable() && options.preference == ReadPreference::Unspecified);
        }
        let deadline = Deadline::after(Duration::from_secs(1));
        assert_eq!(ReadOptions::default().deadline(deadline).at(), deadline.at());
    }

    #[test]
    fn newest_token_per_partition_counts() {
        let token = |partition, log_index| v1::PartitionIndex { partition, log_index, node: 0 };
        let read = v1::ReadOptions {
            consistency: Consistency::Bounded.into(),
            tokens: vec![token(1, 7), token(2, 3), token(1, 5)],
            partial: PartialResults::Allow.into(),
            ..Default::default()
        };
        let options = ReadOptions::new(Some(&read)).unwrap();
        let freshness = options.freshness(PartitionId(1));
        assert_eq!((freshness.at_least, freshness.max_lag_ms), (7, 0));
        assert_eq!(options.freshness(PartitionId(9)).at_least, 0);
        let deadline = Deadline::after(Duration::from_secs(1));
        assert!(options.deadline(deadline).at() <= deadline.at() - Duration::from_millis(190));
    }

    #[test]
    fn invalid_options_name_field_and_limit() {
        let read = v1::ReadOptions::default;
        assert_eq!(
            error_for(v1::ReadOptions { preference: 9, ..read() }),
            "read.preference: must be 0 to 3, got 9"
        );
        assert_eq!(
            error_for(v1::ReadOptions { consistency: -1, ..read() }),
            "read.consistency: must be 0 to 3, got -1"
        );
        assert_eq!(
            error_for(v1::ReadOptions { partial: 3, ..read() }),
            "read.partial: must be 0 to 2, got 3"
        );
        assert_eq!(
            error_for(v1::ReadOptions { max_lag_ms: 5, ..read() }),
            "read.max_lag_ms: is 5, but is only valid with consistency bounded"
        );
        let late = v1::ReadOptions { max_lag_ms: LAG_MS_MAX + 1, consistency: 2, ..read() };
        assert_eq!(error_for(late), "read.max_lag_ms: must be 1 to 3600000, got 3600001");
        let many = v1::ReadOptions { tokens: vec![<_>::default(); TOKENS_MAX + 1], ..read() };
        assert_eq!(error_for(many), "read.tokens: 1025 tokens, the limit is 1024");
    }
}
