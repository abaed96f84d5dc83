//! Enums with the same variants in the model and in messages.

use flotilla_model::action::WriteMode;
use flotilla_model::aggregate::{Metric, Order, Unit};
use flotilla_model::backup::BlobKind;
use flotilla_model::filter::ValueType;
use flotilla_model::fulltext::{FieldCombination, Role};
use flotilla_model::placement::{NodeKind, NodeState};
use flotilla_model::schema::{Datatype, Distance};
use flotilla_model::tenant::Isolation;

use crate::{shard, v1};

/// An enum of the model that messages contain as a number.
pub trait WireEnum: Sized {
    /// Returns `None` for an unknown number, and for an unspecified value without a default.
    fn from_wire(number: i32) -> Option<Self>;

    /// Returns the number of the value.
    fn into_wire(self) -> i32;
}

/// `else` precedes the default, which replaces an unspecified value.
macro_rules! wire_enums {
    ($($model:ident = $wire:ty { $($variant:ident),+ } $(else $default:ident)?;)*) => {
        $(impl WireEnum for $model {
            fn from_wire(number: i32) -> Option<$model> {
                match <$wire>::try_from(number) {
                    $(Ok(<$wire>::$variant) => Some($model::$variant),)+
                    $(Ok(<$wire>::Unspecified) => Some($model::$default),)?
                    _ => None,
                }
            }

            fn into_wire(self) -> i32 {
                match self {
                    $($model::$variant => <$wire>::$variant.into(),)+
                }
            }
        })*
    };
}

wire_enums! {
    BlobKind = v1::blob::Kind { Files, DeletedKeys, WrittenRows, KeptKeys };
    Datatype = v1::Datatype { F32, F16, I8, Bit } else F32;
    Distance = v1::Distance { Cosine, Dot, Euclidean, Manhattan, Hamming };
    FieldCombination = v1::FieldCombination { Bm25f, BestField } else Bm25f;
    Isolation = v1::TenantIsolation { None, Collection, Storage };
    Metric = v1::aggregation::Metric { Count, Sum, Avg, Min, Max, Stats };
    NodeKind = v1::NodeRole { Shard, Replica };
    NodeState = v1::NodeState { Active, Draining };
    Order = v1::aggregation::terms::Order { Count, Value } else Count;
    Role = shard::term_query::Role { Optional, Bonus, Required, Excluded };
    Unit = v1::aggregation::date_histogram::Unit { Day, Week, Month, Quarter, Year };
    ValueType = v1::ValueType { Bool, Integer, Float, Text, List, Map };
    WriteMode = v1::WriteMode { Upsert, InsertOnly, UpdateOnly, IfVersion, Merge };
}
