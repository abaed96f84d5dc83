// Generated from /v1/openapi.json by `npm run generate`. Do not edit.

import type * as v1 from "./messages.js";

/** The messages of each RPC. */
export interface Methods {
  /** Creates the collection from finished partitions, each with one replica. The cluster then adds the other replicas. Errors:
   * ALREADY_EXISTS if another collection has the name. */
  "backups/commit": {
    request: v1.CommitRestoreRequest;
    isRequestStream: false;
    response: v1.CommitRestoreResponse;
    isResponseStream: false;
  };
  /** Plans or starts a backup into the configured repository. The job continues without the caller. Errors:
   * INVALID_ARGUMENT without a usable repository, NOT_FOUND for an unknown collection, ALREADY_EXISTS while
   * another job runs. */
  "backups/create": {
    request: v1.CreateBackupRequest;
    isRequestStream: false;
    response: v1.StartBackupJobResponse;
    isResponseStream: false;
  };
  /** Takes a consistent cut over all partitions of the collections. Writes wait for a moment if they prevent it. Errors: NOT_FOUND
   * for an unknown collection, UNAVAILABLE if a partition has no leader and the cut cannot omit its collection. */
  "backups/cut": {
    request: v1.CutRequest;
    isRequestStream: false;
    response: v1.ConsistentCut;
    isResponseStream: false;
  };
  /** Lists the blobs of a partition. Errors: ABORTED if the node does not have the cut any more, INVALID_ARGUMENT if the log of the
   * partition does not contain `base_state`. */
  "backups/describe": {
    request: v1.DescribeCutRequest;
    isRequestStream: false;
    response: v1.PartitionContent;
    isResponseStream: false;
  };
  /** Returns the running and the recent jobs of all nodes. */
  "backups/jobs": {
    request: v1.BackupJobsRequest;
    isRequestStream: false;
    response: v1.BackupJobsResponse;
    isResponseStream: false;
  };
  /** Renews or releases a cut on a node. */
  "backups/keep": {
    request: v1.KeepCutRequest;
    isRequestStream: false;
    response: v1.KeepCutResponse;
    isResponseStream: false;
  };
  /** Returns the configured repository and its backups. Each call reads the repository. */
  "backups/list": {
    request: v1.ListBackupsRequest;
    isRequestStream: false;
    response: v1.ListBackupsResponse;
    isResponseStream: false;
  };
  /** Returns a part of a blob. Errors: as for Describe. */
  "backups/read": {
    request: v1.ReadCutRequest;
    isRequestStream: false;
    response: v1.ReadCutResponse;
    isResponseStream: false;
  };
  /** Plans or starts a restore from the configured repository. Never changes an existing collection. Errors:
   * as for Create, and INVALID_ARGUMENT if a name is in use or the backup lacks a collection. */
  "backups/restore": {
    request: v1.RestoreBackupRequest;
    isRequestStream: false;
    response: v1.StartBackupJobResponse;
    isResponseStream: false;
  };
  /** Applies a step of a restore on a node. The node deletes the data 24 hours after the last step. Errors: ABORTED if the node has
   * restarted since the step `begin`, RESOURCE_EXHAUSTED if its disk is full. */
  "backups/stage": {
    request: v1.StageRequest;
    isRequestStream: false;
    response: v1.StageResponse;
    isResponseStream: false;
  };
  /** Plans again and queues the moves. Returns ABORTED if the placement map has changed since the plan was made: plan again. */
  "cluster/apply": {
    request: v1.ApplyRequest;
    isRequestStream: false;
    response: v1.ApplyResponse;
    isResponseStream: false;
  };
  /** Stops a request of ListRequests within about a second. It fails with CANCELLED. */
  "cluster/cancel_request": {
    request: v1.CancelRequestRequest;
    isRequestStream: false;
    response: v1.CancelRequestResponse;
    isResponseStream: false;
  };
  /** Pauses, resumes or aborts moves, or limits their copy rate. Returns NOT_FOUND if the move does not exist, and ABORTED if it
   * has already finished. */
  "cluster/control": {
    request: v1.ControlRequest;
    isRequestStream: false;
    response: v1.ControlResponse;
    isResponseStream: false;
  };
  /** Creates an API key for all routers. Needs the role admin on all collections, like ListKeys and RevokeKey. */
  "cluster/create_key": {
    request: v1.CreateKeyRequest;
    isRequestStream: false;
    response: v1.CreateKeyResponse;
    isResponseStream: false;
  };
  /** Returns the placement map. It contains only the collections that the caller may read. */
  "cluster/describe": {
    request: v1.DescribeRequest;
    isRequestStream: false;
    response: v1.DescribeResponse;
    isResponseStream: false;
  };
  /** Returns the caller's name and rights. Each role may call it, and it needs no node. */
  "cluster/identify": {
    request: v1.IdentifyRequest;
    isRequestStream: false;
    response: v1.IdentifyResponse;
    isResponseStream: false;
  };
  /** Returns the keys of CreateKey, without those of the key file. A tenant gets only its own. */
  "cluster/list_keys": {
    request: v1.ListKeysRequest;
    isRequestStream: false;
    response: v1.ListKeysResponse;
    isResponseStream: false;
  };
  /** Returns the running requests of all routers: those of the caller, and those on collections that it administers. */
  "cluster/list_requests": {
    request: v1.ListRequestsRequest;
    isRequestStream: false;
    response: v1.ListRequestsResponse;
    isResponseStream: false;
  };
  /** Returns the syncs from PostgreSQL, sorted by name. Requires the admin role for the whole cluster, like UpdateSync. */
  "cluster/list_syncs": {
    request: v1.ListSyncsRequest;
    isRequestStream: false;
    response: v1.ListSyncsResponse;
    isResponseStream: false;
  };
  /** Returns the queued, the running and the most recently finished moves. */
  "cluster/moves": {
    request: v1.MovesRequest;
    isRequestStream: false;
    response: v1.MovesResponse;
    isResponseStream: false;
  };
  /** Returns which nodes respond, their leaderships, and their replicas that are behind. Also works after the loss of a quorum. */
  "cluster/nodes": {
    request: v1.NodesRequest;
    isRequestStream: false;
    response: v1.NodesResponse;
    isResponseStream: false;
  };
  /** Like Status, for an operator that applies the desired number. Returns INVALID_ARGUMENT for contradictory limits. */
  "cluster/operate": {
    request: v1.OperateRequest;
    isRequestStream: false;
    response: v1.StatusResponse;
    isResponseStream: false;
  };
  /** Returns the placement of one collection and the state of its replicas. Needs no quorum and wakes no partition. */
  "cluster/partitions": {
    request: v1.PartitionsRequest;
    isRequestStream: false;
    response: v1.PartitionsResponse;
    isResponseStream: false;
  };
  /** Returns the moves that a goal requires. Changes nothing. */
  "cluster/plan": {
    request: v1.PlanRequest;
    isRequestStream: false;
    response: v1.PlanResponse;
    isResponseStream: false;
  };
  /** Revokes a key of CreateKey, and all tokens that are derived from it. */
  "cluster/revoke_key": {
    request: v1.RevokeKeyRequest;
    isRequestStream: false;
    response: v1.RevokeKeyResponse;
    isResponseStream: false;
  };
  /** Reduces the number of shard nodes: drains the nodes with the highest ordinals until they are released or the request is
   * cancelled. Plans failed and aborted moves again. Returns INVALID_ARGUMENT if fewer nodes than replicas would remain. */
  "cluster/scale": {
    request: v1.ScaleRequest;
    isRequestStream: false;
    response: v1.ScaleResponse;
    isResponseStream: false;
  };
  /** Returns the current, the desired and the minimum number of shard nodes. */
  "cluster/status": {
    request: v1.StatusRequest;
    isRequestStream: false;
    response: v1.StatusResponse;
    isResponseStream: false;
  };
  /** Returns problems with their remedies, nodes, moves, backups, traffic and slow queries. Needs no quorum.
   * The router caches the figures of replicas for 3 s per 1,000 replicas. */
  "cluster/summary": {
    request: v1.SummaryRequest;
    isRequestStream: false;
    response: v1.SummaryResponse;
    isResponseStream: false;
  };
  /** One step of `flotilla sync` or of a runner. Returns FAILED_PRECONDITION if the sync has another term, or if one of its
   * collections has another id. A cluster has at most 64 syncs. */
  "cluster/update_sync": {
    request: v1.UpdateSyncRequest;
    isRequestStream: false;
    response: v1.UpdateSyncResponse;
    isResponseStream: false;
  };
  /** Returns what tenants store and how many requests they make. A tenant gets only its own figures; operators get all. */
  "cluster/usage": {
    request: v1.UsageRequest;
    isRequestStream: false;
    response: v1.UsageResponse;
    isResponseStream: false;
  };
  /** Compares the replicas of each partition at one log index. Returns one response for each collection. */
  "cluster/verify": {
    request: v1.VerifyRequest;
    isRequestStream: false;
    response: v1.VerifyResponse;
    isResponseStream: true;
  };
  /** Returns the current placement map, then each newer one. A slow client may miss epochs. */
  "cluster/watch": {
    request: v1.WatchRequest;
    isRequestStream: false;
    response: v1.PlacementMap;
    isResponseStream: true;
  };
  /** Returns the words that a text field indexes for a text. Changes nothing. */
  "collections/analyze": {
    request: v1.AnalyzeRequest;
    isRequestStream: false;
    response: v1.AnalyzeResponse;
    isResponseStream: false;
  };
  /** Creates an independent collection with the records, the schema and the indexes of one moment, without copying them. Without a
   * moment, it contains all writes that were acknowledged before the call. Requires the role reader for the source. */
  "collections/branch": {
    request: v1.BranchRequest;
    isRequestStream: false;
    response: v1.BranchResponse;
    isResponseStream: false;
  };
  /** Returns the added, changed and removed records between two states, or follows a collection. Returns FAILED_PRECONDITION if
   * the history does not contain the position `next` any more. */
  "collections/changes": {
    request: v1.ChangesRequest;
    isRequestStream: false;
    response: v1.ChangesResponse;
    isResponseStream: false;
  };
  /** Removes all records and vectors that were deleted or replaced before the first call from the files of all nodes. The work
   * continues after the response. Repeat the call with the returned log_indexes until pending is empty. Returns UNAVAILABLE with the
   * node's id if a node does not respond, and DATA_LOSS if a replica is quarantined. */
  "collections/compact": {
    request: v1.CompactCollectionRequest;
    isRequestStream: false;
    response: v1.CompactCollectionResponse;
    isResponseStream: false;
  };
  /** Creates an empty collection. Returns ALREADY_EXISTS if the name is in use, or with exist_ok if its schema differs, and
   * RESOURCE_EXHAUSTED if the cluster has 1,000,000 collections or the tenant has reached max_collections. */
  "collections/create": {
    request: v1.CreateCollectionRequest;
    isRequestStream: false;
    response: v1.CreateCollectionResponse;
    isResponseStream: false;
  };
  /** Deletes a collection with all its records and aliases, or a tenant. For a tenant, repeat the call until pending is empty. It
   * returns UNAVAILABLE with the node's id while a node does not respond. */
  "collections/delete": {
    request: v1.DeleteCollectionRequest;
    isRequestStream: false;
    response: v1.DeleteCollectionResponse;
    isResponseStream: false;
  };
  /** Returns a collection and its status. The status omits partitions that do not answer within 5 s. */
  "collections/get": {
    request: v1.GetCollectionRequest;
    isRequestStream: false;
    response: v1.GetCollectionResponse;
    isResponseStream: false;
  };
  /** Lists the recent writes of a collection, its named moments and its branches. */
  "collections/history": {
    request: v1.HistoryRequest;
    isRequestStream: false;
    response: v1.HistoryResponse;
    isResponseStream: false;
  };
  /** Returns the collections that the caller may read, sorted by name, and their aliases. */
  "collections/list": {
    request: v1.ListCollectionsRequest;
    isRequestStream: false;
    response: v1.ListCollectionsResponse;
    isResponseStream: false;
  };
  /** Returns the models that collections and searches may use. */
  "collections/list_models": {
    request: v1.ListModelsRequest;
    isRequestStream: false;
    response: v1.ListModelsResponse;
    isResponseStream: false;
  };
  /** Atomically replaces the parent of a branch by that branch. Returns FAILED_PRECONDITION if the parent has changed since. */
  "collections/promote": {
    request: v1.PromoteRequest;
    isRequestStream: false;
    response: v1.PromoteResponse;
    isResponseStream: false;
  };
  /** Gives a collection an unused name. Requires the admin role for both names. */
  "collections/rename": {
    request: v1.RenameRequest;
    isRequestStream: false;
    response: v1.RenameResponse;
    isResponseStream: false;
  };
  /** Atomically returns a collection to a moment, or restores a deleted one. Concurrent writes can return ABORTED. */
  "collections/undo": {
    request: v1.UndoRequest;
    isRequestStream: false;
    response: v1.UndoResponse;
    isResponseStream: false;
  };
  /** Adds and removes fields and vectors, and changes search defaults. Keeps everything that the request does not contain. Nodes index
   * existing records in the background. To change the type of a field, drop and add it. */
  "collections/update": {
    request: v1.UpdateCollectionRequest;
    isRequestStream: false;
    response: v1.UpdateCollectionResponse;
    isResponseStream: false;
  };
  /** Changes aliases atomically. Requires the admin role for each name in the request. Running calls keep their collection. */
  "collections/update_aliases": {
    request: v1.UpdateAliasesRequest;
    isRequestStream: false;
    response: v1.UpdateAliasesResponse;
    isResponseStream: false;
  };
  /** Computes metrics and groups over the records that match a filter. */
  "records/aggregate": {
    request: v1.AggregateRequest;
    isRequestStream: false;
    response: v1.AggregateResponse;
    isResponseStream: false;
  };
  /** Counts the records that match a filter. */
  "records/count": {
    request: v1.CountRequest;
    isRequestStream: false;
    response: v1.CountResponse;
    isResponseStream: false;
  };
  /** Deletes records by key or by filter. */
  "records/delete": {
    request: v1.DeleteRequest;
    isRequestStream: false;
    response: v1.DeleteResponse;
    isResponseStream: false;
  };
  /** Returns the records with the given keys. Omits keys that do not exist. */
  "records/get": {
    request: v1.GetRequest;
    isRequestStream: false;
    response: v1.GetResponse;
    isResponseStream: false;
  };
  /** Changes payload fields and vectors of existing records, by key or by filter. If one patch is invalid, the server applies
   * none of them. */
  "records/patch": {
    request: v1.PatchRequest;
    isRequestStream: false;
    response: v1.PatchResponse;
    isResponseStream: false;
  };
  /** Runs many reads over one stream, which costs less than a call for each. The server runs up to 16 reads of a stream at a time
   * and returns the responses in the order of the requests. It ends the stream after 60 s, or when it shuts down: send the reads
   * without a response again on a new stream. */
  "records/pipeline": {
    request: v1.PipelineRequest;
    isRequestStream: true;
    response: v1.PipelineResponse;
    isResponseStream: true;
  };
  /** Reads the records of a scan, and returns the schema of their table and keys that divide it for parallel readers. */
  "records/plan_scan": {
    request: v1.ScanRequest;
    isRequestStream: false;
    response: v1.ScanPlan;
    isResponseStream: false;
  };
  /** Atomically replaces all records that match a filter by the records of the stream, across all partitions. Readers see either
   * the old or the new set. If the stream or the call fails, the old set remains. Records that other calls write while the
   * stream is open are kept and counted. A record that another call deletes meanwhile reappears if the new set contains it.
   * The partitions stage the set on disk, so it can have any size. Returns DEADLINE_EXCEEDED if the client sends nothing for
   * 300 s, and ABORTED if the fields or partitions of the collection change, or if another call with the same request id begins. */
  "records/replace": {
    request: v1.ReplaceRequest;
    isRequestStream: true;
    response: v1.ReplaceResponse;
    isResponseStream: false;
  };
  /** Returns one page of records, sorted by key or by a field. Returns INVALID_ARGUMENT if the token `next` belongs to another
   * collection, filter, order or key prefix. */
  "records/scan": {
    request: v1.ScanRequest;
    isRequestStream: false;
    response: v1.ScanResponse;
    isResponseStream: false;
  };
  /** Returns all pages of a scan as a stream. */
  "records/scan_stream": {
    request: v1.ScanRequest;
    isRequestStream: false;
    response: v1.ScanResponse;
    isResponseStream: true;
  };
  /** Inserts or replaces up to 1,000 records. If one record is invalid, the server writes none of them. */
  "records/upsert": {
    request: v1.UpsertRequest;
    isRequestStream: false;
    response: v1.UpsertResponse;
    isResponseStream: false;
  };
  /** Applies a stream of upserts in order. Stops at the first one that fails; the error message contains the number of batches
   * and records written before. An alias stands for the collection that it had at the first message. */
  "records/upsert_stream": {
    request: v1.UpsertRequest;
    isRequestStream: true;
    response: v1.UpsertStreamResponse;
    isResponseStream: false;
  };
  /** Streams the nearest records of each record, or all pairs above a score, from the state at the start of the call. Returns
   * ABORTED if it loses that state, like a scan of a table. */
  "search/neighbors": {
    request: v1.NeighborsRequest;
    isRequestStream: false;
    response: v1.NeighborsResponse;
    isResponseStream: true;
  };
  /** Runs a query of several stages. All stages read the same state of each partition. */
  "search/query": {
    request: v1.QueryRequest;
    isRequestStream: false;
    response: v1.SearchResponse;
    isResponseStream: false;
  };
  /** Returns the records with the best scores, or groups of them. */
  "search/search": {
    request: v1.SearchRequest;
    isRequestStream: false;
    response: v1.SearchResponse;
    isResponseStream: false;
  };
  /** Runs several searches, which costs less than one call for each. If a search fails, the call returns its error. */
  "search/search_batch": {
    request: v1.SearchBatchRequest;
    isRequestStream: false;
    response: v1.SearchBatchResponse;
    isResponseStream: false;
  };
}

export const REQUEST_STREAMS = new Set(["records/pipeline", "records/replace", "records/upsert_stream"]);
export const RESPONSE_STREAMS = new Set([
  "cluster/verify",
  "cluster/watch",
  "records/pipeline",
  "records/scan_stream",
  "search/neighbors",
]);
