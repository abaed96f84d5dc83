//! Conversion between wire messages and domain types, one file per kind of object. Conversions from the wire
//! reject malformed messages. [`flotilla_model::schema`] and [`flotilla_model::filter`] perform the checks
//! that depend on the collection.

mod aggregate;
mod backup;
mod collection;
mod collection_change;
mod embedding;
mod encoded;
mod encoder;
mod enums;
mod fast_decoder;
mod fields;
mod filter;
mod fulltext;
mod group_selection;
mod map_transfer;
pub mod node_query;
mod order;
mod patch;
mod placement;
mod query;
mod record;
mod record_hash;
pub mod shared_query;
mod tenant;
mod term_query;

pub use aggregate::{CheckedAggregations, aggregate_response_to_wire, aggregations_from_wire};
pub use backup::{
    base_state_from_wire, base_state_to_wire, blob_file_to_wire, columns_to_wire, content_to_wire,
    schema_from_wire, schema_to_wire,
};
pub use collection::{collection_from_wire, collection_to_wire, spec_from_wire, spec_to_wire};
pub use collection_change::{
    alias_change_to_wire, alias_changes_from_wire, collection_change_from_wire, collection_change_to_wire,
};
pub use encoded::{
    RecordWithoutPayload, decode_key, decode_record, decode_version, encode_record, record_from_encoded,
    record_to_encoded, with_key,
};
pub use encoder::{FieldEncoder, ItemEncoder, ValueEncoder};
pub use enums::WireEnum;
pub use fields::{WireFields, fields_to_wire};
pub use filter::{
    check_expression_bytes, expression_bytes, filter_from_wire, filter_to_wire, node_filter_from_wire,
};
pub use fulltext::text_query_from_wire;
pub use map_transfer::{MapParts, MapReceiver, map_from_wire};
pub use order::{scan_order_from_wire, scan_to_wire};
pub use patch::{
    borrowed_patch_to_wire, change_from_wire, change_to_wire, edit_from_wire, edit_to_wire, patch_from_wire,
    patch_options_from_wire, patch_to_wire,
};
pub use placement::{map_to_wire, node_from_wire, node_to_wire, placement_from_wire, placement_to_wire};
pub use query::{QueryDraft, StageDraft, check_model_query, in_statistics_filter};
pub use record::{
    key_from_wire, key_to_wire, record_from_wire, record_to_wire, value_from_wire, value_to_wire,
    vector_from_wire, vector_to_wire, write_mode_from_wire,
};
pub use record_hash::record_hash;
pub use tenant::{limits_from_wire, limits_to_wire, tenancy_from_wire, tenancy_to_wire};
pub use term_query::{
    expansions_from_wire, term_query_from_wire, term_query_to_wire, word_to_wire, words_from_wire,
};
