//! Limits of the API. Each is checked before memory of that size is allocated. Errors contain the field, the
//! limit and the value.

/// Maximum dimensions of a dense vector.
pub const DIMS_MAX: u32 = 65_536;
/// Maximum number of index-value pairs of a sparse vector.
pub const SPARSE_PAIRS_MAX: usize = 16_384;
/// Maximum number of vectors in a multivector.
pub const MULTI_VECTORS_MAX: usize = 2_048;
/// Maximum number of components of all vectors of a multivector.
pub const MULTI_VALUES_MAX: usize = 262_144;
/// Maximum number of passages of a text.
pub const PASSAGES_MAX: usize = 4_096;
/// Maximum number of components of all passages of a text.
pub const PASSAGE_VALUES_MAX: usize = 2 << 20;
/// Maximum number of passages that a request can select for each hit.
pub const HIT_PASSAGES_MAX: u32 = 100;
/// Maximum number of named vectors of a collection.
pub const VECTORS_MAX: usize = 16;
/// Maximum number of declared fields of a collection.
pub const FIELDS_MAX: usize = 256;
/// Maximum number of payload fields that a read can select.
pub const PROJECTION_MAX: usize = 64;
/// Maximum size of the name of a collection, vector or field, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum size of a text key, in bytes.
pub const KEY_BYTES_MAX: usize = 1_024;
/// Maximum size of the stored payload of a record, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 20;
/// Maximum nesting depth of lists and maps in a payload.
pub const PAYLOAD_DEPTH_MAX: usize = 32;
/// Maximum nesting depth when decoding stored data or messages of other nodes. Larger than the limits for
/// requests.
pub const NESTING_MAX: usize = 64;
/// Maximum number of records per upsert, and of keys per get or delete.
pub const BATCH_MAX: usize = 1_000;
/// Maximum number of paths that a patch sets and unsets.
pub const PATCH_PATHS_MAX: usize = 256;
/// Maximum number of JSON paths that a change of payloads removes.
pub const REMOVED_PATHS_MAX: usize = 10_000;
/// Maximum number of records per partition that a patch by filter changes at once. It changes more in steps.
pub const PATCH_MATCHES_MAX: usize = 10_000;
/// Maximum total size of the records that a patch changes at once in one partition, after the change, in
/// bytes.
pub const PATCH_BYTES_MAX: usize = 64 << 20;
/// Maximum number of concurrent replacements per collection.
pub const REPLACES_OPEN_MAX: usize = 16;
/// Number of committed replacements per collection that the server remembers, to answer retries.
pub const REPLACES_KEPT_MAX: usize = 64;
/// Maximum number of conflicts that a response lists. It contains only the number of further ones.
pub const CONFLICTS_MAX: usize = 1_000;
/// Latest expiry time of a record, in milliseconds since 1970: the end of the year 9999.
pub const EXPIRES_AT_MS_MAX: u64 = 253_402_300_799_999;
/// Maximum time to live of the records of an upsert, in milliseconds: 100 years.
pub const TTL_MS_MAX: u64 = 3_155_760_000_000;
/// Maximum number of searches of a batch.
pub const SEARCHES_MAX: usize = 1_000;
/// Searches of one query in one call from a router to a partition, and short searches in one pass.
pub const PARTITION_SEARCHES_MAX: usize = 8;
/// Searches of a batch in one such call, and scans in one pass. Larger matrix products are hardly faster.
pub const PARTITION_BATCH_MAX: usize = 64;
/// Maximum number of partitions that a node searches together.
pub const JOINT_PARTITIONS_MAX: usize = 64;
/// Maximum `limit` of a search, and maximum `offset + limit`.
pub const LIMIT_MAX: u32 = 10_000;
/// Default `limit` of a search.
pub const LIMIT_DEFAULT: u32 = 10;
/// Maximum number of positive and negative examples of a recommendation.
pub const EXAMPLES_MAX: usize = 100;
/// Maximum number of hits per group.
pub const GROUP_SIZE_MAX: u32 = 100;
/// Default number of hits per group.
pub const GROUP_SIZE_DEFAULT: u32 = 3;
/// Maximum size of a text that forms a group, in bytes.
pub const GROUP_BYTES_MAX: usize = 1_024;
/// Maximum number of aggregations per request, including nested ones.
pub const AGGREGATIONS_MAX: usize = 64;
/// Maximum nesting depth of aggregations.
pub const AGGREGATION_DEPTH_MAX: usize = 3;
/// Maximum number of `terms` buckets in a response.
pub const TERMS_MAX: u32 = 10_000;
/// Default number of `terms` buckets in a response.
pub const TERMS_DEFAULT: u32 = 10;
/// Maximum number of ranges per aggregation.
pub const RANGES_MAX: usize = 256;
/// Maximum number of percentiles per aggregation.
pub const PERCENTS_MAX: usize = 64;
/// Maximum number of groups that a partition counts for one aggregation.
pub const GROUPS_MAX: usize = 1_000_000;
/// Maximum result of an exact count of distinct values.
pub const DISTINCT_VALUES_MAX: usize = 1_000_000;
/// Maximum number of conditions on the groups of one aggregation.
pub const HAVING_MAX: usize = 16;
/// Maximum number of empty histogram buckets in a response.
pub const EMPTY_GROUPS_MAX: usize = 100_000;
/// Number of leading bytes of a text that determine its sort position.
pub const ORDER_BYTES_MAX: usize = 32 << 10;
/// Maximum number of fields by which a scan sorts.
pub const ORDER_FIELDS_MAX: usize = 8;
/// Default `limit` of a scan.
pub const PAGE_DEFAULT: u32 = 100;
/// Maximum `ef` of a search and `ef_construction` of an index.
pub const EF_MAX: u32 = 65_536;
/// Maximum `oversampling` of a search.
pub const OVERSAMPLING_MAX: f32 = 100.0;
/// Minimum and maximum `m` of a graph index.
pub const M_RANGE: (u32, u32) = (2, 256);
/// Maximum nesting depth of a filter.
pub const FILTER_DEPTH_MAX: usize = 32;
/// Maximum number of conditions in a filter.
pub const FILTER_NODES_MAX: usize = 65_000;
/// Number of conditions that all versions accept in a filter, independent of their size.
pub const SMALL_FILTER_NODES_MAX: usize = 1_024;
/// Maximum number of values in an `except` condition. Unlike `in`, it cannot be split into several
/// conditions.
pub const EXCEPT_VALUES_MAX: usize = 100_000;
/// Maximum number of values in an `in` condition.
pub const FILTER_VALUES_MAX: usize = 10_000;
/// Maximum number of undeclared fields per request that the partitions search for, to warn about misspelled
/// names.
pub const UNKNOWN_FIELDS_MAX: usize = 16;
/// Maximum size of a pattern in a filter, in bytes. The state of the matcher has one bit for each character.
pub const GLOB_BYTES_MAX: usize = 256;
/// Maximum size of a regular expression: in bytes, and in characters with all repetitions written out.
pub const REGEX_SIZE_MAX: usize = 512;
/// Maximum number of regular expressions in a filter.
pub const FILTER_REGEXES_MAX: usize = 16;
/// Maximum number of matching lines of a hit.
pub const HIT_LINES_MAX: u32 = 1_000;
/// Maximum size of the data URL of a picture in a search, in bytes.
pub const PICTURE_QUERY_BYTES_MAX: usize = 32 << 20;
/// Maximum size of a full-text query, in bytes.
pub const TEXT_QUERY_BYTES_MAX: usize = 4_096;
/// Maximum number of words in a full-text query.
pub const TEXT_WORDS_MAX: usize = 64;
/// Maximum size of an indexed word, in bytes. Longer words are not indexed.
pub const TEXT_WORD_BYTES_MAX: usize = 255;
/// Maximum total size of the custom stop words in Qdrant's text options, in bytes.
pub const QDRANT_STOP_WORDS_BYTES_MAX: usize = 16_384;
/// Maximum number of fields in a full-text query.
pub const TEXT_FIELDS_MAX: usize = 32;
/// Minimum and maximum weight of a field in a full-text query.
pub const FIELD_WEIGHT_RANGE: (f64, f64) = (0.001, 1_000.0);
/// Maximum number of words that synonyms add to a full-text query, over all fields.
pub const TEXT_SYNONYM_WORDS_MAX: usize = 1_000;
/// Maximum number of words in an entry of a list of synonyms or stop words.
pub const LIST_ENTRY_WORDS_MAX: usize = 16;
/// Maximum number of words that a full-text query scores for its prefixes and edits. Others only match.
pub const TEXT_EXPANSIONS_MAX: usize = 1_000;
/// Maximum number of such terms that a partition lists for one query. It lists the most frequent ones.
pub const TEXT_PARTITION_EXPANSIONS_MAX: usize = 20_000;
/// Maximum size of a list of stop words or synonyms, in bytes.
pub const TEXT_LIST_BYTES_MAX: usize = 512 << 10;
/// Maximum size of all such lists of a collection, in bytes.
pub const COLLECTION_LISTS_BYTES_MAX: usize = 1 << 20;
/// Maximum size of all such lists of a tenant, in bytes.
pub const TENANT_LISTS_BYTES_MAX: usize = 2 << 20;
/// Maximum size of all such lists of a cluster, in bytes. The placement map contains them.
pub const CLUSTER_LISTS_BYTES_MAX: usize = 16 << 20;
/// The bytes that an annotation counts in addition to its key and its value. This limits the number of short
/// annotations.
pub const ANNOTATION_OVERHEAD_BYTES: usize = 16;
/// Maximum size of the annotations of a collection, in bytes.
pub const COLLECTION_ANNOTATIONS_BYTES_MAX: usize = 128 << 10;
/// Maximum size of the annotations of a tenant, in bytes.
pub const TENANT_ANNOTATIONS_BYTES_MAX: usize = 2 << 20;
/// Maximum size of the annotations of a cluster, in bytes. The placement map contains them.
pub const CLUSTER_ANNOTATIONS_BYTES_MAX: usize = 16 << 20;
/// Maximum BM25 parameter `k1` of a field.
pub const FIELD_K1_MAX: f64 = 100.0;
/// Maximum size of a text for which a call returns the tokens, in bytes.
pub const ANALYZED_BYTES_MAX: usize = 16 << 10;
/// Maximum edit distance of fuzzy matching.
pub const FUZZY_EDITS_MAX: u32 = 2;
/// Maximum weight of a list of hits in a weighted fusion.
pub const FUSION_WEIGHT_MAX: f32 = 1_000_000.0;
/// Maximum number of highlighted passages per hit.
pub const HIGHLIGHT_FRAGMENTS_MAX: u32 = 100;
/// Maximum length of a highlighted passage, in characters.
pub const HIGHLIGHT_CHARS_MAX: u32 = 10_000;
/// Default length of a highlighted passage, in characters.
pub const HIGHLIGHT_CHARS_DEFAULT: u32 = 150;
/// Maximum size of the marks before and after a highlighted word, in bytes.
pub const HIGHLIGHT_MARK_BYTES_MAX: usize = 64;
/// Maximum size of a filter in text form, in bytes.
pub const FILTER_TEXT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of collections per cluster.
pub const COLLECTIONS_MAX: usize = 1_000_000;
/// Maximum number of collections in a placement map that is sent as one message.
pub const SMALL_MAP_COLLECTIONS_MAX: usize = 10_000;
/// Partitions of an earlier backup that one cut compares with their present state.
pub const CUT_FINGERPRINTS_MAX: usize = 4_096;
/// Word lists, annotations or definitions of derived vectors of a collection up to this size, in bytes, do
/// not count for the limits of its tenant and of the cluster.
pub const UNCOUNTED_SETTINGS_BYTES_MAX: usize = 1 << 10;
/// Aliases of one collection.
pub const ALIASES_MAX: usize = 64;
/// Vectors that a collection can have in its lifetime, including the dropped ones.
pub const VECTOR_SLOTS_MAX: usize = 256;
/// Stages of one query.
pub const QUERY_STAGES_MAX: usize = 256;
/// Levels of the stages of a query.
pub const QUERY_DEPTH_MAX: usize = 32;
/// Hits of all inputs of a query together.
pub const QUERY_HITS_MAX: usize = 200_000;
/// Size of the filters that the stages of a query inherit from later stages, in bytes.
pub const INHERITED_FILTER_BYTES_MAX: usize = 16 << 20;
/// Inputs of one stage.
pub const STAGE_INPUTS_MAX: usize = 64;
/// Hits of an input without a limit.
pub const INPUT_LIMIT_DEFAULT: u32 = 100;
/// Hits from which a stage selects diverse ones. It reads the vectors of all of them.
pub const DIVERSIFIED_HITS_MAX: usize = 1_000;
/// Text fields of a derived vector.
pub const EMBEDDED_FIELDS_MAX: usize = 16;
/// Size of a prefix of a derived vector, and of each other text in its definition, in bytes.
pub const EMBEDDING_SETTING_BYTES_MAX: usize = 1 << 10;
/// Hits that models rerank, in all stages of a query together.
pub const RERANKED_HITS_MAX: usize = 1_000;
/// Estimated tokens that models read for one request, with all its steps. The largest message has about as
/// many.
pub const MODEL_TOKENS_MAX: u64 = 16_000_000;
/// A reranked hit counts at least this much against [`MODEL_TOKENS_MAX`], because providers also bill by the
/// number of texts.
pub const RERANKED_HIT_TOKENS_MIN: u64 = 500;
/// Hits that a search reranks by default.
pub const RERANKED_HITS_DEFAULT: usize = 50;
/// Size of the text of a query for a model, in bytes.
pub const MODEL_QUERY_BYTES_MAX: usize = 64 << 10;
/// Named conditions of a formula.
pub const FORMULA_CONDITIONS_MAX: usize = 1_000;
/// Size of the text of a formula, in bytes.
pub const FORMULA_BYTES_MAX: usize = 65_536;
/// Maximum number of partitions per collection.
pub const PARTITIONS_MAX: u32 = 256;
/// Valid numbers of voting replicas per partition.
pub const REPLICATION_FACTORS: [u32; 4] = [1, 2, 3, 5];
/// Default number of voting replicas per partition, if the cluster has enough nodes.
pub const REPLICATION_FACTOR_DEFAULT: u32 = 3;
/// Maximum number of nodes per cluster.
pub const NODES_MAX: usize = 1_024;
/// Maximum `max_lag_ms` of a read with bounded consistency, in milliseconds.
pub const LAG_MS_MAX: u64 = 3_600_000;
/// Default `max_lag_ms` of a read with bounded consistency, in milliseconds.
pub const LAG_MS_DEFAULT: u64 = 5_000;
/// Maximum number of commit tokens per read.
pub const TOKENS_MAX: usize = 1_024;
/// Default number of partitions of a collection on a single node. In a cluster, the default is the number of
/// shard nodes.
pub const PARTITIONS_DEFAULT: u32 = 1;
/// Maximum size of a gRPC message in either direction, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Number of slots of a collection with hashed keys.
pub const SLOTS: usize = 1_024;

/// Maximum number of hash functions that select an LSH bucket.
pub const LSH_COARSE_MAX: u32 = 20;
/// Maximum number of hash functions that rank the rows of an LSH bucket.
pub const LSH_FINE_MAX: u32 = 64;
