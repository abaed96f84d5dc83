// Generated from /v1/openapi.json by `npm run generate`. Do not edit.

/** A response contains a `bigint` only if the magnitude is 2^53 or more. */
export type Int64 = number | bigint;

/** Increases the number of partitions of a collection and moves slots to the new ones. */
export type AddPartitions = {
  collection?: string;
  /**
   * new number of partitions, at most 256
   */
  partitions?: number;
};

export type AggregateRequest = {
  /** by a name of your choice; at least 1, and at most 64 including nested ones */
  aggregations?: {
    [key: string]: Aggregation;
  };
  collection?: string;
  /** absent: all records */
  filter?: Filter;
  read?: ReadOptions;
};

export type AggregateResponse = {
  /**
   * number of records that match the filter
   */
  count: Int64;
  coverage?: Coverage;
  /** by the names of the request */
  results: {
    [key: string]: AggregationResult;
  };
};

/** A metric, or a way to group records into buckets. The path `field` steps through maps and fans out over lists, as in a filter.
 * A record with several values contributes each of them to a metric, and belongs once to the bucket of each value. */
export type Aggregation = {
  /** computed within each bucket; at most 3 levels in total */
  aggregations?: {
    [key: string]: Aggregation;
  };
  /** At most one of: metric, percentiles, cardinality, terms, ranges, histogram, date_histogram. */
  cardinality?: AggregationCardinality;
  /** At most one of: metric, percentiles, cardinality, terms, ranges, histogram, date_histogram. */
  date_histogram?: AggregationDateHistogram;
  /** dotted path; optional only for METRIC_COUNT */
  field?: string;
  /** return only buckets that meet all these conditions, at most 16 */
  having?: AggregationHaving[];
  /** At most one of: metric, percentiles, cardinality, terms, ranges, histogram, date_histogram. */
  histogram?: AggregationHistogram;
  /**
   * Only at the top level of a search's aggregations over its matches: cover the matches that the search would have without those
   * parts of its filter that are joined by `and` and test only `field`. A facet then also counts the values that are not selected.
   */
  ignore_own_filter?: boolean;
  /** At most one of: metric, percentiles, cardinality, terms, ranges, histogram, date_histogram. */
  metric?: AggregationMetric;
  /** order of the buckets; absent: for terms their `order`, for ranges as requested, else ascending */
  order_by?: AggregationOrderBy;
  /** At most one of: metric, percentiles, cardinality, terms, ranges, histogram, date_histogram. */
  percentiles?: AggregationPercentiles;
  /** At most one of: metric, percentiles, cardinality, terms, ranges, histogram, date_histogram. */
  ranges?: AggregationRanges;
  /** At most one of: metric, percentiles, cardinality, terms, ranges, histogram, date_histogram. */
  terms?: AggregationTerms;
};

/** The number of distinct values. Exact up to 4,096, beyond that estimated, with the standard error that the result contains. */
export type AggregationCardinality = {
  /**
   * Never estimate: count up to 1,000,000 values in each bucket, and reject the request beyond that. Values count by their
   * 64-bit hashes; the probability that two of 1,000,000 collide is 3e-8.
   */
  exact?: boolean;
};

/** Buckets over a field declared as datetime. Requires either `interval_ms` or `unit`. */
export type AggregationDateHistogram = {
  /**
   * fixed width in milliseconds, counted from 1970-01-01
   */
  interval_ms?: Int64;
  /**
   * Instead of utc_offset_minutes, and only with `unit`: the IANA name of a time zone, such as "Europe/Berlin". A day then has 23
   * or 25 hours when daylight saving time starts or ends. The values of the buckets contain the offset of the zone.
   */
  time_zone?: string;
  /** calendar unit */
  unit?: AggregationDateHistogramUnit;
  /**
   * time zone in which days start: -1,080 to 1,080 minutes
   */
  utc_offset_minutes?: number;
  /** as in Histogram */
  with_empty?: boolean;
};

/** - `week`: starts on Monday */
export type AggregationDateHistogramUnit = "unspecified" | "day" | "week" | "month" | "quarter" | "year";

/** A condition on a number or datetime of each bucket: at most one lower and one upper bound, at least one of the two. */
export type AggregationHaving = {
  /** an integer, a float, or for the datetimes of METRIC_AVG, METRIC_MIN and METRIC_MAX a datetime */
  gt?: ValueInput;
  gte?: ValueInput;
  lt?: ValueInput;
  lte?: ValueInput;
  /** as in OrderBy */
  metric?: string;
};

/** Buckets of equal width over numbers. They start at `offset + n * interval`. */
export type AggregationHistogram = {
  /** width, above 0 */
  interval?: number;
  offset?: number;
  /** also return the empty buckets between others; at most 100,000 per response */
  with_empty?: boolean;
};

/** - `count`: number of values of any type except null; without a field: number of records
 * - `sum`: Exact sum of numbers; an integer if all values are integers and the sum fits 64 bits. A float counts as the shortest decimal
 * that denotes it, so 0.1 + 0.2 - 0.3 is 0. A float with an integral value from -2^63 to 2^64 counts with its exact value.
 * - `avg`: mean of numbers or datetimes: the exact sum divided by the number of values
 * - `min`: least number or datetime
 * - `max`: greatest number or datetime
 * - `stats`: all of the above */
export type AggregationMetric = "unspecified" | "count" | "sum" | "avg" | "min" | "max" | "stats";

/** Sorts buckets by a number or datetime of each bucket. Buckets without one come last, and equal ones ascend by value. The
 * order is exact: a request for which a partition would have to omit buckets is rejected. */
export type AggregationOrderBy = {
  /**
   * is a metric except METRIC_STATS, a cardinality, or percentiles with a single percent
   * the smallest first instead of the largest
   */
  ascending?: boolean;
  /** name of an aggregation within the buckets, or empty for the number of records. The aggregation */
  metric?: string;
  /**
   * number of buckets to return; 0: all. Not for terms, which have their own size
   */
  size?: number;
};

/** Percentiles of numbers. Exact up to 1,024 values (linear interpolation); beyond that estimated, with the relative error that
 * the result contains. */
export type AggregationPercentiles = {
  /** 0 to 100, at most 64; empty: 1, 5, 25, 50, 75, 95, 99 */
  percents?: number[];
};

export type AggregationRange = {
  /** lower bound, inclusive; absent: unbounded */
  from?: ValueInput;
  /** name of the bucket; empty: "FROM to TO", with `*` for an absent bound */
  name?: string;
  /** upper bound, exclusive; absent: unbounded */
  to?: ValueInput;
};

/** One bucket for each range, including empty ones. Ranges may overlap. */
export type AggregationRanges = {
  /** 1 to 256 */
  ranges?: AggregationRange[];
};

/** One bucket for each distinct value: text of at most 1,024 bytes, numbers, booleans or datetimes. */
export type AggregationTerms = {
  order?: AggregationTermsOrder;
  /**
   * group text by its first characters, this many; 0: by the whole text
   */
  prefix_chars?: number;
  /**
   * number of buckets to return, 1 to 10,000; 0: 10
   */
  size?: number;
};

/** - `unspecified`: by count
 * - `count`: by descending count, then by value
 * - `value`: by ascending value: booleans, numbers, text by bytes, datetimes */
export type AggregationTermsOrder = "unspecified" | "count" | "value";

export type AggregationResult = {
  /** At most one of: value, stats, percentiles, cardinality, buckets. */
  buckets?: AggregationResultBuckets;
  /** At most one of: value, stats, percentiles, cardinality, buckets. */
  cardinality?: AggregationResultCardinality;
  /** At most one of: value, stats, percentiles, cardinality, buckets. */
  percentiles?: AggregationResultPercentiles;
  /** At most one of: value, stats, percentiles, cardinality, buckets. */
  stats?: AggregationResultStats;
  /**
   * result of a single metric; avg, min and max are null without numbers
   *
   * At most one of: value, stats, percentiles, cardinality, buckets.
   */
  value?: Value;
};

export type AggregationResultBucket = {
  /**
   * number of records
   */
  count: Int64;
  /** results of the nested aggregations */
  results: {
    [key: string]: AggregationResult;
  };
  /** terms: the value; histograms: start of the bucket; ranges: name of the range */
  value?: Value;
};

export type AggregationResultBuckets = {
  /** terms: in the requested order; ranges: as requested; histograms: ascending */
  buckets: AggregationResultBucket[];
  /**
   * always 0, because the counts are exact
   */
  count_error_max: Int64;
  /**
   * Number of records that belong to no bucket: the field has no value, or none that fits, such as text in a histogram or a
   * number outside all ranges.
   */
  missing_count: Int64;
  /**
   * Sum of the record counts of the buckets beyond the requested size, and of text over 1,024 bytes. Buckets that `having`
   * excludes do not count.
   */
  other_count: Int64;
};

export type AggregationResultCardinality = {
  /** standard error, relative to the value; 0: exact */
  relative_error: number | ("NaN" | "Infinity" | "-Infinity");
  /**
   * number of distinct values
   */
  value: Int64;
};

export type AggregationResultPercentiles = {
  /** as in the request */
  percents: (number | ("NaN" | "Infinity" | "-Infinity"))[];
  /** largest relative error of the values; 0: exact */
  relative_error: number | ("NaN" | "Infinity" | "-Infinity");
  /** one for each percent; empty without numbers */
  values: (number | ("NaN" | "Infinity" | "-Infinity"))[];
};

/** The sum is absent for datetimes. Without numbers, the mean, minimum and maximum are absent. */
export type AggregationResultStats = {
  avg?: Value;
  /**
   * number of values of any type except null
   */
  count: Int64;
  max?: Value;
  min?: Value;
  sum?: Value;
};

/** A record is a match of a query if it would be a hit without any limit. A search by dense vector matches all records with that
 * vector that pass the filter and the score threshold. Beside a search by words, it matches only the hits that it contributes.
 *
 * - `unspecified`: matches
 * - `matches`: all matches
 * - `hits`: only the records in the response, each once */
export type AggregationScope = "unspecified" | "matches" | "hits";

/** An alias is another name of a collection, for all calls except Delete and moves. A collection has at most 64. */
export type AliasChange = {
  /** has the form of a collection name; no collection has this name */
  alias?: string;
  /**
   * create the alias, or switch it to this collection
   *
   * At most one of: collection, remove, rename_to.
   */
  collection?: string;
  /**
   * remove the alias, if it exists
   *
   * At most one of: collection, remove, rename_to.
   */
  remove?: boolean;
  /**
   * give the alias another name
   *
   * At most one of: collection, remove, rename_to.
   */
  rename_to?: string;
};

export type AnalyzeRequest = {
  collection?: string;
  /** a text field of the collection */
  field?: string;
  /** instead of collection and field: a type such as text:english/code; empty: text */
  field_type?: string;
  /** at most 16 KiB */
  text?: string;
};

export type AnalyzeResponse = {
  /** the type that was applied */
  field_type: string;
  tokens: TextToken[];
};

/** An API key without its secret. */
export type ApiKey = {
  /**
   * milliseconds since 1970
   */
  created_ms: Int64;
  /** the name in the audit log */
  creator: string;
  id: string;
  is_revoked: boolean;
  spec?: ApiKeySpec;
};

/** The owner and the rights of an API key. */
export type ApiKeySpec = {
  /**
   * milliseconds since 1970; 0: with the key of the creator, or never
   */
  expires_ms: Int64;
  /** a role such as `read`, or a role with collections: `write:orders,logs-*` */
  grants: string[];
  hidden_fields: string[];
  /** name of the owner; several keys can have the same one */
  name: string;
  /** the key reads and writes only the records that match this filter */
  row_filter?: string;
  /** empty: that of the creator, if it has one */
  tenant: string;
  /** empty: that of the creator, or `default` */
  tenant_class: string;
};

/** The owner and the rights of an API key. */
export type ApiKeySpecInput = {
  /**
   * milliseconds since 1970; 0: with the key of the creator, or never
   */
  expires_ms?: Int64;
  /** a role such as `read`, or a role with collections: `write:orders,logs-*` */
  grants?: string[];
  hidden_fields?: string[];
  /** name of the owner; several keys can have the same one */
  name?: string;
  /** the key reads and writes only the records that match this filter */
  row_filter?: string;
  /** empty: that of the creator, if it has one */
  tenant?: string;
  /** empty: that of the creator, or `default` */
  tenant_class?: string;
};

export type ApplyRequest = {
  /**
   * PlanResponse.epoch; 0: apply to whatever the placement map contains now
   */
  epoch?: Int64;
  plan?: PlanRequest;
};

export type ApplyResponse = {
  /**
   * epoch of the placement map with this change; Describe on the same router includes it
   */
  epoch: Int64;
  /** ids of the queued moves */
  moves: Int64[];
};

/** A backup or a restore that a node runs for a caller. */
export type BackupJob = {
  /** StoredBackup.id; a new backup has it when the job has succeeded */
  backup: string;
  /** name of the key or token; empty without authentication */
  caller: string;
  /** the first 100 selected collections, or the new name; empty: all */
  collections: string[];
  done_bytes: Int64;
  /** the reason for FAILED */
  error: string;
  /**
   * 0 while the job runs
   */
  finished_ms: Int64;
  id: string;
  kind: BackupJobKind;
  node: Int64;
  /**
   * set when the job has succeeded
   */
  records: Int64;
  /**
   * in milliseconds since 1970
   */
  started_ms: Int64;
  state: BackupJobState;
  /**
   * 0 until it is known
   */
  total_bytes: Int64;
  /** the first 20 */
  warnings: string[];
};

export type BackupJobKind = "backup" | "restore";

export type BackupJobState = "running" | "succeeded" | "failed";

export type BackupJobsRequest = { [key: string]: never };

export type BackupJobsResponse = {
  /** newest first; the last 20 of each node */
  jobs: BackupJob[];
  /** nodes that did not respond, so that their jobs are missing */
  silent_nodes: Int64[];
};

/** The data that a backup or a restore would copy. */
export type BackupPlan = {
  bytes: Int64;
  collection_count: number;
  /** the first 1,000 */
  collections: PlannedCollection[];
  records: Int64;
  /**
   * the part of `bytes` that the destination does not have yet
   */
  transfer_bytes: Int64;
  /** the first 20 */
  warnings: string[];
};

/** The repository that an operator has configured. */
export type BackupRepository = {
  /**
   * time between automatic backups; 0: there are none
   */
  interval_seconds: Int64;
  is_continuous: boolean;
  is_encrypted: boolean;
  url: string;
};

/** The state of the automatic backups. */
export type BackupSummary = {
  /** an attempt has failed in the last minute */
  has_failed: boolean;
  interval_seconds: Int64;
  /**
   * time of the newest backup, in milliseconds since 1970; 0: none
   */
  last_success_ms: Int64;
};

/** The facts about a partition at an earlier cut. */
export type BaseState = {
  history?: HistoryPositionInput;
  /**
   * in the encoding of the blobs KEPT_KEYS
   */
  owned_keys?: string;
  records?: Int64;
};

/** Data that never changes: files of the partition, or a page of changes. */
export type Blob = {
  bytes: Int64;
  /** with FILES: the blob is the concatenation of these files */
  files: BlobFile[];
  /**
   * blobs with equal fingerprints have equal content
   */
  fingerprint: string;
  kind: BlobKind;
  /** an object with the same content; a backup with this field contains a copy of that object */
  object?: BlobObject;
};

/** - `kept_keys`: replaces DELETED_KEYS if the node does not have the base */
export type BlobKind = "files" | "deleted_keys" | "written_rows" | "kept_keys";

export type BlobFile = {
  bytes: Int64;
  /** relative to the folder of the partition */
  path: string;
};

/** An unencrypted object of `storage.objects` that contains one blob. */
export type BlobObject = {
  /**
   * each block has a checksum
   */
  block_bytes: number;
  log_index: Int64;
  /**
   * with `log_index` and `random`: the id of the object
   */
  partition: Int64;
  random: Int64;
  /** the URL of the store */
  store: string;
};

export type BranchRequest = {
  /** The new collection. NAME@LABEL instead keeps a moment of NAME, read-only, until Delete removes it. A label starts with a letter. */
  name?: string;
  /** a collection, an alias or NAME@MOMENT */
  source?: string;
};

export type BranchResponse = {
  /**
   * the time of the last write that the branch contains, in milliseconds since 1970; 0: unknown
   */
  time_ms: Int64;
  warnings: string[];
};

/** Rights on a set of collections. */
export type CallerGrant = {
  /** names, and prefixes that end in `*` */
  collections: string[];
  has_all_collections: boolean;
  /** the names of all roles that this role includes */
  rights: string[];
  /** monitor, read, backup, write or admin */
  role: string;
};

export type CancelRequestRequest = {
  /** from ListRequests */
  id?: string;
};

export type CancelRequestResponse = {
  /** false: the request has ended, or the caller may not see it */
  was_running: boolean;
};

/** - `changed`: the payload, a vector or the expiry time differs */
export type ChangeKind = "unspecified" | "added" | "changed" | "removed";

/** Requests a page of changes. With `from`, they lead from that state to the collection. With `follow`, they never end. */
export type ChangesRequest = {
  /** without follow, also NAME@MOMENT */
  collection?: string;
  /** a record that starts to match is added, and one that ceases to match is removed */
  filter?: Filter;
  /** watch the collection: each response has `next` */
  follow?: boolean;
  /** a collection or NAME@MOMENT; empty: all records are added, as a first snapshot */
  from?: string;
  /**
   * maximum number of changes: 1 to 1,000; 0: 1,000
   */
  limit?: number;
  /** from the previous response */
  next?: string;
  /**
   * with follow: wait this long for a change, at most 60,000 and half of the call's timeout
   */
  wait_ms?: number;
  /** also return the former record */
  with_previous?: boolean;
  with_vectors?: boolean;
};

/** The changes of a key arrive in order. Several of them between two responses arrive as one. */
export type ChangesResponse = {
  /** can be empty although further pages follow */
  changes: RecordChange[];
  /** all pages so far lead to a state that each partition has had */
  is_complete: boolean;
  /** continues after this page, while the history contains it; empty: the end */
  next: string;
};

export type ClusterTotals = {
  collections: Int64;
  moves_queued: Int64;
  moves_running: Int64;
  partitions: Int64;
  partitions_without_leader: Int64;
  /** all collections together */
  size?: CollectionSize;
};

export type Collection = {
  /**
   * epoch of the placement map at the last change of the collection
   */
  epoch: Int64;
  /** unique for each creation, even if the name is reused */
  id: string;
  /**
   * Present number of voting replicas of each partition; the smallest one if partitions differ. With one replica, the loss of a
   * node is a loss of data.
   */
  replicas: number;
  /** with all defaults filled in, except replication_factor */
  spec?: CollectionSpec;
};

/** A collection, its partitions and their replicas. */
export type CollectionPlacement = {
  collection?: Collection;
  partitions: Partition[];
  /** current move of slots; absent: none */
  slot_move?: SlotMove;
  /** The partition that owns each slot, as an index into `partitions`. 1,024 slots; with strategy range, one for each range. */
  slots: number[];
  /** absent: the collection does not belong to a tenant */
  tenancy?: Tenancy;
  /** oldest first; empty: no vector was added or dropped */
  vector_slots: CollectionPlacementVectorSlot[];
};

/** A vector that the collection has or had. A later vector with the same name has another column. */
export type CollectionPlacementVectorSlot = {
  column: string;
  is_dropped: boolean;
  params?: VectorParams;
};

/** Everything about a collection except its records and nodes. */
export type CollectionSchema = {
  aliases: string[];
  /** empty if no vector was ever added or dropped */
  columns: VectorColumn[];
  /** as in CollectionPlacement; a cut of more than 10,000 collections omits initial owners */
  slots: number[];
  spec?: CollectionSpec;
  /** absent: the collection does not belong to a tenant */
  tenancy?: Tenancy;
};

/** Everything about a collection except its records and nodes. */
export type CollectionSchemaInput = {
  aliases?: string[];
  /** empty if no vector was ever added or dropped */
  columns?: VectorColumnInput[];
  /** as in CollectionPlacement; a cut of more than 10,000 collections omits initial owners */
  slots?: number[];
  spec?: CollectionSpecInput;
  /** absent: the collection does not belong to a tenant */
  tenancy?: TenancyInput;
};

/** One replica of each partition counts: the most recent one that answers. */
export type CollectionSize = {
  /**
   * size of the segment files
   */
  disk_bytes: Int64;
  /** 0 to 1; 1: the indexes are complete */
  index_progress: number | ("NaN" | "Infinity" | "-Infinity");
  /**
   * partitions without an answer, which the other figures lack
   */
  partitions_missing: Int64;
  records: Int64;
  /**
   * size of the live records, in files and in memory
   */
  stored_bytes: Int64;
};

export type CollectionSpec = {
  /** options of declared text fields, by dotted path */
  analyzers: {
    [key: string]: TextAnalyzer;
  };
  /**
   * Texts that the server stores with the collection, at most 128 KiB. The keys vector:LABEL:NAME and field:LABEL:PATH are removed
   * with their vector or field. Keys and labels that start with "qdrant." contain the settings of the Qdrant API.
   */
  annotations: {
    [key: string]: string;
  };
  /** declared payload fields, by dotted path; at most 256 */
  fields: {
    [key: string]: FieldType;
  };
  /** language of declared text fields, by dotted path */
  languages: {
    [key: string]: Language;
  };
  /** Declared fields that accept values of any type. Their index contains the values of the declared type; filters also find the others. */
  lenient_fields: string[];
  /**
   * A pattern such as customer-* makes the collection a template. It stays empty, the first upsert or replacement creates each
   * collection with a matching name, and its updates apply to all of them.
   * 1 to 255 of A-Z a-z 0-9 _ - . and not starting with a dot
   */
  name: string;
  /**
   * 1 to 256; 0: the server's default, or else 1
   */
  partitions: number;
  /**
   * Number of voting replicas per partition: 1, 2, 3 or 5. 0: the server's default, or else one per shard node, up to 3. With 0,
   * partitions also get 3 replicas when a smaller cluster grows to 3 shard nodes.
   */
  replication_factor: number;
  /**
   * One printable ASCII character that selects the strategy shard_key. Keys with the same part before the first delimiter
   * share a partition. Cannot be changed later.
   */
  shard_delimiter: string;
  /** only with strategy range: first key of each range except the first, ascending */
  split_points: Key[];
  strategy: Strategy;
  /** reject undeclared payload fields, in records and in filters */
  strict: boolean;
  /** search settings of declared text fields, by dotted path */
  text_settings: {
    [key: string]: TextSettings;
  };
  /** by vector name; at most 16; empty: records without vectors */
  vectors: {
    [key: string]: VectorParams;
  };
};

export type CollectionSpecInput = {
  /** options of declared text fields, by dotted path */
  analyzers?: {
    [key: string]: TextAnalyzerInput;
  };
  /**
   * Texts that the server stores with the collection, at most 128 KiB. The keys vector:LABEL:NAME and field:LABEL:PATH are removed
   * with their vector or field. Keys and labels that start with "qdrant." contain the settings of the Qdrant API.
   */
  annotations?: {
    [key: string]: string;
  };
  /** declared payload fields, by dotted path; at most 256 */
  fields?: {
    [key: string]: FieldType;
  };
  /** language of declared text fields, by dotted path */
  languages?: {
    [key: string]: Language;
  };
  /** Declared fields that accept values of any type. Their index contains the values of the declared type; filters also find the others. */
  lenient_fields?: string[];
  /**
   * A pattern such as customer-* makes the collection a template. It stays empty, the first upsert or replacement creates each
   * collection with a matching name, and its updates apply to all of them.
   * 1 to 255 of A-Z a-z 0-9 _ - . and not starting with a dot
   */
  name?: string;
  /**
   * 1 to 256; 0: the server's default, or else 1
   */
  partitions?: number;
  /**
   * Number of voting replicas per partition: 1, 2, 3 or 5. 0: the server's default, or else one per shard node, up to 3. With 0,
   * partitions also get 3 replicas when a smaller cluster grows to 3 shard nodes.
   */
  replication_factor?: number;
  /**
   * One printable ASCII character that selects the strategy shard_key. Keys with the same part before the first delimiter
   * share a partition. Cannot be changed later.
   */
  shard_delimiter?: string;
  /** only with strategy range: first key of each range except the first, ascending */
  split_points?: KeyInput[];
  strategy?: Strategy;
  /** reject undeclared payload fields, in records and in filters */
  strict?: boolean;
  /** search settings of declared text fields, by dotted path */
  text_settings?: {
    [key: string]: TextSettingsInput;
  };
  /** by vector name; at most 16; empty: records without vectors */
  vectors?: {
    [key: string]: VectorParamsInput;
  };
};

/** Sums over the partitions that answered. */
export type CollectionStatus = {
  coverage?: Coverage;
  disk_bytes: Int64;
  /** the derived vectors, by name */
  embeddings: {
    [key: string]: EmbeddingStatus;
  };
  /**
   * records in growing segments
   */
  growing_records: Int64;
  /**
   * size of the segments that only the history keeps, in addition to disk_bytes
   */
  history_bytes: Int64;
  /**
   * estimated time until the indexes are complete, in milliseconds; absent: unknown
   */
  index_eta_ms?: Int64;
  /** 0 to 1; 1: the indexes are complete */
  index_progress: number | ("NaN" | "Infinity" | "-Infinity");
  /** one for each partition that answered */
  indexing: PartitionIndexing[];
  records: Int64;
  /**
   * voting replicas that are missing, or on nodes that do not answer
   */
  replicas_unavailable: Int64;
  segments: Int64;
  /**
   * the part of disk_bytes in segments that a branch or a parent also uses
   */
  shared_bytes: Int64;
  /**
   * Records in segments with an index older than the declaration of a field. Filters on that field read their payloads.
   */
  stale_records: Int64;
  /**
   * Size of the live records, in files and in memory. This is the size that max_storage_bytes of a tenant limits.
   */
  stored_bytes: Int64;
  /**
   * vectors that searches scan because they have no index yet
   */
  unindexed_vectors: Int64;
  /** the vectors with an approximate index, by name */
  vectors: {
    [key: string]: VectorStatus;
  };
};

export type CommitRestoreRequest = {
  collection_id?: string;
  /** the node with the finished data of each partition */
  nodes?: Int64[];
  /** The id of a collection with the same name, which the new one replaces atomically. Requires the role `admin`. Empty: none. */
  replaced_id?: string;
  schema?: CollectionSchemaInput;
};

export type CommitRestoreResponse = {
  /** aliases with a name that is already in use */
  skipped_aliases: string[];
};

export type CompactCollectionRequest = {
  /** start although there are `holders` */
  force?: boolean;
  /** empty to start; from the previous response to continue */
  log_indexes?: {
    [key: string]: Int64;
  };
  /** empty: all collections, including the remains of deleted ones */
  name?: string;
};

export type CompactCollectionResponse = {
  /**
   * Only in the first response, like the warnings: the related collections and the named moments that contain a record which
   * the collection has deleted or replaced, at most 20. Without `force`, the call has then changed nothing.
   */
  holders: string[];
  /** For each partition that has started, the log index up to which it removes deleted data. */
  log_indexes: {
    [key: string]: Int64;
  };
  /** descriptions of the remaining work, at most 10 per node; empty: complete */
  pending: string[];
  /** a record of each holder, and the effects on other collections */
  warnings: string[];
};

/** A record that a write left unchanged. */
export type Conflict = {
  /**
   * index of the record or patch in the request, from 0; always 0 for a patch by filter
   */
  index: number;
  key?: Key;
  /** why the record was not written */
  reason: string;
  /**
   * stored version; 0: the record does not exist
   */
  version: Int64;
};

/** How fresh the data of a read must be.
 *
 * - `unspecified`: linearizable
 * - `linearizable`: includes every write acknowledged before the call
 * - `bounded`: includes every write acknowledged more than max_lag_ms before the call
 * - `any`: the current state of any replica */
export type Consistency = "unspecified" | "linearizable" | "bounded" | "any";

/** The state of collections at one instant. The nodes keep it until 60 s after the last call of Keep. */
export type ConsistentCut = {
  /** id of the cluster, or of the data folder of a single server */
  cluster: string;
  collections: CutCollection[];
  id: Int64;
  /** `page_after` for the next cut; empty: no collections follow */
  next_page_after: string;
  omitted: OmittedCollection[];
  /** `settings.env` and `keys.json`; in automatic backups of a cluster also `router.env` */
  server_files: {
    [key: string]: string;
  };
  /** with `server_files`: the names and the specs of the stored syncs */
  syncs: TableSync[];
  /**
   * the instant, in milliseconds since 1970, by the clocks of the nodes
   */
  time_ms: Int64;
  /** closed collections that still have the fingerprints of the request; without partitions */
  unchanged: CutCollection[];
  /** version of Flotilla */
  version: string;
};

export type ControlRequest = {
  /**
   * new copy rate limit per node; 0: unlimited; absent: unchanged
   */
  bytes_per_second?: Int64;
  control?: MoveControl;
  /**
   * with MOVE_CONTROL_ABORT: id of the move; 0: all moves
   */
  move?: Int64;
};

export type ControlResponse = { [key: string]: never };

export type CountRequest = {
  collection?: string;
  /** absent: all records */
  filter?: Filter;
  read?: ReadOptions;
};

export type CountResponse = {
  /**
   * number of records that match the filter
   */
  count: Int64;
  coverage?: Coverage;
};

/** Which partitions contributed to a response, and which are missing. Also contains warnings. */
export type Coverage = {
  /** one for each partition that answered */
  indexes: PartitionIndex[];
  /** partitions that did not answer: see PARTIAL_RESULTS_ALLOW */
  missing: MissingPartition[];
  /**
   * partitions that the response includes
   */
  partitions_answered: number;
  /**
   * partitions that the call needed
   */
  partitions_total: number;
  /**
   * Sentences about probable mistakes and about parts of the data that the result ignores:
   * - a field that neither a record nor the schema of the collection has, with the most similar name if there is one
   * - values that the metrics of an aggregation ignore, because they are not numbers
   * - a limit that has cut the matches of a search: see SearchResponse.matches_truncated
   * - a text query with more than 64 different words: the search uses only the first ones
   * - a text query with a word of more than 255 bytes, or a hybrid search with a text without words
   * - a pattern that is probably written for LIKE or as a regular expression
   * - an integer for a datetime, in a condition or in a write, that is probably not a number of milliseconds
   * - a UUID that is the key of several records, in different notations
   */
  warnings: string[];
};

export type CreateBackupRequest = {
  /** names or aliases; empty: all collections */
  collections?: string[];
  /** only return the plan */
  dry_run?: boolean;
};

export type CreateCollectionRequest = {
  /**
   * Return an existing collection or alias if it has the vectors, the fields, the languages and the strictness that `spec` sets. It can
   * have further ones, and any indexes and partitions. A derived vector also matches its next model, and with a warning its former one.
   */
  exist_ok?: boolean;
  spec?: CollectionSpecInput;
};

export type CreateCollectionResponse = {
  collection?: Collection;
  /** for example, the collection has fewer replicas because a node does not answer */
  warnings: string[];
};

export type CreateKeyRequest = {
  spec?: ApiKeySpecInput;
};

export type CreateKeyResponse = {
  id: string;
  /** the secret; the server does not store it */
  key: string;
};

export type CutCollection = {
  /** Collection.id */
  id: string;
  partitions: CutPartition[];
  schema?: CollectionSchema;
};

export type CutPartition = {
  /** only in stored backups */
  content?: PartitionContent;
  /**
   * changes with the records, the segments and the schema; 0: unknown
   */
  fingerprint: Int64;
  history?: HistoryPosition;
  id: Int64;
  /**
   * 0: the partition is empty, and the node keeps nothing
   */
  log_index: Int64;
  /**
   * the node that keeps the state
   */
  node: Int64;
};

export type CutRequest = {
  /** omit collections with a partition that has no leader for 10 s, if others remain */
  allows_omissions?: boolean;
  /** names or aliases; empty: all collections */
  collections?: string[];
  /** With `page_after`: the fingerprints of at most 4,096 partitions in an earlier backup, by their ids. */
  fingerprints?: {
    [key: string]: Int64;
  };
  /** ids of the collections that the previous cut has omitted; the cut waits 1 s for them */
  omitted_before?: string[];
  /** Allows a cut of only some collections after this name, if the nodes cannot open all at once. Starts empty. */
  page_after?: string;
  /** also return the settings and the hashes of the API keys */
  with_server_files?: boolean;
};

/** How the server stores a component, in memory and on disk. It rounds query vectors in the same way.
 *
 * - `unspecified`: f32
 * - `f16`: -65,504 to 65,504, rounded to the nearest value
 * - `i8`: -128 to 127, rounded to the nearest integer
 * - `bit`: 0 or 1 */
export type Datatype = "unspecified" | "f32" | "f16" | "i8" | "bit";

export type DeleteCollectionRequest = {
  name?: string;
  /** Also erase the history. FAILED_PRECONDITION while the collection has a branch, a named moment or a snapshot. */
  permanent?: boolean;
  /** instead of name: all collections and stored keys of this tenant; only for operators */
  tenant?: string;
};

export type DeleteCollectionResponse = {
  /** the branches and the named moments, which keep their records */
  holders: string[];
  /** with tenant or permanent: the remaining work; empty: no node has its records */
  pending: string[];
  /** the moment before the call, for Undo; empty: the deletion is permanent */
  undo: string;
};

export type DeleteRequest = {
  collection?: string;
  /**
   * delete every record that matches
   *
   * At most one of: keys, filter.
   */
  filter?: Filter;
  /**
   * delete these records; at most 1,000
   *
   * At most one of: keys, filter.
   */
  keys?: KeyList;
  /**
   * Also erase the records from all files, as Collections.Compact does. Requires the admin role for the collection and its relatives.
   * FAILED_PRECONDITION: a relative or a snapshot has one of the records, or they are deleted but not erased in time.
   */
  permanent?: boolean;
  /** optional; recognizes retries */
  request?: RequestId;
  /**
   * as in UpsertRequest
   */
  sync_term?: Int64;
  /**
   * as in UpsertRequest
   */
  undo_step?: Int64;
};

export type DeleteResponse = {
  /** its indexes serve as commit tokens */
  coverage?: Coverage;
  /**
   * number of records deleted
   */
  deleted: Int64;
  /** the moment before the call, for Collections.Undo; empty: none */
  undo: string;
};

export type DescribeCutRequest = {
  /**
   * describe only the changes since this cut; 0: since the partition was empty
   */
  base?: Int64;
  /** lets a node that does not have the base describe the changes */
  base_state?: BaseState;
  cut?: Int64;
  node?: Int64;
  partition?: Int64;
};

export type DescribeRequest = {
  /** return the first message that Watch would return */
  accepts_parts?: boolean;
  /** return only those with these names or aliases, at most 10,000; empty: all */
  collections?: string[];
  /**
   * as in WatchRequest
   */
  known_epoch?: Int64;
  /** also the deleted collections and the named moments, if the caller may see all collections */
  with_hidden?: boolean;
  /** return only the nodes; otherwise, more than 10,000 collections need `accepts_parts` */
  without_collections?: boolean;
};

export type DescribeResponse = {
  placement?: PlacementMap;
  /**
   * the highest one of all collections; 0 unless the caller may see all
   */
  replication_factor_max: number;
  /** version of the server */
  version: string;
};

/** Records on the positive side of pairs of examples. With a target, the score is the number of pairs with the positive example
 * nearer than the negative one, minus that of the other pairs, plus the similarity to the target scaled to 0 to 1. Without a
 * target (a context search), each pair with the negative example nearer contributes -1 to 0. */
export type Discover = {
  context?: DiscoverPair[];
  target?: Example;
};

export type DiscoverPair = {
  negative?: Example;
  positive?: Example;
};

/** How the similarity of two vectors is measured. Hit.score is larger for more similar vectors.
 *
 * - `unspecified`: cosine; datatype bit: hamming; sparse vectors: dot
 * - `cosine`: score = cosine similarity, -1 to 1
 * - `dot`: score = dot product
 * - `euclidean`: score = -(euclidean distance)
 * - `manhattan`: score = -(sum of the absolute differences)
 * - `hamming`: score = -(number of different bits); required for datatype bit, and only for it */
export type Distance = "unspecified" | "cosine" | "dot" | "euclidean" | "manhattan" | "hamming";

/** Each input contributes its score, scaled so that 0 and 1 are three standard deviations below and above its mean score. */
export type DistributionFusion = { [key: string]: never };

/** Maximal marginal relevance (Carbonell and Goldstein, SIGIR 1998): selects hits with high scores that are not similar to each
 * other. They keep their scores, and are in the order of their selection. */
export type Diversify = {
  /** 0 (only the score counts) to 1; absent: 0.5 */
  diversity?: number;
  /** with a limit of at most 1,000 */
  input?: QueryStage;
  /** the vector to compare, as in Nearest; hits without it are omitted */
  vector_name?: string;
};

/** How thoroughly to search a vector index. */
export type Effort = {
  /** At most one of: candidates, target_recall, exact. */
  candidates?: EffortCandidates;
  /**
   * compare every vector instead of searching the index
   *
   * At most one of: candidates, target_recall, exact.
   */
  exact?: boolean;
  /**
   * share of the true nearest records to find, above 0 and at most 1
   *
   * At most one of: candidates, target_recall, exact.
   */
  target_recall?: number;
};

export type EffortCandidates = {
  /**
   * as in SearchRequest
   */
  ef?: number;
  /** as in SearchRequest */
  oversampling?: number;
};

/** How the server derives a vector from the payload. A record without text in these fields has no vector. */
export type Embedding = {
  /** 1 to 16 dotted paths; their texts are joined by line breaks, in this order */
  fields: string[];
  /** output only: the cluster still computes the vector for records that existed before it */
  filling: boolean;
  /** Identifies the weights. The server sets it, like the next two fields, and never uses a model that differs in one of them. */
  identity: string;
  /**
   * the limit of a passage; a dense vector cuts longer texts; 0: an endpoint decides
   */
  max_tokens: number;
  /** a name from Collections.ListModels */
  model: string;
  /** precedes the text of each record, at most 1,024 bytes; absent: that of the model */
  passage_prefix?: string;
  /** mean | cls | last; empty: an endpoint decides */
  pooling: string;
  /** precedes the text of each search, at most 1,024 bytes; absent: that of the model */
  query_prefix?: string;
  /**
   * Another derived vector. Searches by text without a vector name use that one until this one is complete. Absent in
   * add_vectors: the vector that such searches use now, if it has the same fields. Empty: none. The vector's own name changes its
   * model: the cluster fills NAME.next, which inherits the absent settings, and then atomically renames it to NAME.
   */
  replaces?: string;
};

/** How the server derives a vector from the payload. A record without text in these fields has no vector. */
export type EmbeddingInput = {
  /** 1 to 16 dotted paths; their texts are joined by line breaks, in this order */
  fields?: string[];
  /** output only: the cluster still computes the vector for records that existed before it */
  filling?: boolean;
  /** Identifies the weights. The server sets it, like the next two fields, and never uses a model that differs in one of them. */
  identity?: string;
  /**
   * the limit of a passage; a dense vector cuts longer texts; 0: an endpoint decides
   */
  max_tokens?: number;
  /** a name from Collections.ListModels */
  model?: string;
  /** precedes the text of each record, at most 1,024 bytes; absent: that of the model */
  passage_prefix?: string;
  /** mean | cls | last; empty: an endpoint decides */
  pooling?: string;
  /** precedes the text of each search, at most 1,024 bytes; absent: that of the model */
  query_prefix?: string;
  /**
   * Another derived vector. Searches by text without a vector name use that one until this one is complete. Absent in
   * add_vectors: the vector that such searches use now, if it has the same fields. Empty: none. The vector's own name changes its
   * model: the cluster fills NAME.next, which inherits the absent settings, and then atomically renames it to NAME.
   */
  replaces?: string;
};

/** The progress of a derived vector. */
export type EmbeddingStatus = {
  /**
   * records with the vector
   */
  embedded: Int64;
  /** why the background work makes no progress; empty: no problem is known */
  error: string;
  /**
   * records with text that wait for the vector
   */
  pending: Int64;
};

export type ErrorResponse = {
  error: Failure;
};

export type Example = {
  /**
   * a record of the collection; the search uses its vector
   *
   * At most one of: key, vector.
   */
  key?: KeyInput;
  /** At most one of: key, vector. */
  vector?: VectorInput;
};

/** Records by their similarity to at most 100 examples, without the examples that are given by key. Except for the average vector,
 * the router searches for at least 1,000 records near each wanted example, and then compares them exactly with all examples. */
export type Examples = {
  /** At most one of: recommend, discover. */
  discover?: Discover;
  effort?: Effort;
  /** At most one of: recommend, discover. */
  recommend?: Recommend;
  /** as in Nearest */
  vector_name?: string;
};

export type Failure = {
  /**
   * gRPC status code
   *
   */
  code:
    | "cancelled"
    | "unknown"
    | "invalid_argument"
    | "deadline_exceeded"
    | "not_found"
    | "already_exists"
    | "permission_denied"
    | "resource_exhausted"
    | "failed_precondition"
    | "aborted"
    | "out_of_range"
    | "unimplemented"
    | "internal"
    | "unavailable"
    | "data_loss"
    | "unauthenticated";
  /** path of the invalid field */
  field?: string;
  message: string;
  metadata: {
    [key: string]: string;
  };
  /** such as QUORUM_LOST or TENANT_LIMIT; can be empty */
  reason: string;
  /** the server advises a retry after this delay */
  retry_after_ms?: number;
};

/** How a full-text query combines several fields.
 *
 * - `unspecified`: bm25f
 * - `bm25f`: the fields count as one text; a weight multiplies the occurrences in its field
 * - `best_field`: the query runs in each field alone, and the best score times its weight counts */
export type FieldCombination = "unspecified" | "bm25f" | "best_field";

/** The type of a declared payload field. The field contains one value of this type, a list of them, or null.
 *
 * - `keyword`: text that is compared as a whole, by bytes
 * - `integer`: -2^63 to 2^64 - 1
 * - `float`: 64-bit; accepts integers
 * - `datetime`: text: RFC 3339, 2026-01-31 or 2026-01-31 08:00:00 (UTC); a year; or milliseconds since 1970
 * - `text`: text for full-text search; CollectionSpec.languages selects a stemmer
 * - `uuid`: text in any usual notation of a UUID; compared by its 16 bytes
 * - `geo`: {"lat": .., "lon": ..} or [lon, lat]; a list of two numbers is always one point
 * - `text_ignore_accents`: like text, but letters with and without accents are equal */
export type FieldType =
  | "unspecified"
  | "keyword"
  | "integer"
  | "float"
  | "bool"
  | "datetime"
  | "text"
  | "uuid"
  | "geo"
  | "text_ignore_accents";

export type FilePiece = {
  data?: string;
  /**
   * at most the present length of the file
   */
  offset?: Int64;
  /** BlobFile.path */
  path?: string;
};

/** A condition on records. `field` is a dotted path into the payload. It steps through maps by name and fans out over lists: a
 * condition holds if any value at the path satisfies it. Missing and null values satisfy no condition on a field.
 * A filter has at most 32 levels and 65,000 conditions. Filters on declared fields use an index; others
 * read the payloads. */
export type Filter =
  | string
  | {
      /**
       * every condition holds; an empty list is true
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      all?: FilterList;
      /**
       * at least one condition holds; an empty list is false
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      any?: FilterList;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      at_least?: FilterAtLeast;
      /**
       * like range, but compares datetimes even if the field is not declared as datetime
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      datetime_range?: FilterRange;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      element?: FilterElement;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      equal?: FilterEqual;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      except?: FilterExcept;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      exists?: FilterExists;
      /**
       * A filter in the text form of the commands, such as `cpu >= 8 and name ~ "web*"`. The server parses it, and its levels and
       * conditions count for the whole filter. All expressions of a request have at most 1 MiB together.
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      expression?: string;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      glob?: FilterGlob;
      /**
       * like glob, but upper and lower case of each character are equal
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      glob_ignoring_case?: FilterGlob;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      has_null?: FilterHasNull;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      has_vector?: FilterHasVector;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      in?: FilterIn;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      keys?: FilterKeys;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      match?: FilterMatch;
      /**
       * the condition does not hold
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      not?: Filter;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      phrase?: FilterPhrase;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      prefix?: FilterPrefix;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      range?: FilterRange;
      /**
       * A part of the text matches the regular expression `pattern`, in the syntax of Rust's crate regex. `^` and `$` match at each
       * line. At most 512 bytes, 512 characters with all repetitions written out, and 16 expressions in a filter.
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      regex?: FilterGlob;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      slice?: FilterSlice;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      value_at?: FilterValueAt;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      value_count?: FilterValueCount;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      within?: FilterWithin;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      within_box?: FilterWithinBox;
      /** At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words. */
      within_polygon?: FilterWithinPolygon;
      /**
       * only from a router to a node: the matches of a full-text query
       *
       * At most one of: all, any, not, equal, in, range, prefix, exists, keys, glob, match, phrase, within, within_box, within_polygon, except, has_null, value_count, element, at_least, has_vector, datetime_range, expression, glob_ignoring_case, slice, value_at, regex, words.
       */
      words?: string;
    };

/** At least `count` of the conditions hold. */
export type FilterAtLeast = {
  count?: number;
  filters?: Filter[];
};

/** One element of the list `field` satisfies the whole filter; with `index`, the element at this position, from 0. The filter
 * contains only conditions on `field` and on fields within it, by their whole paths. */
export type FilterElement = {
  field?: string;
  filter?: Filter;
  index?: number;
};

/** The value equals `value`. Integers and floats compare by numeric value. */
export type FilterEqual = {
  field?: string;
  value?: ValueInput;
};

/** The field has a value that equals none of `values`, at most 100,000. Unlike `not in`, it holds for ["a", "b"] except "a", and
 * does not hold for a missing field. */
export type FilterExcept = {
  field?: string;
  values?: ValueInput[];
};

/** The field has a value other than null. A map counts, an empty list does not. */
export type FilterExists = {
  field?: string;
};

/** The whole text matches `pattern`: `*` matches any run of characters, `?` one character, `\` escapes the next character.
 * At most 256 bytes. */
export type FilterGlob = {
  field?: string;
  pattern?: string;
};

/** The field is null, or a list that contains null. A missing field does not count. */
export type FilterHasNull = {
  field?: string;
};

/** The record has the vector `name`. */
export type FilterHasVector = {
  name?: string;
};

/** The value equals one of `values`, at most 10,000. */
export type FilterIn = {
  field?: string;
  values?: ValueInput[];
};

/** The key of the record is one of `keys`, at most 10,000. */
export type FilterKeys = {
  keys?: KeyInput[];
};

export type FilterList = Filter[];

/** The text contains all words of `query`, in any order; with `any`, at least one of them. At most 4,096 bytes and 64 words. */
export type FilterMatch = {
  any?: boolean;
  field?: string;
  query?: string;
};

/** The text contains the words of `query` as a phrase: adjacent and in this order. */
export type FilterPhrase = {
  field?: string;
  query?: string;
};

/** The text starts with `prefix`. */
export type FilterPrefix = {
  field?: string;
  prefix?: string;
};

/** The value lies within the bounds: at most one lower and one upper bound, at least one of the two. */
export type FilterRange = {
  field?: string;
  gt?: ValueInput;
  gte?: ValueInput;
  lt?: ValueInput;
  lte?: ValueInput;
};

/** The corners of a closed line, at least 3: the latitude and the longitude of each, in degrees. */
export type FilterRing = number[];

/** The key belongs to slice `index`, from 0, of `total` slices of about equal size. The slice depends only on the key. */
export type FilterSlice = {
  index?: number;
  total?: number;
};

/** One value at the JSON path `path`, such as `offers[].sizes[0]`, has one of the `types` and satisfies the filter. Such a path
 * enters a list only with brackets. The filter contains only conditions on the dotted path of the names, and on fields within it. */
export type FilterValueAt = {
  /** tests the elements of a list at the end of the path instead of the list */
  enters_list?: boolean;
  filter?: Filter;
  path?: string;
  /** empty: any value, including null */
  types?: ValueType[];
};

/** The field has `min` to `max` values. A list counts its elements; null and a missing field have 0, and other values 1. */
export type FilterValueCount = {
  field?: string;
  max?: Int64;
  min?: Int64;
};

/** The point is at most `radius_m` metres from (`lat`, `lon`), in degrees. Distances are great-circle distances on a sphere
 * with the mean radius of the earth, 6,371,008.8 m. */
export type FilterWithin = {
  field?: string;
  lat?: number;
  lon?: number;
  radius_m?: number;
};

/** The point lies in a box of latitudes `bottom` to `top` and of longitudes `left` eastwards to `right`, in degrees and
 * including the edges. A box with `left` greater than `right` crosses the 180 degree meridian. */
export type FilterWithinBox = {
  bottom?: number;
  field?: string;
  left?: number;
  right?: number;
  top?: number;
};

/** The point lies inside a polygon, and outside its holes. Edges are straight lines in latitude and longitude, and do not belong
 * to the polygon. At most 10,000 corners in total. */
export type FilterWithinPolygon = {
  exterior?: FilterRing;
  field?: string;
  holes?: FilterRing[];
};

/** Computes the score of each hit of the inputs from its scores and from its payload. The order uses 64-bit numbers. */
export type Formula = {
  /** by name, at most 1,000; `$name` is 1 if the condition holds, else 0 */
  conditions?: {
    [key: string]: Filter;
  };
  /** values for records without a field, by dotted path, or without a score, such as `$score[1]` */
  defaults?: {
    [key: string]: ValueInput;
  };
  /**
   * For example `$score + 0.2 * exp_decay(datetime(published), datetime('2026-12-01'), 604800) + 0.1 * $in_stock`. At most 65,536
   * bytes. The page `Queries of several stages` of the documentation lists the functions.
   */
  expression?: string;
  /** 1 to 64 */
  inputs?: QueryStage[];
};

/** Merges the hits of several stages. The score of a record is the sum of their contributions. */
export type Fuse = {
  /** At most one of: rank, distribution, weighted. */
  distribution?: DistributionFusion;
  /** 1 to 64. If all are sources without a limit, the router requests more hits from them as later pages and groups require. */
  inputs?: QueryStage[];
  /** At most one of: rank, distribution, weighted. */
  rank?: RankFusion;
  /** At most one of: rank, distribution, weighted. */
  weighted?: WeightedFusion;
};

/** Merges the hits of a vector search and of a full-text search into one list. The filter applies to both searches. Hit.score and
 * score_threshold refer to the merged score. */
export type Fusion = {
  /**
   * Hits of each search to merge: offset + limit to 10,000. All pages of a query need the same number. 0: 100, and more for pages
   * behind the 100th hit.
   */
  candidates?: number;
  kind?: FusionKind;
  /** as vector_weight; at least one of the two is above 0 */
  text_weight?: number;
  /** not with FUSION_KIND_RRF: 0 to 1,000,000; absent: 1 */
  vector_weight?: number;
};

/** - `unspecified`: weighted
 * - `rrf`: reciprocal rank fusion: each search contributes 1 / (60 + rank)
 * - `weighted`: each search contributes its weight times its score, normalized to 0 to 1 */
export type FusionKind = "unspecified" | "rrf" | "weighted";

export type GetCollectionRequest = {
  name?: string;
};

export type GetCollectionResponse = {
  collection?: Collection;
  status?: CollectionStatus;
};

export type GetRequest = {
  collection?: string;
  /** return only these payload fields: at most 64 dotted paths; overrides with_payload */
  fields?: string[];
  /** at most 1,000 */
  keys?: KeyInput[];
  read?: ReadOptions;
  /** return the whole payload */
  with_payload?: boolean;
  /** return the vectors */
  with_vectors?: boolean;
};

export type GetResponse = {
  coverage?: Coverage;
  /** the records that exist, in the order of the requested keys */
  records: Record[];
};

/** The hits with the same value of the field group_by. A record with several values belongs to several groups. */
export type Group = {
  /** by descending score, then by key */
  hits: Hit[];
  /** text, integer or boolean; a datetime in the notation of the best hit */
  value?: Value;
};

/** Groups the hits of the last stage by the value of a field. The limits of all other stages are multiplied by `size`. */
export type Grouping = {
  /** dotted path */
  field?: string;
  /**
   * number of groups to skip. All pages of a query need the same stage.limit
   */
  offset?: number;
  /** booleans and floats form no groups */
  only_texts_and_integers?: boolean;
  /**
   * hits per group, 1 to 100; 0: 3. (offset + stage.limit) * size is at most 10,000
   */
  size?: number;
};

/** How to return passages that contain the words found. If a mark is an HTML tag, the server escapes the text as HTML. */
export type Highlight = {
  /** text to insert after each word found, at most 64 bytes; absent: `</em>` */
  after?: string;
  /** text to insert before each word found, at most 64 bytes; absent: `<em>` */
  before?: string;
  /**
   * passages per hit and field, at most: 1 to 100; 0: 1
   */
  fragments?: number;
  /**
   * characters per passage, at most: 1 to 10,000; 0: 150
   */
  length?: number;
  /** the words to mark; absent: those of all full-text queries of the request */
  text?: TextQuery;
};

/** One destructive call, or the other calls of one caller and operation within 2 s. */
export type HistoryEvent = {
  /** empty without authentication */
  caller: string;
  collection: string;
  /** Undo without a moment takes back the last such event */
  is_step: boolean;
  /**
   * upsert | patch | delete | delete_matching | patch_matching | replace | update_schema | branch | delete_collection | undo | promote |
   * restore | batch (a step with several operations) | fill | expire (the last two are work of the server)
   */
  operation: string;
  /**
   * written or deleted; 0 for operations on the whole collection
   */
  records: Int64;
  /**
   * milliseconds since 1970
   */
  time_ms: Int64;
  /** the moment before the event */
  undo: string;
};

/** Identifies the writes to a partition up to a log index. Copies of a cluster have different ids for their later writes. */
export type HistoryPosition = {
  id: Int64;
  log_index: Int64;
};

/** Identifies the writes to a partition up to a log index. Copies of a cluster have different ids for their later writes. */
export type HistoryPositionInput = {
  id?: Int64;
  log_index?: Int64;
};

export type HistoryRequest = {
  /**
   * only events before this time; 0: all
   */
  before_ms?: Int64;
  /**
   * maximum number of events: 1 to 1,000; 0: 100
   */
  limit?: number;
  /** empty: only the named moments and the deleted collections, of all visible names */
  name?: string;
};

export type HistoryResponse = {
  /** the visible collections that derive from this one */
  branches: string[];
  /** newest first */
  events: HistoryEvent[];
  /**
   * the annotation flotilla.history_seconds, or 3,600
   */
  keep_seconds: Int64;
  /** at most 1,000 */
  moments: NamedMoment[];
  /**
   * the oldest available moment, in milliseconds since 1970; 0: there is none
   */
  oldest_ms: Int64;
  /** the collection that Promote would replace; empty: none */
  parent: string;
};

export type Hit = {
  /** the field of each highlight */
  highlight_fields: string[];
  /** with highlight: the passages, best first */
  highlights: string[];
  /** with lines: the first ones, by field and number */
  lines: Line[];
  /**
   * with lines: the number of further ones
   */
  more_lines: number;
  /** best first: see PassageOptions */
  passages: Passage[];
  /** key and version; payload and vectors on request */
  record?: Record;
  /** larger is better: see Distance, TextQuery and Fusion */
  score: number | ("NaN" | "Infinity" | "-Infinity");
};

/** Each parameter overrides the value of the preset. */
export type HnswParams = {
  /**
   * candidates kept while building, 1 to 65,536; 0: from the preset
   */
  ef_construction: number;
  /**
   * default candidates kept while searching, 1 to 65,536; 0: from the preset
   */
  ef_search: number;
  /**
   * links per vertex, 2 to 256; 0: from the preset
   */
  m: number;
  /** fast | balanced | high_recall | maximum_recall; empty: balanced */
  preset: string;
};

/** Each parameter overrides the value of the preset. */
export type HnswParamsInput = {
  /**
   * candidates kept while building, 1 to 65,536; 0: from the preset
   */
  ef_construction?: number;
  /**
   * default candidates kept while searching, 1 to 65,536; 0: from the preset
   */
  ef_search?: number;
  /**
   * links per vertex, 2 to 256; 0: from the preset
   */
  m?: number;
  /** fast | balanced | high_recall | maximum_recall; empty: balanced */
  preset?: string;
};

export type IdentifyRequest = { [key: string]: never };

export type IdentifyResponse = {
  /**
   * expiry of the key or token, in milliseconds since 1970; 0: none
   */
  expires_ms: Int64;
  grants: CallerGrant[];
  /** false: the server requires no credentials, and each caller has all rights */
  has_authentication: boolean;
  /** the name in the audit log */
  name: string;
  /** empty: the caller has no tenant */
  tenant: string;
};

/** - `unspecified`: the server's default: hnsw, unless configured otherwise
 * - `hnsw`: approximate search over a graph, or over clusters in a large collection
 * - `flat`: exact scan
 * - `lsh`: locality-sensitive hashing: small and quick to build, less accurate than hnsw at the same speed */
export type IndexKind = "unspecified" | "hnsw" | "flat" | "lsh";

export type IndexSize = {
  disk_bytes: Int64;
  /**
   * including deleted ones that no merge has removed yet
   */
  vectors: Int64;
};

export type KeepCutRequest = {
  cut?: Int64;
  node?: Int64;
  /** drop the cut instead of keeping it */
  release?: boolean;
};

export type KeepCutResponse = { [key: string]: never };

/** The identity of a record within its collection: a number or a text. A key that is written as a decimal integer below 2^64
 * without leading zeros is a number; every other key is a text. The server applies this rule to all requests: the text "42" is
 * the number 42, and responses contain the number. The text "0042" is another key.
 * All notations of a UUID are one key: 32 hexadecimal digits in any case, plain or with hyphens, also in braces or after
 * `urn:uuid:`. Responses contain it with hyphens and in lower case. */
export type Key = string | Int64;

/** The identity of a record within its collection: a number or a text. A key that is written as a decimal integer below 2^64
 * without leading zeros is a number; every other key is a text. The server applies this rule to all requests: the text "42" is
 * the number 42, and responses contain the number. The text "0042" is another key.
 * All notations of a UUID are one key: 32 hexadecimal digits in any case, plain or with hyphens, also in braces or after
 * `urn:uuid:`. Responses contain it with hyphens and in lower case. */
export type KeyInput = string | Int64;

export type KeyList = KeyInput[];

/** The Snowball stemmer for a text field. The server applies it to records and to queries.
 *
 * - `unspecified`: no stemming */
export type Language =
  | "unspecified"
  | "arabic"
  | "danish"
  | "dutch"
  | "english"
  | "finnish"
  | "french"
  | "german"
  | "greek"
  | "hungarian"
  | "italian"
  | "norwegian"
  | "portuguese"
  | "romanian"
  | "russian"
  | "spanish"
  | "swedish"
  | "turkish";

/** A draining shard node. */
export type LeavingNode = {
  node: Int64;
  /**
   * ordinal in a StatefulSet
   */
  ordinal?: number;
  /** the node can be deleted without data loss */
  released: boolean;
  /**
   * voting replicas that remain on the node
   */
  replicas: Int64;
};

/** A line of a text that matches a pattern. A match of several lines has only its first one. */
export type Line = {
  /** dotted path */
  field: string;
  /**
   * from 1; in a part of a document, the number in the whole document
   */
  number: number;
  /** at most 300 bytes around the match; `…` marks an omission */
  text: string;
};

export type ListBackupsRequest = {
  /** only backups that are older than the one with this id */
  before?: string;
  /**
   * at most 1,000; 0: 100
   */
  limit?: number;
};

export type ListBackupsResponse = {
  /** newest first */
  backups: StoredBackup[];
  /** absent: `backup.to` is not set */
  repository?: BackupRepository;
  /**
   * number of backups in the repository
   */
  total: number;
};

export type ListCollectionsRequest = {
  /** only names after this one: `next_after` of the previous page */
  after?: string;
  /**
   * maximum number of collections to return; 0: all
   */
  limit?: number;
  /** only names with this text, ignoring case; at most 255 bytes */
  name_contains?: string;
  /**
   * number of matching collections to skip
   */
  offset?: number;
  /**
   * replaces `limit`, and omits `total`, which needs a pass over all matches
   */
  page_size?: number;
  /** only names that start with this text; at most 255 bytes */
  prefix?: string;
  /** also return `sizes`; wakes no partition */
  with_sizes?: boolean;
};

export type ListCollectionsResponse = {
  /** the name of the collection of each alias */
  aliases: {
    [key: string]: string;
  };
  collections: Collection[];
  /** `after` for the next page; empty: this is the last one */
  next_after: string;
  /** with with_sizes: by the name of the collection */
  sizes: {
    [key: string]: CollectionSize;
  };
  /**
   * number of matching collections, before offset and limit
   */
  total: number;
};

export type ListKeysRequest = { [key: string]: never };

export type ListKeysResponse = {
  keys: ApiKey[];
};

export type ListModelsRequest = { [key: string]: never };

export type ListModelsResponse = {
  models: ModelInfo[];
};

export type ListRequestsRequest = { [key: string]: never };

export type ListRequestsResponse = {
  /** Oldest first. Each router reports at most 500, in equal parts for its tenants or keys. */
  requests: RunningRequest[];
};

export type ListSyncsRequest = {
  name?: string;
};

export type ListSyncsResponse = {
  syncs: TableSync[];
};

export type ListValue = Value[];

export type ListValueInput = ValueInput[];

export type LshParams = {
  /**
   * number of hash functions that select a bucket, 1 to 20; 0: 16
   */
  coarse: number;
  /**
   * number of hash functions that rank the vectors of a bucket, 1 to 64; 0: 64
   */
  fine: number;
};

export type LshParamsInput = {
  /**
   * number of hash functions that select a bucket, 1 to 20; 0: 16
   */
  coarse?: number;
  /**
   * number of hash functions that rank the vectors of a bucket, 1 to 64; 0: 64
   */
  fine?: number;
};

export type MapValue = {
  [key: string]: Value;
};

export type MapValueInput = {
  [key: string]: ValueInput;
};

/** A partition that is missing from a response. */
export type MissingPartition = {
  partition: Int64;
  /** error message of the partition */
  reason: string;
};

/** A model that the operator has allowed. */
export type ModelInfo = {
  name: string;
  /** local | endpoint */
  provider: string;
};

/** Moves a replica between nodes, or slots between partitions. */
export type Move = {
  /**
   * node that gets a replica; 0: none
   */
  add: Int64;
  /**
   * estimated number of bytes to copy
   */
  bytes: Int64;
  collection: string;
  /**
   * 0: the move is only planned
   */
  id: Int64;
  /** why the move waits, or why it failed */
  note: string;
  /**
   * partition of the replica, or the partition that loses the slots
   */
  partition: Int64;
  /** 0 to 1 */
  progress: number | ("NaN" | "Infinity" | "-Infinity");
  /** goal of the plan, for example "rebalance" or "drain" */
  reason: string;
  /**
   * node that loses its replica; 0: none
   */
  remove: Int64;
  /** estimated duration */
  seconds: number | ("NaN" | "Infinity" | "-Infinity");
  /** slots to move from `partition` to `to_partition`; empty: a replica moves */
  slots: number[];
  state: MoveState;
  /**
   * partition that gets the slots
   */
  to_partition: Int64;
};

/** - `unspecified`: only set bytes_per_second
 * - `pause`: start no further moves; running moves continue
 * - `abort`: abort one move or all moves */
export type MoveControl = "unspecified" | "pause" | "resume" | "abort";

/** Moves one replica to another node. */
export type MoveReplica = {
  from?: Int64;
  partition?: Int64;
  to?: Int64;
};

/** - `failed`: changed nothing
 * - `aborted`: changed nothing */
export type MoveState = "unspecified" | "queued" | "running" | "done" | "failed" | "aborted";

export type MovesRequest = { [key: string]: never };

export type MovesResponse = {
  /**
   * copy rate limit per node; 0: unlimited
   */
  bytes_per_second: Int64;
  /**
   * epoch of the placement map; Describe on the same router includes it
   */
  epoch: Int64;
  moves: Move[];
  /** no queued move starts */
  paused: boolean;
};

/** One vector of a multivector. */
export type MultivectorMember = (number | ("NaN" | "Infinity" | "-Infinity"))[];

/** One vector of a multivector. */
export type MultivectorMemberInput = number[];

export type NamedMoment = {
  /** NAME@LABEL */
  name: string;
  /**
   * as in BranchResponse
   */
  time_ms: Int64;
};

/** The records that are nearest to a vector. See Distance for the scores. */
export type Nearest = {
  /** absent: by the target recall of the collection */
  effort?: Effort;
  /**
   * Instead of vector: a text of at most 64 KiB, or the data URL of a picture of at most 32 MiB, which the model of a derived vector
   * embeds. Without vector_name, the search uses the derived vector of the collection: see Embedding.replaces.
   */
  text?: string;
  vector?: VectorInput;
  /** empty: the only vector of the collection, or "default" */
  vector_name?: string;
};

/** A record and one of its neighbors. */
export type NeighborPair = {
  key?: Key;
  neighbor?: Key;
  /** larger is better: see Distance */
  score: number | ("NaN" | "Infinity" | "-Infinity");
};

/** Requests the neighbors of all records. Within one collection, a record is never its own neighbor. With a threshold, but without
 * `limit` and `among`, each pair of dense or sparse vectors appears once, with the smaller key first. */
export type NeighborsRequest = {
  /** absent: the same records */
  among?: NeighborsRequestAmong;
  collection?: string;
  /** compare all vectors instead of searching the index */
  exact?: boolean;
  /** only the neighbors of the records that match */
  filter?: Filter;
  /**
   * Neighbors of each record: 1 to 5,000. Absent: 10, or all that reach score_threshold; more than 5,000 are then an error.
   */
  limit?: number;
  read?: ReadOptions;
  /** return only neighbors with at least this score */
  score_threshold?: number;
  /** return a table instead of pairs */
  table?: NeighborsRequestTable;
  /** share of the true neighbors to find, above 0 and at most 1; absent: 0.99. Not with exact */
  target_recall?: number;
  /** empty: the only vector of the collection, or "default" */
  vector_name?: string;
};

/** The records that can be neighbors. */
export type NeighborsRequestAmong = {
  /** empty: that of the request */
  collection?: string;
  /** absent: all records */
  filter?: Filter;
  /** empty: that of the request. The dimensions, the distance and the model must be the same */
  vector_name?: string;
};

/** Selects an Arrow IPC stream with the columns key, neighbor and score. */
export type NeighborsRequestTable = { [key: string]: never };

/** All neighbors of some records. */
export type NeighborsResponse = {
  /** those of a record are adjacent, by descending score and then by key */
  pairs: NeighborPair[];
  /**
   * records that are complete with this response
   */
  records_done: Int64;
  /**
   * records that match the filter
   */
  records_total: Int64;
  /**
   * with NeighborsRequest.table, instead of pairs: the next whole messages of the IPC stream
   */
  table: string;
  warnings: string[];
};

export type Node = {
  /** host:port of the data API */
  address: string;
  /**
   * never reused
   */
  id: Int64;
  /**
   * ordinal in a StatefulSet
   */
  ordinal?: number;
  /** host:port for other nodes */
  peer_address: string;
  role: NodeRole;
  state: NodeState;
  /** identity stored in the data folder */
  uuid: string;
  /** relative number of replicas that the node gets */
  weight: number | ("NaN" | "Infinity" | "-Infinity");
  /** replicas of a partition are spread over zones; may be empty */
  zone: string;
};

export type NodeResources = {
  /**
   * how far the wall clock is ahead of the time of the cluster; 0 up to 2 s in both directions
   */
  clock_error_ms: Int64;
  /** number of busy processors */
  cpu_used: number | ("NaN" | "Infinity" | "-Infinity");
  /** number of available processors */
  cpus: number | ("NaN" | "Infinity" | "-Infinity");
  /** adds up to disk_bytes; empty: the first measurement is still running */
  disk: UsageShare[];
  /**
   * disk space of the data folder, as `du` counts it
   */
  disk_bytes: Int64;
  disk_free_bytes: Int64;
  /**
   * the node rejects writes if less space is free
   */
  disk_reserve_bytes: Int64;
  /** the node rejects writes for lack of disk space */
  is_disk_full: boolean;
  /** the node rejects writes for lack of memory */
  is_memory_full: boolean;
  /** adds up to memory_bytes */
  memory: UsageShare[];
  /**
   * memory of the process, without mapped files
   */
  memory_bytes: Int64;
  /**
   * 0: unknown
   */
  memory_limit_bytes: Int64;
  /** the last call has failed, the node may not write, or an object was missing or damaged in the last 10 minutes */
  object_store_error: string;
  uptime_seconds: Int64;
  version: string;
};

/** - `unspecified`: shard
 * - `shard`: holds voting replicas
 * - `replica`: holds only learners: serves reads and never leads */
export type NodeRole = "unspecified" | "shard" | "replica";

/** - `unspecified`: active
 * - `draining`: gets no new replicas; its replicas move to other nodes */
export type NodeState = "unspecified" | "active" | "draining";

export type NodeStatus = {
  /**
   * time since its last answer in milliseconds; absent: it has not answered this router yet
   */
  last_contact_ms?: Int64;
  /**
   * partitions that the node leads
   */
  leaders: Int64;
  node: Int64;
  /**
   * replicas on the node that lack log entries of their leader
   */
  replicas_behind: Int64;
  /** the node answered just now */
  responds: boolean;
  /** why the node counts as much slower than the others, and leads nothing; empty: it does not */
  slow_reason: string;
  /** why the node must not be restarted now; empty: it may */
  stop_blocked_by: string;
};

export type NodeSummary = {
  /**
   * the largest ReplicaDetail.lag_entries on the node
   */
  lag_entries: Int64;
  node?: Node;
  /**
   * voting replicas and learners
   */
  replicas: Int64;
  /** absent: the node does not answer, or has an older version */
  resources?: NodeResources;
  status?: NodeStatus;
};

export type NodesRequest = { [key: string]: never };

/** The state of all nodes, as the router that answers sees it. */
export type NodesResponse = {
  nodes: NodeStatus[];
  /** they accept no writes and no linearizable reads */
  partitions_without_leader: Int64[];
  /** why the cluster is not fully replicated; empty: it is */
  problems: string[];
};

/** A condition that needs attention. One notice covers all partitions with the same condition. */
export type Notice = {
  /** stable name of the condition, for example node_silent */
  code: string;
  /** an affected collection; empty: none */
  collection: string;
  /**
   * an affected node; 0: none
   */
  node: Int64;
  /**
   * an affected partition; 0: none
   */
  partition: Int64;
  remedy: string;
  severity: Severity;
  /** one sentence; names and commands are in backticks */
  text: string;
};

/** The reads of data that is in object storage, summed over the partitions. */
export type ObjectReads = {
  /**
   * size of the requested ranges
   */
  bytes: Int64;
  /**
   * ranges that were in the cache of the node
   */
  cache_hits: Int64;
  /**
   * requests to the store
   */
  requests: Int64;
  /**
   * waits for requests that depend on earlier answers
   */
  round_trips: Int64;
};

/** A collection that was not available at the time of a cut. */
export type OmittedCollection = {
  aliases: string[];
  /** Collection.id */
  id: string;
  name: string;
  reason: string;
  /**
   * only in stored backups: the time of the earlier state in `collections`; 0: there is none
   */
  state_ms: Int64;
};

/** The limits and the metrics of an operator. They apply to the desired number of shard nodes for a minute. */
export type OperateRequest = {
  /**
   * from a monitoring system
   *
   * At most one of: loads, metrics_error.
   */
  loads?: ShardLoads;
  /**
   * why the monitoring system has no usable values; the desired number then does not change
   *
   * At most one of: loads, metrics_error.
   */
  metrics_error?: string;
  /**
   * replaces autoscale.nodes_max; at least nodes_min
   */
  nodes_max?: number;
  /**
   * replaces autoscale.nodes_min; at least 1
   */
  nodes_min?: number;
  /** the latest decision of the operator, at most 1,024 bytes */
  note?: string;
};

/** How a read handles a partition that does not answer in time.
 *
 * - `unspecified`: deny
 * - `deny`: the call fails
 * - `allow`: the response omits the partition and lists it in Coverage.missing */
export type PartialResults = "unspecified" | "deny" | "allow";

export type Partition = {
  /** current change of the voting replicas; absent: none */
  change?: PartitionChange;
  /**
   * unique in the cluster, never reused; also the id of its Raft group
   */
  id: Int64;
  /** nodes with a learner, which serves reads and does not vote */
  learners: Int64[];
  /** nodes with a voting replica; the first is the preferred leader */
  replicas: Int64[];
};

/** Adds a voting replica of a partition, removes one, or both. */
export type PartitionChange = {
  /**
   * node that gets a replica; 0: none
   */
  add: Int64;
  /**
   * id of the move
   */
  move: Int64;
  /**
   * node that loses its replica; 0: none; equal to `add`: the node rebuilds its replica
   */
  remove: Int64;
};

/** The data of a partition at a cut. */
export type PartitionContent = {
  blobs: Blob[];
  /** Parts of the content digest, 16 bytes each: one for keys, payloads and expiry times, then one for each vector column. */
  digests: string[];
  /** the node did not have the base, and has not read all records yet */
  lacks_digests: boolean;
  records: Int64;
};

export type PartitionDetail = {
  id: Int64;
  /**
   * id of the node; 0: none
   */
  leader: Int64;
  replicas: ReplicaDetail[];
};

/** A position in the log of a partition. After a write it serves as a commit token: see ReadOptions.tokens. */
export type PartitionIndex = {
  /**
   * log index of the data that was read, or of the write
   */
  log_index: Int64;
  /**
   * node that answered; ignored in requests
   */
  node: Int64;
  partition: Int64;
};

/** A position in the log of a partition. After a write it serves as a commit token: see ReadOptions.tokens. */
export type PartitionIndexInput = {
  /**
   * log index of the data that was read, or of the write
   */
  log_index?: Int64;
  /**
   * node that answered; ignored in requests
   */
  node?: Int64;
  partition?: Int64;
};

/** Index progress of the replica that answered. */
export type PartitionIndexing = {
  /**
   * estimated time until the indexes are complete, in milliseconds; absent: unknown
   */
  eta_ms?: Int64;
  partition: Int64;
  /** 0 to 1; 1: the indexes are complete */
  progress: number | ("NaN" | "Infinity" | "-Infinity");
  records: Int64;
  /**
   * as in CollectionStatus
   */
  stale_records: Int64;
  /**
   * vectors that searches scan because they have no index yet
   */
  unindexed_vectors: Int64;
  /** indexing rate; absent: nothing was indexed since the node started */
  vectors_per_second?: number | ("NaN" | "Infinity" | "-Infinity");
  /**
   * unindexed vectors that will get an index; the node slows down writes if there are many
   */
  waiting_vectors: Int64;
};

/** How one partition executed a search. With group_by, the figures are sums over all rounds. */
export type PartitionPlan = {
  /**
   * The response comes from the cache, or from an equal search that ran at the same time. `micros` is 0, and the other figures
   * describe the original search.
   */
  cached: boolean;
  /** the GPU that scanned the segments with the method gpu; empty: only the processor */
  device: string;
  /**
   * distances computed
   */
  distances: Int64;
  /**
   * largest ef of a search of a graph or of clusters; 0: no index was searched
   */
  ef: number;
  /**
   * records that match the filter; absent: the request has no filter
   */
  matches?: Int64;
  /**
   * search time on the node, in microseconds
   */
  micros: Int64;
  partition: Int64;
  /**
   * records that still wait for the searched derived vector
   */
  pending_vectors: Int64;
  /**
   * The method for each segment, separated by commas. By vector: exact (scans the vectors), codes (scans the quantized vectors),
   * graph, filtered_graph, or clusters. By text: postings (uses the index), or texts (reads the payloads of a growing segment).
   */
  plan: string;
  /**
   * number of searches; above 1 only with group_by
   */
  rounds: Int64;
  /**
   * segments searched
   */
  segments: Int64;
  /**
   * records without an index, which were scanned
   */
  unindexed: Int64;
  /**
   * candidates visited: vertices of graphs and rows of scans
   */
  visited: Int64;
  /**
   * wait before the search, in microseconds: for fresh data and for a free search slot
   */
  waited_micros: Int64;
};

/** Set one of the fields. */
export type PartitionsRequest = {
  /** all partitions of this collection, without segments */
  collection?: string;
  /**
   * this partition, with the segments of each replica
   */
  partition?: Int64;
};

export type PartitionsResponse = {
  /** all nodes of the cluster */
  nodes: Node[];
  partitions: PartitionDetail[];
  /** of the whole collection */
  placement?: CollectionPlacement;
};

/** A part of the text of a derived vector, which joins its fields by line breaks. */
export type Passage = {
  /**
   * position after its last character
   */
  end: number;
  /** the Markdown heading of its section */
  heading: string;
  /**
   * its first line, from 1
   */
  line: number;
  /**
   * from 1; a form feed ends a page; 0: the text has none
   */
  page: number;
  /** its similarity, raised by the words of a full-text query; or the score of a reranker */
  score: number | ("NaN" | "Infinity" | "-Infinity");
  /**
   * position of its first character, in Unicode code points from 0
   */
  start: number;
  text: string;
};

/** How to return the passages of a derived vector: see VECTOR_KIND_PASSAGES. */
export type PassageOptions = {
  /** each hit is one passage, so a record can occur several times; not with groups */
  as_hits?: boolean;
  /**
   * passages per record, 0 to 100; absent: 3, or all with as_hits
   */
  limit?: number;
};

/** Changes parts of one record. A patch contains at most 256 dotted paths, which step through maps; no path may lie
 * within another one, except that `add` and `remove` can name the same list. The record stays unchanged, and the response
 * returns it as a conflict, if it does not exist, if a list or a scalar lies on a path, if a value has another type than its
 * change requires, or if the result would not fit the collection. */
export type Patch = {
  /** lists by path: appends the elements that the stored list lacks; creates a missing list */
  add?: {
    [key: string]: ValueInput;
  };
  /**
   * apply the patch only if the stored version equals this one
   */
  if_version?: Int64;
  /**
   * Numbers to add to the stored ones, by path. A missing value or null counts as 0. The sum of two integers is exact, and must
   * lie between -2^63 and 2^64 - 1. Any other sum is a float, and must be finite.
   */
  increment?: {
    [key: string]: ValueInput;
  };
  key?: KeyInput;
  /** lists by path: removes all equal elements from the stored list, before `add` */
  remove?: {
    [key: string]: ValueInput;
  };
  /** values by path; replaces the present value and creates missing maps on the path */
  set?: {
    [key: string]: ValueInput;
  };
  /** paths to remove, with everything below them; missing paths are ignored */
  unset?: string[];
  /** vectors to remove, by vector name; vectors that the record lacks are ignored */
  unset_vectors?: string[];
  /** vectors to replace, by vector name */
  vectors?: {
    [key: string]: VectorInput;
  };
};

export type PatchList = {
  /**
   * Applies to the record of each patch, before the patch. A patch may then contain only a key. The size of the change times
   * the number of patches is at most 64 MiB.
   */
  change?: PayloadChange;
  /** change a record only if it matches; other records are conflicts */
  condition?: Filter;
  patches?: Patch[];
};

/** Applies the same change to all records that match a filter. A partition changes up to 10,000 records with 64 MiB at once. It
 * changes more in steps, and reads can see the state between them. If such a call fails, the finished steps remain. A retry
 * changes all records that match then, and counts only these. Give such a patch no request id, or a `client` of its own: it fails
 * with ABORTED once the partition has received 256 later requests of the same client. */
export type PatchMatching = {
  /** selects the records to change */
  filter?: Filter;
  /** as in Patch */
  set?: {
    [key: string]: ValueInput;
  };
  /** as in Patch */
  unset?: string[];
};

export type PatchRequest = {
  collection?: string;
  /** At most one of: patches, matching, table. */
  matching?: PatchMatching;
  /**
   * at most 1,000; applied in order
   *
   * At most one of: patches, matching, table.
   */
  patches?: PatchList;
  /** optional; recognizes retries */
  request?: RequestId;
  /**
   * as in UpsertRequest
   */
  sync_term?: Int64;
  /**
   * An Arrow IPC stream with at most 1,000 rows. Each one patches the record of its column `key`. The names of the other
   * columns are dotted paths or vectors, and null removes the value.
   *
   * At most one of: patches, matching, table.
   */
  table?: string;
  /**
   * as in UpsertRequest
   */
  undo_step?: Int64;
};

export type PatchResponse = {
  /**
   * number of records left unchanged
   */
  conflict_count: Int64;
  /** records left unchanged; the first 1,000 */
  conflicts: Conflict[];
  /** its indexes serve as commit tokens */
  coverage?: Coverage;
  /**
   * number of records changed
   */
  patched: Int64;
  /** only with a filter: the moment before the call, for Collections.Undo; empty: none */
  undo: string;
};

/** A change of a payload by JSON paths, such as `offers[].price`, `offers[0]` or `"a.b".c`. Unlike a dotted path, a JSON path
 * can enter lists, and a name with a dot is in double quotes. */
export type PayloadChange = {
  /** At most one of: replace, merge, remove. */
  merge?: PayloadChangeMerge;
  /** At most one of: replace, merge, remove. */
  remove?: PayloadChangeRemove;
  /**
   * the new payload
   *
   * At most one of: replace, merge, remove.
   */
  replace?: MapValueInput;
};

/** Sets the entries in the map at `path`, and removes those that are null. Other values on the path become maps and lists. */
export type PayloadChangeMerge = {
  entries?: MapValueInput;
  path?: string;
};

/** Removes the values at these paths, at most 10,000. Missing paths and single elements of lists are ignored. */
export type PayloadChangeRemove = {
  paths?: string[];
};

/** One read on a stream: see Records.Pipeline. */
export type PipelineRequest = {
  /** At most one of: get, scan, count, aggregate, search, search_batch. */
  aggregate?: AggregateRequest;
  /** At most one of: get, scan, count, aggregate, search, search_batch. */
  count?: CountRequest;
  /** At most one of: get, scan, count, aggregate, search, search_batch. */
  get?: GetRequest;
  /** At most one of: get, scan, count, aggregate, search, search_batch. */
  scan?: ScanRequest;
  /** At most one of: get, scan, count, aggregate, search, search_batch. */
  search?: SearchRequest;
  /** At most one of: get, scan, count, aggregate, search, search_batch. */
  search_batch?: SearchBatchRequest;
  /**
   * timeout in milliseconds, from when the server starts this read; 0: the server's default
   */
  timeout_ms?: number;
};

export type PipelineResponse = {
  /** At most one of: failure, get, scan, count, aggregate, search, search_batch. */
  aggregate?: AggregateResponse;
  /** of this read, also after a failure */
  cost?: RequestCost;
  /** At most one of: failure, get, scan, count, aggregate, search, search_batch. */
  count?: CountResponse;
  /**
   * this read failed; the stream continues
   *
   * At most one of: failure, get, scan, count, aggregate, search, search_batch.
   */
  failure?: Failure;
  /** At most one of: failure, get, scan, count, aggregate, search, search_batch. */
  get?: GetResponse;
  /** At most one of: failure, get, scan, count, aggregate, search, search_batch. */
  scan?: ScanResponse;
  /** At most one of: failure, get, scan, count, aggregate, search, search_batch. */
  search?: SearchResponse;
  /** At most one of: failure, get, scan, count, aggregate, search, search_batch. */
  search_batch?: SearchBatchResponse;
};

/** The nodes and collections of the cluster, and which node holds which replica. */
export type PlacementMap = {
  /** the name of the collection of each alias */
  aliases: {
    [key: string]: string;
  };
  /**
   * The other fields occur only between nodes and routers.
   * the map contains only the changes since this epoch; 0: it is complete
   */
  base_epoch: Int64;
  collections: CollectionPlacement[];
  /** further replicated state */
  entries: {
    [key: string]: string;
  };
  /**
   * version of the map; increases with each change
   */
  epoch: Int64;
  /** only with `accepts_parts`: the next message of Watch continues this map */
  has_more: boolean;
  /** nodes that vote in the meta group, the Raft group that owns this map */
  meta: Int64[];
  nodes: Node[];
  removed_aliases: string[];
  removed_collections: string[];
  removed_entries: string[];
};

/** The goal of a plan. Without a goal: rebalance. */
export type PlanRequest = {
  /** At most one of: rebalance, drain, remove, replace, move_replica, add_partitions, scale. */
  add_partitions?: AddPartitions;
  /**
   * move all replicas of this node to other nodes
   *
   * At most one of: rebalance, drain, remove, replace, move_replica, add_partitions, scale.
   */
  drain?: Int64;
  /** At most one of: rebalance, drain, remove, replace, move_replica, add_partitions, scale. */
  move_replica?: MoveReplica;
  /** At most one of: rebalance, drain, remove, replace, move_replica, add_partitions, scale. */
  rebalance?: Rebalance;
  /**
   * remove this node from the cluster; it must have no voting replicas
   *
   * At most one of: rebalance, drain, remove, replace, move_replica, add_partitions, scale.
   */
  remove?: Int64;
  /** At most one of: rebalance, drain, remove, replace, move_replica, add_partitions, scale. */
  replace?: Replace;
  /**
   * keep this number of shard nodes; only for Plan: Scale starts it
   *
   * At most one of: rebalance, drain, remove, replace, move_replica, add_partitions, scale.
   */
  scale?: number;
};

export type PlanResponse = {
  /**
   * estimated number of bytes to copy
   */
  bytes: Int64;
  /**
   * epoch of the placement map that the plan is based on; pass it to Apply
   */
  epoch: Int64;
  /** the cluster cannot reach the goal now; `warnings` contains the reasons */
  is_impossible: boolean;
  moves: Move[];
  /** only for the goal `scale` */
  scale?: ScalePlan;
  /** estimated duration */
  seconds: number | ("NaN" | "Infinity" | "-Infinity");
  /** moves that are impossible or risky */
  warnings: string[];
};

export type PlannedCollection = {
  bytes: Int64;
  /** the name at the destination */
  name: string;
  partitions: number;
  records: Int64;
};

export type PromoteRequest = {
  /** also if the parent has changed since the branch; its changes are then only in the history */
  force?: boolean;
  /** a branch; it receives the name and the aliases of its parent */
  name?: string;
};

export type PromoteResponse = {
  /** the new name */
  name: string;
  /** the moment before the call, for Undo; empty: the parent kept no history */
  undo: string;
};

/** The options of a text index of the Qdrant API. */
export type QdrantTextRules = {
  ascii_folding: boolean;
  case_sensitive: boolean;
  /**
   * in characters
   */
  max_token_len?: number;
  /**
   * in characters
   */
  min_token_len?: number;
  /** a list around the field: Qdrant's conditions test each element alone */
  nested?: string;
  phrase_matching: boolean;
  scoring: boolean;
  /** the language of the stemmer */
  stemmer?: string;
  /** languages with built-in stop words, which the index omits */
  stop_languages: string[];
  /** further words that the index omits */
  stop_words: string[];
  /** word | whitespace | prefix | code | multilingual */
  tokenizer: string;
};

/** The options of a text index of the Qdrant API. */
export type QdrantTextRulesInput = {
  ascii_folding?: boolean;
  case_sensitive?: boolean;
  /**
   * in characters
   */
  max_token_len?: number;
  /**
   * in characters
   */
  min_token_len?: number;
  /** a list around the field: Qdrant's conditions test each element alone */
  nested?: string;
  phrase_matching?: boolean;
  scoring?: boolean;
  /** the language of the stemmer */
  stemmer?: string;
  /** languages with built-in stop words, which the index omits */
  stop_languages?: string[];
  /** further words that the index omits */
  stop_words?: string[];
  /** word | whitespace | prefix | code | multilingual */
  tokenizer?: string;
};

/** How a graph index compresses vectors. A search ranks candidates by the compressed vectors, then re-ranks the best ones with the
 * full vectors.
 *
 * - `unspecified`: the server's default: scalar, unless configured otherwise
 * - `none`: no compression: every distance uses the full vectors
 * - `scalar`: 8 bits per component, plus 1 bit per component for a first selection
 * - `binary`: clusters at every size, with 1 bit per component; the full vectors stay on disk
 * - `product`: 1 byte per 8 components; the full vectors may stay on disk */
export type Quantization = "unspecified" | "none" | "scalar" | "binary" | "product";

/** A query: a tree of stages, with at most 256 stages on 32 levels. Errors contain the path of the stage, such as
 * `stage.fuse.inputs[1].limit`. */
export type QueryRequest = {
  /** the records that the aggregations cover */
  aggregation_scope?: AggregationScope;
  /** by name */
  aggregations?: {
    [key: string]: Aggregation;
  };
  collection?: string;
  /** return the time of each stage, and an execution plan for each partition */
  explain?: boolean;
  /** return only these payload fields: at most 64 dotted paths; overrides with_payload */
  fields?: string[];
  /**
   * return groups of hits; stage.limit is their number
   *
   * At most one of: offset, group.
   */
  group?: Grouping;
  /** return passages that contain the words found */
  highlight?: Highlight;
  /**
   * as in SearchRequest, for the filters of all stages
   */
  lines?: number;
  /**
   * number of hits to skip; offset + stage.limit is at most 10,000
   *
   * At most one of: offset, group.
   */
  offset?: number;
  /** as in SearchRequest */
  passages?: PassageOptions;
  read?: ReadOptions;
  /** the last stage; its hits are the result */
  stage?: QueryStage;
  /**
   * For multi-vectors with the Euclidean distance, in all stages: use the root of the sum of the squared distances of the query's
   * vectors, as Qdrant does, instead of the sum of the distances.
   */
  sum_squares?: boolean;
  /** return the whole payload of each hit */
  with_payload?: boolean;
  /** as in SearchRequest, for the first full-text query */
  with_suggestion?: boolean;
  /** return the number of all matches */
  with_total?: boolean;
  /** return the vectors of each hit */
  with_vectors?: boolean;
};

/** A step of a query. It returns a list of hits, best first. */
export type QueryStage = {
  /** At most one of: source, fuse, formula, rescore, diversify, rerank. */
  diversify?: Diversify;
  /** applies to this stage and to all its inputs */
  filter?: Filter;
  /** At most one of: source, fuse, formula, rescore, diversify, rerank. */
  formula?: Formula;
  /** At most one of: source, fuse, formula, rescore, diversify, rerank. */
  fuse?: Fuse;
  /**
   * Number of hits: 1 to 10,000, and at most 200,000 for all inputs together. Absent: 10 for the last stage, 100 for an input.
   */
  limit?: number;
  /** At most one of: source, fuse, formula, rescore, diversify, rerank. */
  rerank?: Rerank;
  /** At most one of: source, fuse, formula, rescore, diversify, rerank. */
  rescore?: Rescore;
  /** return only hits with at least this score */
  score_threshold?: number;
  /**
   * finds records in the collection
   *
   * At most one of: source, fuse, formula, rescore, diversify, rerank.
   */
  source?: Source;
  /** as in SearchRequest, for a source or a rescore; does not apply to the inputs */
  statistics_filter?: Filter;
};

/** Reciprocal rank fusion (Cormack et al., SIGIR 2009): each input contributes 1 / (k + rank / weight). Ranks start at 1. */
export type RankFusion = {
  /**
   * absent: 60
   */
  k?: number;
  /** one for each input, 0 to 1,000,000; empty: 1 for all */
  weights?: number[];
};

export type ReadCutRequest = {
  /**
   * index into PartitionContent.blobs
   */
  blob?: number;
  /**
   * at most 32 MiB
   */
  bytes?: number;
  content?: DescribeCutRequest;
  offset?: Int64;
};

export type ReadCutResponse = {
  data: string;
};

/** Where to read, and how fresh the data must be. Every read request has these options. */
export type ReadOptions = {
  consistency?: Consistency;
  /**
   * only with CONSISTENCY_BOUNDED: 1 to 3,600,000 ms; 0: the default of the server, 5,000 ms
   */
  max_lag_ms?: Int64;
  partial?: PartialResults;
  /**
   * A position of PostgreSQL, such as 0/16B3748. The read waits until the sync of the collection has applied all commits up to it,
   * or fails with DEADLINE_EXCEEDED. It is then linearizable. Returns FAILED_PRECONDITION for a collection without a sync.
   */
  postgres_lsn?: string;
  preference?: ReadPreference;
  /** Commit tokens, at most 1,024: the read includes the writes that returned them in Coverage.indexes, on any replica. */
  tokens?: PartitionIndexInput[];
};

/** Which replicas a read tries first.
 *
 * - `unspecified`: the least loaded replica, preferably in the zone of the router
 * - `replica`: followers and learners; the leader if none of them answers
 * - `nearest`: the replica with the lowest recent latency */
export type ReadPreference = "unspecified" | "leader" | "replica" | "nearest";

/** Spreads replicas evenly over the active nodes, by weight and zone. */
export type Rebalance = { [key: string]: never };

/** The share of the nearest records that searches return. Each replica compares some of its searches with a reference, and keeps the
 * newest 100 samples. Only searches without ef, oversampling and a lower target_recall count. A new target discards the samples. */
export type Recall = {
  /** mean of the samples; absent: there are none */
  measured?: number | ("NaN" | "Infinity" | "-Infinity");
  samples: Int64;
  /** VectorParams.target_recall, or the default for the present number of records */
  target: number | ("NaN" | "Infinity" | "-Infinity");
};

/** Searches by examples, at most 100 in total. The hits do not include records that are given as examples by key. The call returns
 * NOT_FOUND if such a record does not exist. */
export type Recommend = {
  /** and dissimilar to these */
  negative?: Example[];
  /** find records similar to these; at least one for the average vector */
  positive?: Example[];
  strategy?: RecommendStrategy;
};

/** - `unspecified`: average vector
 * - `average_vector`: The query vector is p + (p - n), where p and n are the means of the positive and of the negative examples.
 * - `best_score`: The similarity to the nearest example, scaled to 0 to 1; negative if that example is a negative one.
 * - `sum_scores`: the similarities to the positive examples minus those to the negative ones */
export type RecommendStrategy = "unspecified" | "average_vector" | "best_score" | "sum_scores";

export type Record = {
  /**
   * When the server deletes the record, in milliseconds since 1970-01-01 UTC. Absent: never. The deletion can be a few seconds
   * late, or later while the partition has no leader; until then reads return the record.
   */
  expires_at_ms?: Int64;
  key?: Key;
  /** at most 1 MiB */
  payload: {
    [key: string]: Value;
  };
  /** by the vector names that the collection declares; each vector is optional */
  vectors: {
    [key: string]: Vector;
  };
  /**
   * Increases with each upsert, patch or replacement that writes the record. Fills of derived vectors, moves and restores keep it.
   * Set by the server. Requests use it only with WRITE_MODE_IF_VERSION.
   */
  version: Int64;
};

export type RecordChange = {
  kind: ChangeKind;
  /** with with_previous, unless the record is added */
  previous?: Record;
  /** of a removed record, only the key */
  record?: Record;
};

export type RecordInput = {
  /**
   * When the server deletes the record, in milliseconds since 1970-01-01 UTC. Absent: never. The deletion can be a few seconds
   * late, or later while the partition has no leader; until then reads return the record.
   */
  expires_at_ms?: Int64;
  key?: KeyInput;
  /** at most 1 MiB */
  payload?: {
    [key: string]: ValueInput;
  };
  /** by the vector names that the collection declares; each vector is optional */
  vectors?: {
    [key: string]: VectorInput;
  };
  /**
   * Increases with each upsert, patch or replacement that writes the record. Fills of derived vectors, moves and restores keep it.
   * Set by the server. Requests use it only with WRITE_MODE_IF_VERSION.
   */
  version?: Int64;
};

export type RenameRequest = {
  name?: string;
  /** the aliases and the history follow the collection */
  to?: string;
};

export type RenameResponse = { [key: string]: never };

/** Rebuilds the replicas of a dead node on other nodes. */
export type Replace = {
  /**
   * node that gets the replicas; 0: any node with room
   */
  new_node?: Int64;
  /**
   * the dead node
   */
  node?: Int64;
};

/** One message of a replacement: see Records.Replace. */
export type ReplaceRequest = {
  /** only in the first message, like filter and request */
  collection?: string;
  /** required: selects the records to replace; every new record must match it */
  filter?: Filter;
  /** at most 1,000 per message; if a key occurs twice, the last record wins */
  records?:
    | RecordInput[]
    | {
        expires_at_ms?: (Int64 | null)[];
        key: (KeyInput | null)[];
        payload?: {
          [key: string]: (ValueInput | null)[];
        };
        vectors?: {
          [key: string]: (VectorInput | null)[] | string;
        };
        version?: (Int64 | null)[];
      };
  /** optional; recognizes retries of the collection's last 64 replacements */
  request?: RequestId;
  /**
   * instead of records: the next whole messages of an Arrow IPC stream
   */
  table?: string;
};

export type ReplaceResponse = {
  /** its indexes serve as commit tokens */
  coverage?: Coverage;
  /**
   * number of written records with a new key; the others replaced a record
   */
  inserted: Int64;
  /**
   * Number of records that the replacement has neither overwritten nor removed, because another call wrote them meanwhile.
   */
  kept: Int64;
  /**
   * number of matching records deleted because the new set does not contain them
   */
  removed: Int64;
  /**
   * number of records of the set that equal the stored ones; they keep their versions
   */
  unchanged: Int64;
  /** the moment before the call, for Collections.Undo; empty: none */
  undo: string;
  /**
   * number of new or changed records written
   */
  written: Int64;
};

export type ReplicaDetail = {
  applied_index: Int64;
  disk_bytes: Int64;
  /** why the replica is quarantined or unavailable */
  error: string;
  /** 0 to 1 */
  index_progress: number | ("NaN" | "Infinity" | "-Infinity");
  /** an error keeps records from getting a derived vector; only set by the leader */
  is_fill_stuck: boolean;
  /** the measured recall of a vector is below its target */
  is_recall_low: boolean;
  /**
   * entries that another replica has applied, and this one has not
   */
  lag_entries: Int64;
  /**
   * last entry of the Raft log
   */
  log_index: Int64;
  memory_bytes: Int64;
  node: Int64;
  records: Int64;
  role: ReplicaRole;
  /** growing segments first; at most 1,000 */
  segments: SegmentDetail[];
  state: ReplicaState;
  /**
   * size of the live records, in files and in memory
   */
  stored_bytes: Int64;
  term: Int64;
};

export type ReplicaDigest = {
  /** hexadecimal; equal replicas have equal digests at the same log index */
  digest: string;
  /** why the replica returned no digest */
  error: string;
  /** the error is a quarantine: the replica must be rebuilt from another one, or restored */
  is_damaged: boolean;
  /**
   * log index of the state that the digest describes
   */
  log_index: Int64;
  node: Int64;
  partition: Int64;
  /** with `deep`: the damaged files that the replica has repaired since the last deep verification */
  repairs: string[];
};

/** - `learner`: does not vote; also the new replica of a running move */
export type ReplicaRole = "unspecified" | "leader" | "follower" | "learner";

/** - `idle`: hibernates until the next request
 * - `quarantined`: damaged; has no figures
 * - `unavailable`: its node does not report it; has no figures */
export type ReplicaState = "unspecified" | "active" | "idle" | "quarantined" | "unavailable";

/** The resources that a request has used on its router, and on the nodes that have answered it. */
export type RequestCost = {
  /**
   * stored data, from memory or from disk
   */
  bytes_read: Int64;
  /**
   * CPU time of all threads, without the replication of a write
   */
  cpu_micros: Int64;
  /**
   * highest reservation in one process
   */
  memory_bytes: Int64;
  /**
   * input of all calls to models
   */
  model_tokens: Int64;
  /** missing unless the request has read data that is in object storage */
  objects?: ObjectReads;
};

/** Identifies a write, so that the server applies it once even if the client sends it several times. The server remembers the
 * last 256 writes of each client, and rejects another write with the id of one of them. */
export type RequestId = {
  /**
   * a random number that the client draws when it starts; 0: the server cannot recognize retries
   */
  client?: Int64;
  /**
   * starts at 1 and increases by 1 with each write of the client; a retry repeats the serial
   */
  serial?: Int64;
};

export type RequestRate = {
  errors_per_second: number | ("NaN" | "Infinity" | "-Infinity");
  /** median latency at the router, within 10 %; absent: no requests */
  p50_ms?: number | ("NaN" | "Infinity" | "-Infinity");
  p99_ms?: number | ("NaN" | "Infinity" | "-Infinity");
  /** including errors */
  per_second: number | ("NaN" | "Infinity" | "-Infinity");
};

/** Scores the hits of the inputs again with a model that reads the query and the text of each record. */
export type Rerank = {
  by?: Reranker;
  /** 1 to 64, with at most 1,000 hits together */
  inputs?: QueryStage[];
};

/** A cross-encoder and its input. The scores are those of the model; larger is better. */
export type Reranker = {
  /** at most 16 dotted paths, as in Embedding; empty: the fields that the inputs search */
  fields?: string[];
  /** a name from Collections.ListModels */
  model?: string;
  /** at most 64 KiB; empty: the text that the inputs search for */
  query?: string;
};

/** Scores the hits of the inputs again, and omits those that `by` does not find. Vectors are compared exactly. A scan sorts all
 * matches of the inputs instead, if none of them has a limit, and one searches for words or has a score threshold. */
export type Rescore = {
  by?: Source;
  /** omits the hits of the inputs that do not match */
  filter?: Filter;
  /** 1 to 64 */
  inputs?: QueryStage[];
};

export type RestoreBackupRequest = {
  /** StoredBackup.id */
  backup?: string;
  /** names or aliases; empty: all collections */
  collections?: string[];
  /** only return the plan */
  dry_run?: boolean;
  /** a new name for a single collection, which then has no aliases */
  name?: string;
};

export type RevokeKeyRequest = {
  id?: string;
};

export type RevokeKeyResponse = { [key: string]: never };

/** A request, until its response is sent. */
export type RunningRequest = {
  age_ms: Int64;
  /** name of the key or token; empty without authentication */
  caller: string;
  collection: string;
  /** so far, without running calls to nodes in other processes */
  cost?: RequestCost;
  /** unique in the cluster */
  id: string;
  /** for example search */
  operation: string;
  /** for example queue, nearest or model */
  stage: string;
  tenant: string;
};

/** A uniform random sample. The same seed selects the same records. The scores are the random numbers, 0 to 1. */
export type Sample = {
  seed?: Int64;
};

export type ScalePlan = {
  /** nodes that the request drains */
  leaving: Int64[];
  /** nodes that an earlier request drains, and that become active again */
  returning: Int64[];
};

export type ScaleRequest = {
  /**
   * number of shard nodes to keep; absent: cancel the previous request
   */
  to?: number;
};

export type ScaleResponse = {
  status?: StatusResponse;
};

/** Records in the order of a scan; the fields are as in ScanRequest. All have the score 1. */
export type ScanOrder = {
  descending?: boolean;
  order_by?: string;
  order_from?: ValueInput;
  then_by?: SortField[];
};

/** The shape of the table that a scan returns. */
export type ScanPlan = {
  /** Ascending keys, at most 10,000. Each one is the before_key of a split, and the from_key of the next one. Empty with order_by. */
  boundaries: Key[];
  /**
   * approximate size of the table
   */
  bytes: Int64;
  coverage?: Coverage;
  /** with TableOptions.pin: append `@` and this to the collection; empty if it is a moment already */
  moment: string;
  rows: Int64;
  /**
   * an Arrow IPC stream without record batches
   */
  schema: string;
};

export type ScanRequest = {
  /** return only smaller keys. Not with order_by */
  before_key?: KeyInput;
  collection?: string;
  /** without order_by: sort by descending key. Not with key_prefix or from_key */
  descending?: boolean;
  /** return only these payload fields: at most 64 dotted paths; overrides with_payload */
  fields?: string[];
  /** absent: all records */
  filter?: Filter;
  /** start at this key, or at the next one if it does not exist. Not with order_by */
  from_key?: KeyInput;
  /**
   * Return only records with a key that starts with this prefix, as it is written. Not with order_by. If the prefix contains the
   * shard_delimiter of the collection, the scan reads a single partition.
   */
  key_prefix?: string;
  /**
   * page size: 1 to 10,000; 0: 100. For ScanStream, the total number of records; 0: all
   */
  limit?: number;
  /** ScanResponse.next of the previous page; empty: the first page */
  next?: string;
  /**
   * Dotted path of the field to sort by, then by key. A list sorts by its smallest value, or by its greatest if descending.
   * Records without a value come last. Text sorts by its first 32,768 bytes. Empty: sort by key.
   */
  order_by?: string;
  /**
   * Only with order_by: values that precede this one in the order do not count, so a list sorts by its first value from here on.
   * Records without such a value come last; a filter with the same bound omits them.
   */
  order_from?: ValueInput;
  read?: ReadOptions;
  /** for ScanStream: return an Arrow IPC stream instead of records. Not with `next` */
  table?: TableOptions;
  /** only with order_by: at most 7 further fields, each for the records that are equal so far */
  then_by?: SortField[];
  /** return the whole payload */
  with_payload?: boolean;
  /** return the vectors */
  with_vectors?: boolean;
};

/** A page of a scan. All pages show each partition in the state of the first page. A node keeps that state for 60 s after each
 * page, for at most 32 scans per partition. */
export type ScanResponse = {
  coverage?: Coverage;
  /** token for the next page; empty: this is the last page */
  next: string;
  /** sorted by key (numbers first, then text by bytes), or by order_by */
  records: Record[];
  /**
   * This page or an earlier one shows a partition in another state than the first page: its state is lost, keys have moved to
   * other partitions, or the first page left out the partition. Together, the pages may then lack records that always existed.
   */
  state_changed: boolean;
  /**
   * with ScanRequest.table, instead of records: the next whole messages of the IPC stream
   */
  table: string;
};

export type SearchBatchRequest = {
  /** 1 to 1,000; together they can return at most 10,000 hits */
  searches?: SearchRequest[];
};

export type SearchBatchResponse = {
  /** in the order of the searches */
  responses: SearchResponse[];
};

/** The short form of a QueryRequest: a search by vector, by examples (`recommend`) or by words (`text`). With words and
 * also a vector or examples, a hybrid search. */
export type SearchRequest = {
  /** the records that the aggregations cover */
  aggregation_scope?: AggregationScope;
  /** by name */
  aggregations?: {
    [key: string]: Aggregation;
  };
  collection?: string;
  /** with order_by: the greatest value first */
  descending?: boolean;
  /**
   * candidates of a graph, or lists of clusters; at most 65,536; 0: by the target recall
   */
  ef?: number;
  /** compare every vector instead of searching the index */
  exact?: boolean;
  /** return an execution plan for each partition */
  explain?: boolean;
  /** return only these payload fields: at most 64 dotted paths; overrides with_payload */
  fields?: string[];
  /** return only records that match */
  filter?: Filter;
  /** hybrid search: how to merge the hits by vector and by text; absent: the defaults */
  fusion?: Fusion;
  /** Dotted path of a field: return groups of hits with the same value instead of single hits. */
  group_by?: string;
  /**
   * Hits per group, 1 to 100; 0: 3. With group_by, `limit` and `offset` count groups, and (offset + limit) * group_size is at
   * most 10,000.
   */
  group_size?: number;
  /** return passages that contain the words found */
  highlight?: Highlight;
  /**
   * number of hits: 1 to 10,000; absent: 10
   */
  limit?: number;
  /**
   * Lines to return for each hit, at most 1,000: those that match a regular expression or a pattern `*...*` of the filter.
   */
  lines?: number;
  /** instead of vector: see Nearest.text */
  near_text?: string;
  /**
   * Number of hits or groups to skip; offset + limit is at most 10,000. All pages of a query need the same limit.
   */
  offset?: number;
  /**
   * Dotted path: sort all matches by this field, as in ScanRequest. The hits then have the score 1. Not with rerank or sample_seed.
   * With order_by or lines, a search needs neither text nor vector: it then matches all records that pass the filter.
   */
  order_by?: string;
  /**
   * Only for quantized vectors: re-rank limit * oversampling candidates with the full vectors, 1 to 100 and at most 65,536
   * candidates. Absent: a default for the quantization. Not with exact or target_recall.
   */
  oversampling?: number;
  /** absent: the defaults if the search compares a vector with passages, otherwise none */
  passages?: PassageOptions;
  read?: ReadOptions;
  /** instead of vector: examples of wanted and unwanted records */
  recommend?: Recommend;
  /** score the best hits again with a model; score_threshold then refers to its scores */
  rerank?: Reranker;
  /**
   * hits to rerank: offset + limit to 1,000; 0: 50, or offset + limit if that is more
   */
  rerank_candidates?: number;
  /**
   * Instead of vector or text: return a uniform random sample of the records that match. The same seed selects the same records.
   * The scores are the random numbers, 0 to 1.
   */
  sample_seed?: Int64;
  /** return only hits with at least this score */
  score_threshold?: number;
  /**
   * Only the records that match count for the weights of words and for the mean lengths of fields. It does not restrict the hits.
   * Requires text, or a sparse vector with inverse document frequencies. Absent: all records count.
   */
  statistics_filter?: Filter;
  /**
   * Share of the true nearest records to find, above 0 and at most 1. The server chooses the search effort accordingly. Not with
   * ef, exact or oversampling.
   */
  target_recall?: number;
  /** full-text search, instead of vector or in addition to it */
  text?: TextQuery;
  /** further fields of the order; the key decides last */
  then_by?: SortField[];
  /** the query vector */
  vector?: VectorInput;
  /** empty: the only vector of the collection, or "default" */
  vector_name?: string;
  /** return the whole payload of each hit */
  with_payload?: boolean;
  /** return text.query with corrected typing errors, if it seems to have any */
  with_suggestion?: boolean;
  /** return the number of all matches */
  with_total?: boolean;
  /** return the vectors of each hit */
  with_vectors?: boolean;
};

export type SearchResponse = {
  /** with explain; in a batch, that of the whole call so far */
  cost?: RequestCost;
  coverage?: Coverage;
  /** with group_by: by the score of the best hit, then by its key, then by value */
  groups: Group[];
  /** a stage has reached its limit: there may be more groups, or more hits in a group */
  groups_truncated: boolean;
  /** by descending score, then by key; empty with group_by */
  hits: Hit[];
  /**
   * The total, the aggregations and a sorted page may lack matches, because a stage with a score threshold or a sparse vector has
   * reached 10,000 hits, or because an input of a stage with a threshold has reached its limit.
   */
  matches_truncated: boolean;
  /** with explain: one for each partition */
  plans: PartitionPlan[];
  /** results of the aggregations, by name */
  results: {
    [key: string]: AggregationResult;
  };
  /** With explain: each stage, followed by its inputs. If the query embeds texts, a last entry of the kind embed counts them as hits. */
  stages: StagePlan[];
  /** with with_suggestion: the corrected query; empty: none */
  suggestion: string;
  /** with explain and text: statistics of the words */
  text_plan?: TextPlan;
  /**
   * with with_total: the number of all matches
   */
  total?: Int64;
};

/** A field of a full-text query. */
export type SearchedField = {
  /** length normalization in BM25, 0 to 1; absent: the setting of the field */
  b?: number;
  /** saturation of repeated words in BM25, 0 to 100; absent: the setting of the field */
  k1?: number;
  /** dotted path */
  name?: string;
  /** 0.001 to 1,000; absent: 1 */
  weight?: number;
};

export type SegmentDetail = {
  /**
   * in files if sealed, otherwise in memory
   */
  bytes: Int64;
  /**
   * deleted or replaced rows that no merge has removed yet
   */
  deleted: Int64;
  /**
   * 0: a growing segment
   */
  id: Int64;
  /** graph, clusters or lsh, by vector name; searches scan other vectors */
  indexes: {
    [key: string]: string;
  };
  is_sealed: boolean;
  /**
   * including deleted ones
   */
  rows: Int64;
};

/** - `info`: needs no action now
 * - `warning`: requests work, but safety or quality is reduced
 * - `critical`: requests fail, or data is damaged */
export type Severity = "unspecified" | "info" | "warning" | "critical";

/** The resource usage of a shard node. */
export type ShardLoad = {
  /** number of busy processors */
  cpu_used: number | ("NaN" | "Infinity" | "-Infinity");
  /** number of available processors; 0: unknown */
  cpus: number | ("NaN" | "Infinity" | "-Infinity");
  /**
   * that size plus the free space; 0: unknown
   */
  disk_bytes: Int64;
  /**
   * size of the replicas
   */
  disk_used_bytes: Int64;
  /**
   * 0: unknown
   */
  memory_limit_bytes: Int64;
  memory_used_bytes: Int64;
  /**
   * ordinal in a StatefulSet
   */
  ordinal: number;
  /**
   * reads in the queue
   */
  reads_waiting: Int64;
  /** 99th percentile of the recent search latency; 0: no searches */
  search_p99_seconds: number | ("NaN" | "Infinity" | "-Infinity");
};

/** The resource usage of a shard node. */
export type ShardLoadInput = {
  /** number of busy processors */
  cpu_used?: number;
  /** number of available processors; 0: unknown */
  cpus?: number;
  /**
   * that size plus the free space; 0: unknown
   */
  disk_bytes?: Int64;
  /**
   * size of the replicas
   */
  disk_used_bytes?: Int64;
  /**
   * 0: unknown
   */
  memory_limit_bytes?: Int64;
  memory_used_bytes?: Int64;
  /**
   * ordinal in a StatefulSet
   */
  ordinal?: number;
  /**
   * reads in the queue
   */
  reads_waiting?: Int64;
  /** 99th percentile of the recent search latency; 0: no searches */
  search_p99_seconds?: number;
};

export type ShardLoads = {
  loads?: ShardLoadInput[];
};

/** Moves slots, and the records in them, from one partition of a collection to another. */
export type SlotMove = {
  /**
   * partition that loses the slots
   */
  from: Int64;
  /**
   * id of the move
   */
  move: Int64;
  /** at most 1,024 */
  slots: number[];
  /**
   * partition that gets the slots
   */
  to: Int64;
};

export type SlowQuery = {
  /** only for callers that could list the request */
  caller: string;
  /** gRPC status code, for example Ok or DeadlineExceeded */
  code: string;
  collection: string;
  cost?: RequestCost;
  duration_ms: Int64;
  /** the first 500 characters; only for admins of the collection */
  filter: string;
  /** for example search */
  operation: string;
  /** the methods of a search, separated by commas */
  plan: string;
  /** the stage with the longest time */
  stage: string;
  /** likewise */
  tenant: string;
  /**
   * end of the request, in milliseconds since 1970
   */
  time_ms: Int64;
};

/** A further field of an order. Its values sort like those of ScanRequest.order_by. */
export type SortField = {
  descending?: boolean;
  /** dotted path; empty: the key */
  field?: string;
};

/** A way to score and order records. */
export type Source = {
  /** At most one of: nearest, text, scan, sample, examples. */
  examples?: Examples;
  /** At most one of: nearest, text, scan, sample, examples. */
  nearest?: Nearest;
  /** At most one of: nearest, text, scan, sample, examples. */
  sample?: Sample;
  /** At most one of: nearest, text, scan, sample, examples. */
  scan?: ScanOrder;
  /** At most one of: nearest, text, scan, sample, examples. */
  text?: TextQuery;
};

/** How the router executed a stage of a query. */
export type StagePlan = {
  /**
   * 0 for the last stage, 1 for its inputs, and so on
   */
  depth: number;
  /**
   * number of hits or groups that it returned
   */
  hits: Int64;
  /** nearest, text, scan, sample, examples, fuse, formula, rescore, sort, rerank, diversify, group */
  kind: string;
  /**
   * Time including that of its inputs, in microseconds. Inputs that share their calls to the nodes report the same time.
   */
  micros: Int64;
};

/** A step that builds a partition of a restored collection on a node. Nothing is visible before Commit. All steps are idempotent. */
export type StageRequest = {
  /** At most one of: begin, write, apply, finish, discard, kept_keys. */
  apply?: StagedChanges;
  /**
   * starts or resumes; returns the progress
   *
   * At most one of: begin, write, apply, finish, discard, kept_keys.
   */
  begin?: CollectionSchemaInput;
  /** the future Collection.id, chosen by the caller */
  collection_id?: string;
  /** At most one of: begin, write, apply, finish, discard, kept_keys. */
  discard?: boolean;
  /**
   * checks all data and returns the content digest
   *
   * At most one of: begin, write, apply, finish, discard, kept_keys.
   */
  finish?: boolean;
  /**
   * a page of the blobs KEPT_KEYS
   *
   * At most one of: begin, write, apply, finish, discard, kept_keys.
   */
  kept_keys?: StagedChanges;
  node?: Int64;
  /**
   * position of the partition in the collection
   */
  ordinal?: number;
  /**
   * only before the first page of changes
   *
   * At most one of: begin, write, apply, finish, discard, kept_keys.
   */
  write?: StagedFiles;
};

export type StageResponse = {
  /** finish: records and digests */
  content?: PartitionContent;
  /** begin: the files so far */
  files: BlobFile[];
  /** begin: the node accepts no more files */
  has_all_files: boolean;
  /**
   * begin: the last applied page
   */
  sequence: Int64;
};

export type StagedChanges = {
  /**
   * in the encoding of the blobs
   */
  page?: string;
  /**
   * number of the page, from 1
   */
  sequence?: Int64;
};

export type StagedFiles = {
  pieces?: FilePiece[];
};

export type StartBackupJobResponse = {
  /** only without `dry_run` */
  job?: BackupJob;
  /** only with `dry_run` */
  plan?: BackupPlan;
};

export type StatusRequest = { [key: string]: never };

/** The current, the desired and the minimum number of shard nodes. */
export type StatusResponse = {
  /** the reason as a sentence */
  desired_note: string;
  /**
   * Why this number: memory, disk, cpu, p99 (search latency), queue (waiting reads), replicas (too many per node), minimum (the
   * configured minimum), low_load, or unchanged.
   */
  desired_reason: string;
  /**
   * recommended number; 0: not computed yet
   */
  desired_shard_nodes: number;
  /**
   * epoch of the placement map
   */
  epoch: Int64;
  /** why the replicas of a silent node are not being rebuilt yet; empty: nothing waits */
  healing_note: string;
  /** draining shard nodes */
  leaving: LeavingNode[];
  /** the load that each shard node has reported itself */
  loads: ShardLoad[];
  /** the latest decision of the operator; empty: no operator has called recently */
  operator_note: string;
  /**
   * Why the recommendation cannot decrease now: bulk (a bulk load or its indexing), moves (replicas or slots move), unreachable
   * (a node does not answer), or metrics (the operator's metrics are missing or stale). Empty: it can.
   */
  scale_in_blocked_by: string;
  /** the node with the highest ordinal can be deleted without data loss */
  scale_in_safe: boolean;
  /**
   * shard nodes that are not draining
   */
  shard_nodes: number;
  /**
   * minimum number, counted by ordinals; with fewer nodes data would be lost
   */
  shard_nodes_min: number;
  /**
   * those of them that answered recently
   */
  shard_nodes_responding: number;
  /**
   * number requested with Scale; absent: no request
   */
  target?: number;
};

export type StoredBackup = {
  /**
   * includes the data that it shares with other backups
   */
  bytes: Int64;
  collection_count: number;
  /** the first 100 names */
  collections: string[];
  /** set if the backup is damaged; it then has only an id */
  error: string;
  id: string;
  /** its creator has selected the collections */
  is_partial: boolean;
  /**
   * number of collections that were not available
   */
  omitted_count: number;
  records: Int64;
  /**
   * in milliseconds since 1970
   */
  time_ms: Int64;
};

/** How keys are assigned to partitions.
 *
 * - `unspecified`: shard_key with a shard_delimiter; otherwise the server's default, consistent_hash
 * - `consistent_hash`: by the hash of the key, in 1,024 slots
 * - `range`: by the order of the keys
 * - `shard_key`: by the hash of the part of a key before the first shard_delimiter, in 1,024 slots */
export type Strategy = "unspecified" | "consistent_hash" | "range" | "shard_key";

export type SummaryRequest = { [key: string]: never };

/** The state of the cluster. Its size does not depend on the number of collections. */
export type SummaryResponse = {
  /** absent: no node that answers makes automatic backups */
  backup?: BackupSummary;
  /**
   * epoch of the placement map
   */
  epoch: Int64;
  /**
   * The caller may read only some collections. Counts then refer to these, and the response omits traffic,
   * backup and the resources of nodes.
   */
  is_limited: boolean;
  /** running, then queued, then recently finished moves; at most 20 */
  moves: Move[];
  moves_paused: boolean;
  nodes: NodeSummary[];
  /** the most severe first, at most 50; empty: nothing needs attention */
  notices: Notice[];
  /** of all routers, newest first; at most 50 */
  slow_queries: SlowQuery[];
  /**
   * threshold of this router in milliseconds; 0: it records no slow queries
   */
  slow_query_ms: Int64;
  /**
   * clock of the router, in milliseconds since 1970
   */
  time_ms: Int64;
  totals?: ClusterTotals;
  /** all routers together: the last 5 minutes in steps of 2 s, oldest first */
  traffic: TrafficSample[];
  /** version of the router */
  version: string;
};

/** The runner adds each table of this schema to SyncSpec.tables, also a later one. */
export type SyncSchema = {
  /**
   * that of the added tables
   */
  every_seconds: Int64;
  /** as in SyncTable.table */
  excluded_tables: string[];
  /** as in SQL */
  schema: string;
};

/** The runner adds each table of this schema to SyncSpec.tables, also a later one. */
export type SyncSchemaInput = {
  /**
   * that of the added tables
   */
  every_seconds?: Int64;
  /** as in SyncTable.table */
  excluded_tables?: string[];
  /** as in SQL */
  schema?: string;
};

export type SyncSpec = {
  /** runners end, so that the slot can be dropped */
  removing: boolean;
  /**
   * another value makes the runner compare and repair all tables
   */
  repairs: Int64;
  /** at most 256 */
  schemas: SyncSchema[];
  /** the name of the replication slot */
  slot: string;
  /** postgres://USER@HOST:PORT/DATABASE, without a password */
  source: string;
  /** the leader of the meta group is the runner */
  stored: boolean;
  /** at most 256; at least 1, unless there is a schema */
  tables: SyncTable[];
  /**
   * interval of the automatic comparisons; 0: none
   */
  verify_seconds: Int64;
};

export type SyncSpecInput = {
  /** runners end, so that the slot can be dropped */
  removing?: boolean;
  /**
   * another value makes the runner compare and repair all tables
   */
  repairs?: Int64;
  /** at most 256 */
  schemas?: SyncSchemaInput[];
  /** the name of the replication slot */
  slot?: string;
  /** postgres://USER@HOST:PORT/DATABASE, without a password */
  source?: string;
  /** the leader of the meta group is the runner */
  stored?: boolean;
  /** at most 256; at least 1, unless there is a schema */
  tables?: SyncTableInput[];
  /**
   * interval of the automatic comparisons; 0: none
   */
  verify_seconds?: Int64;
};

export type SyncStatus = {
  /** why no table is followed; empty: at least one is, or no problem is known */
  error: string;
  /**
   * age of the oldest commit that is not applied
   */
  lag_ms: Int64;
  /** why a table of SyncSpec.schemas has no collection, by its name; at most 100 */
  omitted: {
    [key: string]: string;
  };
  /**
   * the changes up to this LSN are applied, or left to a copy or a repair
   */
  position: Int64;
  publication_oid: number;
  /**
   * the WAL that PostgreSQL keeps for the slot
   */
  retained_wal_bytes: Int64;
  /** describes the process */
  runner: string;
  /** output only: a runner has reported within 15 s, without an error */
  running: boolean;
  tables: SyncTableStatus[];
};

export type SyncStatusInput = {
  /** why no table is followed; empty: at least one is, or no problem is known */
  error?: string;
  /**
   * age of the oldest commit that is not applied
   */
  lag_ms?: Int64;
  /** why a table of SyncSpec.schemas has no collection, by its name; at most 100 */
  omitted?: {
    [key: string]: string;
  };
  /**
   * the changes up to this LSN are applied, or left to a copy or a repair
   */
  position?: Int64;
  publication_oid?: number;
  /**
   * the WAL that PostgreSQL keeps for the slot
   */
  retained_wal_bytes?: Int64;
  /** describes the process */
  runner?: string;
  /** output only: a runner has reported within 15 s, without an error */
  running?: boolean;
  tables?: SyncTableStatusInput[];
};

export type SyncTable = {
  collection: string;
  /** in addition to those of the key; empty: all, including later ones */
  columns: string[];
  /** an SQL condition that selects the rows; empty: all */
  condition: string;
  /** such as cosine, by column; override those of the table's indexes */
  distances: {
    [key: string]: string;
  };
  /**
   * interval at which the runner reads all rows and writes the differences; 0: it uses the slot
   */
  every_seconds: Int64;
  /** types such as text:english, by path; override those of the table's indexes */
  fields: {
    [key: string]: string;
  };
  /** unique columns; empty: the key of the table, or of the root table of the view */
  key: string[];
  /** a table or a view as in SQL, such as shop."Items" */
  table: string;
};

export type SyncTableInput = {
  collection?: string;
  /** in addition to those of the key; empty: all, including later ones */
  columns?: string[];
  /** an SQL condition that selects the rows; empty: all */
  condition?: string;
  /** such as cosine, by column; override those of the table's indexes */
  distances?: {
    [key: string]: string;
  };
  /**
   * interval at which the runner reads all rows and writes the differences; 0: it uses the slot
   */
  every_seconds?: Int64;
  /** types such as text:english, by path; override those of the table's indexes */
  fields?: {
    [key: string]: string;
  };
  /** unique columns; empty: the key of the table, or of the root table of the view */
  key?: string[];
  /** a table or a view as in SQL, such as shop."Items" */
  table?: string;
};

export type SyncTableStatus = {
  collection: string;
  collection_id: string;
  copied_rows: Int64;
  /** the definition of the key, and its values in the last copied row */
  copy_cursor: string[];
  /**
   * rows that the last automatic comparison had to repair
   */
  differing_rows: Int64;
  /** why this table is not followed now; the other ones continue */
  error: string;
  /**
   * from the statistics of PostgreSQL; 0: unknown
   */
  estimated_rows: Int64;
  /** identifies the table's definition and files; empty: it needs a repair */
  fingerprint: string;
  phase: SyncTableStatusPhase;
  /**
   * the collection contains all commits up to this LSN; 0 unless it is following
   */
  position: Int64;
  /** why a row is not stored, by its key; at most 100 */
  rejected: {
    [key: string]: string;
  };
  /**
   * that of the claim of this table, which its writes must have; 0: that of the sync
   */
  term: Int64;
  /**
   * further rejections since the last comparison
   */
  unlisted_rejections: Int64;
  /**
   * end of the last copy or comparison, in milliseconds since 1970
   */
  verified_ms: Int64;
};

/** - `repairing`: after a change that PostgreSQL does not send */
export type SyncTableStatusPhase = "copying" | "repairing" | "following";

export type SyncTableStatusInput = {
  collection?: string;
  collection_id?: string;
  copied_rows?: Int64;
  /** the definition of the key, and its values in the last copied row */
  copy_cursor?: string[];
  /**
   * rows that the last automatic comparison had to repair
   */
  differing_rows?: Int64;
  /** why this table is not followed now; the other ones continue */
  error?: string;
  /**
   * from the statistics of PostgreSQL; 0: unknown
   */
  estimated_rows?: Int64;
  /** identifies the table's definition and files; empty: it needs a repair */
  fingerprint?: string;
  phase?: SyncTableStatusPhase;
  /**
   * the collection contains all commits up to this LSN; 0 unless it is following
   */
  position?: Int64;
  /** why a row is not stored, by its key; at most 100 */
  rejected?: {
    [key: string]: string;
  };
  /**
   * that of the claim of this table, which its writes must have; 0: that of the sync
   */
  term?: Int64;
  /**
   * further rejections since the last comparison
   */
  unlisted_rejections?: Int64;
  /**
   * end of the last copy or comparison, in milliseconds since 1970
   */
  verified_ms?: Int64;
};

/** Options of a scan that returns a table. */
export type TableOptions = {
  /** only for PlanScan: store the present state as a moment of the history, and return its name */
  pin?: boolean;
  /**
   * An IPC stream with some or all columns of ScanPlan.schema; it overrides with_payload and with_vectors. Empty: the server
   * reads the records twice, first to find their types.
   */
  schema?: string;
  /** sort by key also without a limit; otherwise only the rows of each record batch are sorted */
  sorted?: boolean;
  /**
   * only for PlanScan: the approximate number of rows of a split; 0: 100,000
   */
  split_rows?: number;
};

/** Keeps collections equal to tables of PostgreSQL. A runner does the work: the command `flotilla sync`, or a node. */
export type TableSync = {
  /** 1 to 40 of a-z 0-9 _ */
  name: string;
  spec?: SyncSpec;
  status?: SyncStatus;
  /**
   * increases with each definition, and with each start of a runner
   */
  term: Int64;
};

/** Keeps collections equal to tables of PostgreSQL. A runner does the work: the command `flotilla sync`, or a node. */
export type TableSyncInput = {
  /** 1 to 40 of a-z 0-9 _ */
  name?: string;
  spec?: SyncSpecInput;
  status?: SyncStatusInput;
  /**
   * increases with each definition, and with each start of a runner
   */
  term?: Int64;
};

/** The tenant that owns a collection. */
export type Tenancy = {
  /** selects the limits */
  class: string;
  /** the tenant has reached max_storage_bytes: the server accepts only deletes */
  is_full: boolean;
  /** set when the collection is created */
  isolation: TenantIsolation;
  limits?: TenantLimits;
  tenant: string;
};

/** The tenant that owns a collection. */
export type TenancyInput = {
  /** selects the limits */
  class?: string;
  /** the tenant has reached max_storage_bytes: the server accepts only deletes */
  is_full?: boolean;
  /** set when the collection is created */
  isolation?: TenantIsolation;
  limits?: TenantLimitsInput;
  tenant?: string;
};

/** How the collections of a tenant are separated from those of other tenants.
 *
 * - `unspecified`: none
 * - `none`: all tenants share one namespace
 * - `collection`: each tenant has its own namespace
 * - `storage`: each tenant has its own namespace and its own folders on disk */
export type TenantIsolation = "unspecified" | "none" | "collection" | "storage";

export type TenantLimits = {
  max_collections: Int64;
  /**
   * over all routers
   */
  max_requests_per_minute: Int64;
  /**
   * one replica of each partition counts
   */
  max_storage_bytes: Int64;
  /**
   * a record counts once for each vector that its collection declares
   */
  max_vectors_per_collection: Int64;
};

export type TenantLimitsInput = {
  max_collections?: Int64;
  /**
   * over all routers
   */
  max_requests_per_minute?: Int64;
  /**
   * one replica of each partition counts
   */
  max_storage_bytes?: Int64;
  /**
   * a record counts once for each vector that its collection declares
   */
  max_vectors_per_collection?: Int64;
};

export type TenantUsage = {
  /** default, enterprise, or one of hub.tenant_classes */
  class: string;
  collections: Int64;
  limits?: TenantLimits;
  /**
   * 0 without a limit
   */
  max_model_tokens_per_minute: Int64;
  /**
   * reserved by all routers and fills; 0 without a limit
   */
  model_tokens_last_minute: Int64;
  records: Int64;
  /**
   * over all routers
   */
  requests_last_minute: Int64;
  /**
   * one replica of each partition counts
   */
  storage_bytes: Int64;
  tenant: string;
  /**
   * a record counts once for each vector that its collection declares
   */
  vectors: Int64;
};

/** Options for the words of a text field, in addition to its type and language. A change requires a new declaration. */
export type TextAnalyzer = {
  /** identifiers such as ERR_DISK_FULL, camelCase and C++ are words, in addition to their parts */
  code: boolean;
  /** replaces all other rules; requires the type text without a language */
  qdrant?: QdrantTextRules;
  /**
   * Output only: the version of the rules, 2. A text field without a TextAnalyzer in a response has the rules of Flotilla 0.1.0.
   */
  version: number;
};

/** Options for the words of a text field, in addition to its type and language. A change requires a new declaration. */
export type TextAnalyzerInput = {
  /** identifiers such as ERR_DISK_FULL, camelCase and C++ are words, in addition to their parts */
  code?: boolean;
  /** replaces all other rules; requires the type text without a language */
  qdrant?: QdrantTextRulesInput;
  /**
   * Output only: the version of the rules, 2. A text field without a TextAnalyzer in a response has the rules of Flotilla 0.1.0.
   */
  version?: number;
};

/** - `unspecified`: any
 * - `any`: at least one of the words
 * - `all`: all words; they may be spread over several texts of the field */
export type TextOperator = "unspecified" | "any" | "all";

/** Statistics of a full-text query over all partitions. */
export type TextPlan = {
  /** mean number of words in the field of these records; the sum of several fields */
  mean_length: number | ("NaN" | "Infinity" | "-Infinity");
  /**
   * records with at least one word in the field; the maximum of several fields
   */
  records: Int64;
  /** a word matches more words than the search scores; the rarest get one low score */
  truncated: boolean;
  /** one for each word or phrase of the query, without stop words */
  words: TextWord[];
};

/** A full-text query on fields declared as text. The score is BM25 with statistics over all partitions. The stop words and synonyms
 * of each field apply. */
export type TextQuery = {
  combination?: FieldCombination;
  /** dotted path; short for one entry in `fields`. Without both: all text fields */
  field?: string;
  /** instead of field: at most 32 fields */
  fields?: SearchedField[];
  /** Instead of fuzzy_edits: 1 edit in words of 4 to 7 characters, 2 in longer ones, and none in words with digits. */
  fuzzy_auto?: boolean;
  /**
   * Words also match words within this edit distance: 0 to 2; not with phrase. An edit inserts, deletes or replaces a character,
   * or swaps two adjacent ones.
   */
  fuzzy_edits?: number;
  /** search for stop words like for other words */
  keep_stop_words?: boolean;
  /**
   * Share of the optional words that a hit contains at least: 0 to 1. The number of words is rounded down, but not to 0. Not with
   * TEXT_OPERATOR_ALL or phrase.
   */
  min_match?: number;
  operator?: TextOperator;
  /** find the words only as a phrase: adjacent and in this order */
  phrase?: boolean;
  /** the last word also matches all words that start with it */
  prefix_last?: boolean;
  /**
   * At most 4,096 bytes. The search uses the first 64 different words; with TEXT_OPERATOR_ALL or phrase, more than 64 are an error.
   * In scripts without spaces, each pair of adjacent characters is a word.
   */
  query?: string;
  /**
   * The query is the input of a search box: "a phrase", +required, -excluded, field:word, prefix*. No input is an error; the
   * search ignores parts above a limit, with a warning. Not with phrase.
   */
  syntax?: boolean;
};

/** Settings of a text field for ranked search. Filters ignore them, and a change needs no new index. An update keeps absent parts.
 * A list has at most 512 KiB; all lists together have at most 1 MiB per collection, 2 MiB per tenant and 16 MiB per cluster. */
export type TextSettings = {
  /** BM25's length normalization, 0 to 1; default 0.75 */
  b?: number | ("NaN" | "Infinity" | "-Infinity");
  /** BM25's saturation of repeated words, 0 to 100; default 1.2 */
  k1?: number | ("NaN" | "Infinity" | "-Infinity");
  /** instead of stop_words: your own list, one word per line */
  stop_word_list?: string;
  /** default | none | a language, such as english */
  stop_words?: string;
  /** in Solr's format: lines such as "tv, television" or "ny => new york"; empty: none */
  synonyms?: string;
};

/** Settings of a text field for ranked search. Filters ignore them, and a change needs no new index. An update keeps absent parts.
 * A list has at most 512 KiB; all lists together have at most 1 MiB per collection, 2 MiB per tenant and 16 MiB per cluster. */
export type TextSettingsInput = {
  /** BM25's length normalization, 0 to 1; default 0.75 */
  b?: number;
  /** BM25's saturation of repeated words, 0 to 100; default 1.2 */
  k1?: number;
  /** instead of stop_words: your own list, one word per line */
  stop_word_list?: string;
  /** default | none | a language, such as english */
  stop_words?: string;
  /** in Solr's format: lines such as "tv, television" or "ny => new york"; empty: none */
  synonyms?: string;
};

/** A word that the index of a text field contains. */
export type TextToken = {
  /**
   * offset after the last byte
   */
  end: number;
  /** after normalization and before stemming; prefixes refer to it */
  form: string;
  /**
   * the words of a phrase have consecutive positions
   */
  position: number;
  /**
   * offset of the first byte
   */
  start: number;
  /** whether it is a stop word of ranked searches */
  stop_word: boolean;
  /** after stemming; words with equal terms match */
  term: string;
  /** as written */
  text: string;
};

export type TextWord = {
  /**
   * number of words that it matches, including itself: see prefix_last and fuzzy_edits
   */
  matching_words: number;
  /**
   * records that contain the word, or the most frequent one with its prefix
   */
  records: Int64;
  /** inverse document frequency */
  weight: number | ("NaN" | "Infinity" | "-Infinity");
  word: string;
};

/** Reads and writes of records. Calls that describe or manage the cluster and its collections do not count. */
export type TrafficSample = {
  /** including searches */
  reads?: RequestRate;
  /**
   * end of the step, in milliseconds since 1970
   */
  time_ms: Int64;
  writes?: RequestRate;
};

export type UndoRequest = {
  /** change nothing, and count the records that would change */
  dry_run?: boolean;
  /** restore only the records that matched at the moment, or match now; keeps the schema */
  filter?: Filter;
  /** a present or a deleted collection */
  name?: string;
  /** A moment. Empty: the one before the last step; FAILED_PRECONDITION if other calls have changed records since. */
  to?: string;
};

export type UndoResponse = {
  /**
   * number of records, like the next two
   */
  added: Int64;
  changed: Int64;
  /** more records may have changed: without dry_run and a filter, the count ends at 10,000 or after 5 s */
  is_lower_bound: boolean;
  removed: Int64;
  /** the moment, in a form that selects the same one again */
  to: string;
  /** the moment before this call; empty: there is none */
  undo: string;
};

export type UpdateAliasesRequest = {
  changes?: AliasChange[];
};

export type UpdateAliasesResponse = {
  epoch: Int64;
};

export type UpdateCollectionRequest = {
  /** new declared fields, by dotted path */
  add_fields?: {
    [key: string]: FieldType;
  };
  /** new vectors, by name; existing records lack them */
  add_vectors?: {
    [key: string]: VectorParamsInput;
  };
  /** options of text fields in add_fields, by dotted path */
  analyzers?: {
    [key: string]: TextAnalyzerInput;
  };
  /** keys of CollectionSpec.annotations to set; an empty value removes the key */
  annotations?: {
    [key: string]: string;
  };
  /** declarations to remove, before add_fields applies; the values remain */
  drop_fields?: string[];
  /** vectors to remove from all records, before add_vectors applies */
  drop_vectors?: string[];
  /** new default of SearchRequest.ef, by vector name; 1 to 65,536 */
  ef_search?: {
    [key: string]: number;
  };
  /** new value of VectorParams.idf, by vector name */
  idf?: {
    [key: string]: boolean;
  };
  /** language of text fields in add_fields, by dotted path */
  languages?: {
    [key: string]: Language;
  };
  /** the new fields accept values of any type: see CollectionSpec.lenient_fields */
  lenient?: boolean;
  name?: string;
  /**
   * New value of CollectionSpec.replication_factor: 1, 2, 3 or 5. The cluster adds or removes replicas in the background.
   */
  replication_factor?: number;
  /** vectors that return to the target recall for the size of the collection */
  reset_target_recall?: string[];
  /** New value of VectorParams.target_recall, by vector name. The empty name selects all vectors with an approximate index. */
  target_recall?: {
    [key: string]: number;
  };
  /** changes of the search settings of text fields, by dotted path */
  text_settings?: {
    [key: string]: TextSettingsInput;
  };
};

export type UpdateCollectionResponse = {
  collection?: Collection;
  /** after a drop or a change of a model: the moment before the call, for Undo */
  undo: string;
};

export type UpdateSyncRequest = {
  action?: UpdateSyncRequestAction;
  /** with the present term, or 0 for a new sync; at most 1 MiB */
  sync?: TableSyncInput;
};

/** - `unspecified`: invalid
 * - `define`: creates the sync or replaces its spec, and begins a term
 * - `claim`: Stores the status, adds new tables of the spec, and begins a term. The tables with neither a term nor an error get this one:
 * no write of an earlier term is applied to them afterwards.
 * - `save`: stores the status
 * - `report`: keeps the status in memory
 * - `remove`: keeps the collections, and does not drop the slot */
export type UpdateSyncRequestAction = "unspecified" | "define" | "claim" | "save" | "report" | "remove";

export type UpdateSyncResponse = {
  term: Int64;
};

export type UpsertRequest = {
  collection?: string;
  /** replace an existing record only if it matches; other existing records are conflicts */
  condition?: Filter;
  /** do not wait for models: the background fill computes the derived vectors of new texts */
  defer_embedding?: boolean;
  mode?: WriteMode;
  /** at most 1,000 */
  records?:
    | RecordInput[]
    | {
        expires_at_ms?: (Int64 | null)[];
        key: (KeyInput | null)[];
        payload?: {
          [key: string]: (ValueInput | null)[];
        };
        vectors?: {
          [key: string]: (VectorInput | null)[] | string;
        };
        version?: (Int64 | null)[];
      };
  /** optional; recognizes retries */
  request?: RequestId;
  /**
   * only for runners: fail unless the sync of the collection has this term for it
   */
  sync_term?: Int64;
  /**
   * Instead of records: an Arrow IPC stream with at most 1,000 rows, and the key in the column `key`. In UpsertStream, the next
   * whole IPC messages of a stream with any number of rows.
   */
  table?: string;
  /**
   * Time to live in milliseconds, at most 100 years, for records without expires_at_ms. 0: they do not expire.
   */
  ttl_ms?: Int64;
  /**
   * Writes with the same random number are one step of Collections.Undo, which returns to the moment before the first one. 0: none.
   */
  undo_step?: Int64;
};

export type UpsertResponse = {
  /** records that were not written, in the order of the request */
  conflicts: Conflict[];
  /** its indexes serve as commit tokens: see ReadOptions.tokens */
  coverage?: Coverage;
  /**
   * number of written records with a new key; the others replaced a record
   */
  inserted: Int64;
  /**
   * number of records written
   */
  upserted: Int64;
};

export type UpsertStreamResponse = {
  /**
   * number of requests applied; with tables, of record batches
   */
  batches: Int64;
  /**
   * number of records not written; use Upsert to get their keys
   */
  conflict_count: Int64;
  /** its indexes serve as commit tokens */
  coverage?: Coverage;
  /**
   * number of written records with a new key; the others replaced a record
   */
  inserted: Int64;
  /**
   * number of records written
   */
  upserted: Int64;
};

export type UsageRequest = {
  /** only tenants with greater names */
  after?: string;
  /**
   * maximum number of tenants; 0: all
   */
  page_size?: number;
  /** empty: the tenant of the caller; for operators, all tenants */
  tenant?: string;
};

export type UsageResponse = {
  /** `after` for the next page; empty: this is the last one */
  next_after: string;
  /** ordered by name */
  tenants: TenantUsage[];
};

/** The memory or the disk space of one purpose. All nodes list the same purposes in the same order. */
export type UsageShare = {
  bytes: Int64;
  /** a sentence on the contents, and on when they shrink */
  description: string;
  /** short name in lower case, for example "write-ahead log" */
  purpose: string;
};

/** A JSON-like value that distinguishes integers from floats. Values nest at most 32 levels deep. A value without a kind is null. */
export type Value =
  | null
  | boolean
  | Int64
  | (number | ("NaN" | "Infinity" | "-Infinity"))
  | string
  | ListValue
  | MapValue
  | Int64;

/** A JSON-like value that distinguishes integers from floats. Values nest at most 32 levels deep. A value without a kind is null. */
export type ValueInput =
  null | boolean | Int64 | number | string | ListValueInput | MapValueInput | Int64 | Date;

/** The type of a value in a payload.
 *
 * - `unspecified`: invalid */
export type ValueType = "unspecified" | "bool" | "integer" | "float" | "text" | "list" | "map";

/** A dense vector, a sparse vector or a multivector, as the collection declares it (see VectorKind). Components are finite. */
export type Vector =
  | (number | ("NaN" | "Infinity" | "-Infinity"))[]
  | string
  | {
      /** sparse only: strictly ascending, at most 16,384 */
      indices: number[];
      /** dense: one value per dimension; sparse: one value per index */
      values: (number | ("NaN" | "Infinity" | "-Infinity"))[];
    }
  | MultivectorMember[]
  | {
      /** multivector: at most 2,048 vectors with at most 262,144 components in total */
      members: MultivectorMember[];
      /** passages: the start and the end of each member in the text, in bytes */
      spans: number[];
    };

/** A vector that a collection has or had. Stored rows refer to it by its position. */
export type VectorColumn = {
  /** the name in segments */
  column: string;
  is_dropped: boolean;
  params?: VectorParams;
};

/** A vector that a collection has or had. Stored rows refer to it by its position. */
export type VectorColumnInput = {
  /** the name in segments */
  column?: string;
  is_dropped?: boolean;
  params?: VectorParamsInput;
};

/** A dense vector, a sparse vector or a multivector, as the collection declares it (see VectorKind). Components are finite. */
export type VectorInput =
  | number[]
  | string
  | {
      /** sparse only: strictly ascending, at most 16,384 */
      indices?: number[];
      /** dense: one value per dimension; sparse: one value per index */
      values?: number[];
    }
  | MultivectorMemberInput[]
  | {
      /** multivector: at most 2,048 vectors with at most 262,144 components in total */
      members?: MultivectorMemberInput[];
      /** passages: the start and the end of each member in the text, in bytes */
      spans?: number[];
    }
  | Float32Array
  | Float64Array
  | Int8Array
  | Uint8Array
  | Float32Array[];

/** - `unspecified`: passages with an embedding, otherwise dense
 * - `dense`: one value per dimension
 * - `sparse`: values for some of 2^32 indices; distance dot and datatype f32; uses an inverted index
 * - `multi`: Several dense vectors of the same dimensions. The score is the sum, over the vectors of the query, of the score of the most
 * similar vector of the record (late interaction, MaxSim).
 * - `passages`: Requires an embedding. A short text has a dense vector, and a long one a member for each passage: at most 4,096 with at most
 * 2,097,152 components. A query is a dense vector, and the score is that of the best passage. */
export type VectorKind = "unspecified" | "dense" | "sparse" | "multi" | "passages";

export type VectorParams = {
  datatype: Datatype;
  /**
   * 1 to 65,536; sparse vectors: 0
   */
  dims: number;
  distance: Distance;
  /** Only for passages and dense vectors of datatype f32 or f16: the server derives the vector from text fields. `dims` may then be 0. */
  embedding?: Embedding;
  /** only for index hnsw */
  hnsw?: HnswParams;
  /**
   * Only for sparse vectors: a search multiplies each value of its query by ln(1 + (N - n + 0.5) / (n + 0.5)). N is the number of
   * records with this vector in all partitions, and n the number of those with the index (inverse document frequency).
   */
  idf: boolean;
  /** sparse vectors: leave it unset; multivectors: flat if unset */
  index: IndexKind;
  kind: VectorKind;
  /** only for index lsh */
  lsh?: LshParams;
  /** only for index hnsw with datatype f32 and distance cosine, dot or euclidean; ignored otherwise */
  quantization: Quantization;
  /**
   * The share of the nearest records that searches return if they set no ef, oversampling or target_recall; above 0 and at most 1.
   * Not for index flat. Absent: the server's default, or else 0.98 for collections of up to 200,000 records and 0.95 for larger ones.
   */
  target_recall?: number | ("NaN" | "Infinity" | "-Infinity");
};

export type VectorParamsInput = {
  datatype?: Datatype;
  /**
   * 1 to 65,536; sparse vectors: 0
   */
  dims?: number;
  distance?: Distance;
  /** Only for passages and dense vectors of datatype f32 or f16: the server derives the vector from text fields. `dims` may then be 0. */
  embedding?: EmbeddingInput;
  /** only for index hnsw */
  hnsw?: HnswParamsInput;
  /**
   * Only for sparse vectors: a search multiplies each value of its query by ln(1 + (N - n + 0.5) / (n + 0.5)). N is the number of
   * records with this vector in all partitions, and n the number of those with the index (inverse document frequency).
   */
  idf?: boolean;
  /** sparse vectors: leave it unset; multivectors: flat if unset */
  index?: IndexKind;
  kind?: VectorKind;
  /** only for index lsh */
  lsh?: LshParamsInput;
  /** only for index hnsw with datatype f32 and distance cosine, dot or euclidean; ignored otherwise */
  quantization?: Quantization;
  /**
   * The share of the nearest records that searches return if they set no ef, oversampling or target_recall; above 0 and at most 1.
   * Not for index flat. Absent: the server's default, or else 0.98 for collections of up to 200,000 records and 0.95 for larger ones.
   */
  target_recall?: number;
};

/** The accuracy and the indexes of a vector, in the replicas that answered. */
export type VectorStatus = {
  /** The partitions with a recall below the target by more than sampling noise explains, by id. Empty: no problem is known. */
  below_target: {
    [key: string]: Recall;
  };
  /** by the kind that the database chose for a segment: graph, clusters or lsh */
  indexes: {
    [key: string]: IndexSize;
  };
  /** over the samples of all partitions */
  recall?: Recall;
};

export type VerifyRequest = {
  /** empty: all collections */
  collection?: string;
  /** check and repair all files, and compare every record; otherwise compare the digests that nodes maintain */
  deep?: boolean;
};

export type VerifyResponse = {
  collection: string;
  /**
   * number of replicas that differ from the majority of their partition
   */
  divergent: Int64;
  /**
   * Number of UUIDs that are the key of several records, in different notations. Only version 0.1.0 has created such records.
   */
  duplicate_key_count: Int64;
  /** a sentence for each of the first 1,000 */
  duplicate_keys: string[];
  replicas: ReplicaDigest[];
};

export type WatchRequest = {
  /** a map may consist of several messages, and omit slots that have their initial owners */
  accepts_parts?: boolean;
  /**
   * return only maps with a higher epoch; 0: also the current one
   */
  after_epoch?: Int64;
  /**
   * only for routers: the epoch of the map that the caller has
   */
  known_epoch?: Int64;
};

/** Each input contributes its weight times its score, scaled to 0 to 1: by the maximum for a text, else by minimum and maximum. */
export type WeightedFusion = {
  /** one for each input, 0 to 1,000,000, at least one above 0; empty: 1 for all */
  weights?: number[];
};

/** Which records of an upsert are written. Each partition checks the condition when it applies the write, in the order of the
 * request, so a record sees the effect of the records before it. A record that fails the condition does not fail the call: the
 * response returns it as a conflict.
 *
 * - `upsert`: write every record: insert it, or replace the record with the same key
 * - `insert_only`: write a record only if its key does not exist
 * - `update_only`: write a record only if its key exists
 * - `if_version`: write a record only if the stored version equals Record.version; 0: the key does not exist
 * - `merge`: Write every record. An existing one keeps its expiry time, and the fields and vectors that the new one lacks or has as null. */
export type WriteMode = "upsert" | "insert_only" | "update_only" | "if_version" | "merge";
