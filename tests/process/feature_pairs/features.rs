//! The list of features. A new one needs a line here, and a function that begins it and returns its
//! [`Activity`].

use super::activity::Activity;
use super::deployment::Topology;
use super::run::Run;
use super::{history, maintenance, writes};

macro_rules! features {
    ($($variant:ident => $begin:path,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($variant,)*
        }

        impl Feature {
            pub const ALL: &[Feature] = &[$(Feature::$variant,)*];

            pub async fn begin(self, run: &mut Run) -> Activity {
                match self {
                    $(Feature::$variant => Box::pin($begin(run)).await,)*
                }
            }
        }
    };
}

features! {
    Upsert => writes::upsert,
    InsertOnly => writes::insert_only,
    UpdateOnly => writes::update_only,
    IfVersion => writes::if_version,
    ConditionalWrite => writes::conditional_write,
    PatchByKey => writes::patch_by_key,
    PatchByFilter => writes::patch_by_filter,
    DeleteByKey => writes::delete_by_key,
    DeleteByFilter => writes::delete_by_filter,
    Retry => writes::retry,
    AliasWrite => writes::alias_write,
    QdrantWrite => writes::qdrant_write,
    Replacement => writes::replacement,
    SecondReplacement => writes::replacement,
    AbortedReplacement => writes::aborted_replacement,
    Fill => maintenance::fill,
    ModelChange => maintenance::model_change,
    SchemaChange => maintenance::schema_change,
    Expiry => maintenance::expiry,
    Growth => maintenance::growth,
    ReplicaMove => maintenance::replica_move,
    Compaction => maintenance::compaction,
    Backup => maintenance::backup,
    Restore => maintenance::restore,
    Branch => history::branch,
    PastRead => history::past_read,
    Watch => history::watch,
    Undo => history::undo,
    Kill => maintenance::kill,
}

impl Feature {
    pub fn all(topology: Topology) -> Vec<Feature> {
        let exists = |feature: &Feature| topology == Topology::Cluster || *feature != Feature::ReplicaMove;
        Feature::ALL.iter().copied().filter(exists).collect()
    }

    fn is_replacement(self) -> bool {
        matches!(self, Feature::Replacement | Feature::SecondReplacement | Feature::AbortedReplacement)
    }

    /// Whether the beginning of this feature can cancel `other`. The plan then pairs `other` with further
    /// features elsewhere.
    pub fn interrupts(self, other: Feature) -> bool {
        match self {
            Feature::ModelChange | Feature::SchemaChange => other.is_replacement(),
            Feature::Kill => other.is_replacement() || matches!(other, Feature::Fill | Feature::ModelChange),
            _ => false,
        }
    }

    /// Whether this feature can begin while these are open, without a long wait.
    pub fn can_begin_during(self, open: &[Feature]) -> bool {
        let has_replacement = open.iter().any(|other| other.is_replacement());
        // A replacement waits for a slot move, which waits for older replacements. After a kill, this
        // includes its own first attempt.
        match self {
            Feature::Kill => !(has_replacement && open.contains(&Feature::Growth)),
            Feature::Growth => !(has_replacement && open.contains(&Feature::Kill)),
            _ => !(self.is_replacement() && has_replacement && open.contains(&Feature::Growth)),
        }
    }

    fn is_interrupted_in(self, round: &[Feature]) -> bool {
        round.iter().skip_while(|other| **other != self).any(|later| later.interrupts(self))
    }

    /// Whether this feature cannot end before `other`, in a round that begins these features.
    pub fn waits_for(self, other: Feature, round: &[Feature]) -> bool {
        match self {
            // Its second attempt waits for the slot move, which waits for each open replacement.
            _ if self.is_replacement() && other.is_replacement() && round.contains(&Feature::Growth) => {
                self.is_interrupted_in(round) && !other.is_interrupted_in(round)
            }
            Feature::Growth | Feature::ReplicaMove | Feature::Compaction => {
                other.is_replacement() || other == Feature::Kill
            }
            Feature::Restore => other == Feature::Kill,
            _ => false,
        }
    }
}
