//! Aggregations: checked requests, partial results, and their combination.
//!
//! Nodes compute partial results and the router merges them, so both share this code. [`Aggregation`] is a
//! checked request, [`Datum`] a value in the form that aggregations use, and [`PartialAggregation`] a partial
//! result.
//!
//! **Invariants.** The result is identical to the last bit for any order of the values and any distribution
//! over segments and partitions. Sums stay exact until the end ([`sum`]). The switch from exact values to an
//! estimate ([`quantiles`], [`distinct`]) depends only on the values. A partition with many groups omits the
//! smallest ones. Unless that [cannot matter](has_exact_groups), the router asks again for all of them. Every
//! record is in a returned group, or counted in [`Groups::other_count`] or [`Groups::missing_count`], or in a
//! group that the request excludes.
//!
//! The query layer of the node reads the records. The router sends the requests to the partitions.

pub mod calendar;
mod datum;
pub mod distinct;
mod empty_groups;
mod exact_counts;
mod group_selection;
mod ignored_values;
mod moments;
mod number_intervals;
mod partial_result;
pub mod quantiles;
mod spec;
pub mod sum;
mod zone;

pub use calendar::{DateIntervals, Unit};
pub use datum::{Datum, GroupName, time_value, truncate_chars};
pub use distinct::{DistinctCounter, DistinctMode};
pub use empty_groups::EmptyGroupBudget;
pub use exact_counts::{check_exact_counts, has_exact_groups};
pub use ignored_values::ignored_values;
pub use moments::Moments;
pub use number_intervals::NumberIntervals;
pub use partial_result::{Group, Groups, PartialAggregation, PartialResult, ResultMismatch};
pub use quantiles::Quantiles;
pub use spec::{
    Aggregation, AggregationKind, Field, GroupCondition, GroupMetric, GroupOrder, Metric, NamedAggregation,
    Order, ValueRange,
};
pub use zone::Zone;
