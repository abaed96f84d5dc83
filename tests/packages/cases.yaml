# The cases that the clients for Rust, Python and TypeScript must pass. A case is a list of steps with these keys:
#
#   connect       Options of a new client. The hosts `a` and `b` are proxies, and `dead` refuses connections.
#   job           Waits for the end of the newest backup job, and compares these parts of it.
#   call, with    The method and its request, as in docs/src/http.md. A stream of requests is a list.
#   returns       Parts of the result. Lists must be complete. The first use of `$name` stores a value.
#   fails         Parts of the error.
#   faults        One fault for each of the first attempts. `always` is one fault for all attempts.
#   attempts      The hosts that receive the call, in order. Default: [a]. `attempts_max` only limits their number.
#   reads         The read preference and the number of commit tokens that the client sends.
#
# A fault is an error with a `code`, a pause of `delay_ms`, or a `disconnect` after the server has applied the call.
# With `after_messages`, the error or the disconnect replaces only the end of a response stream.

# Each case starts with the collection `$vms`.
spec:
  partitions: 1
  vectors: {default: {dims: 2, distance: dot}}
  fields: {cpu: integer, zone: keyword, note: text}
records:
  - {key: 1, vectors: {default: [1, 0]}, payload: {cpu: 8, zone: east, note: disk is full}}
  - {key: 2, vectors: {default: [0.5, 0.5]}, payload: {cpu: 2, zone: east, note: network is slow}}
  - {key: 3, vectors: {default: [0, 1]}, payload: {cpu: 4, zone: west, note: new disk ordered today}}

# Steps that several cases use.
steps:
  - &count {call: records/count, with: {collection: $vms}}
  - &scan {call: records/scan_stream, with: {collection: $vms}}
  - &insert {call: records/upsert, with: {collection: $vms, records: [{key: 4}], mode: insert_only}}
  - &create
    call: collections/create
    with: {spec: {name: new, partitions: 1, vectors: {default: {dims: 3, distance: cosine}}}}
  - &upsert_stream
    call: records/upsert_stream
    with: [{collection: $vms, records: [{key: 3}, {key: 4}]}, {collection: $vms, records: [{key: 5}]}]
  - &replace
    call: records/replace
    with:
      - {collection: $vms, filter: 'zone = "east"', records: [{key: 2, payload: {zone: east}}]}
      - {records: [{key: 7, payload: {zone: east}}, {key: 8, payload: {zone: east}}]}
  - &patch_matching
    call: records/patch
    with: {collection: $vms, matching: {filter: cpu < 8, set: {cpu: 16}}}

cases:
  # test_failover.py also runs this group in a cluster, right after it has killed a node and a router.
  data:
    upsert counts new and replaced records:
      - call: records/upsert
        with: {collection: $vms, records: [{key: 3}, {key: vm-4, vectors: {default: [0.25, -1.5]}}]}
        returns: {upserted: 2, inserted: 1, conflicts: []}
      - call: records/get
        with: {collection: $vms, keys: [vm-4, 99, 3], with_vectors: true}
        returns: [{key: vm-4, vectors: {default: [0.25, -1.5]}}, {key: 3}]
    keys and values are not rounded:
      - call: records/upsert
        with:
          collection: $vms
          records: &exact
            - key: 18446744073709551615
              payload:
                integers: [9007199254740993, -9223372036854775808, 18446744073709551615]
                floats: [0.1, 1.0e+300, 5.0e-324]
                texts: ["9007199254740993", "", "größe \"東京\" 🚢\n\\"]
                nested: {flag: true, nothing: null, lists: [[], [1]]}
      - call: records/get
        with: {collection: $vms, keys: [18446744073709551615], with_payload: true}
        returns: *exact
    conditional writes report conflicts:
      - {call: records/get, with: {collection: $vms, keys: [1]}, returns: [{version: $version}]}
      - &if_version
        call: records/upsert
        with: {collection: $vms, records: [{key: 1, version: $version}], mode: if_version}
        returns: {upserted: 1, conflicts: []}
      - {<<: *if_version, returns: {upserted: 0, conflicts: [{key: 1, index: 0}]}}
      - call: records/upsert
        with: {collection: $vms, records: [{key: 4}, {key: 2}], mode: insert_only}
        returns: {upserted: 1, conflicts: [{key: 2, index: 1}]}
    stream of upserts:
      - {<<: *upsert_stream, returns: {upserted: 3, inserted: 2}}
      - {<<: *count, returns: 5}
    delete by keys and by filter:
      - {call: records/delete, with: {collection: $vms, keys: [1, 99]}, returns: {deleted: 1}}
      - {call: records/delete, with: {collection: $vms, filter: cpu > 2}, returns: {deleted: 1}}
      - {<<: *scan, returns: [{key: 2}]}
    patch by keys and by filter:
      - call: records/patch
        with: {collection: $vms, patches: {patches: [{key: 1, unset: [zone]}, {key: 99, set: {cpu: 1}}]}}
        returns: {patched: 1, conflicts: [{key: 99, index: 1}]}
      - {<<: *patch_matching, returns: {patched: 2}}
      - {call: records/count, with: {collection: $vms, filter: 'zone = "east" and cpu >= 8'}, returns: 1}
    counters and lists:
      - call: records/patch
        with:
          collection: $vms
          patches:
            patches:
              - {key: 1, increment: {cpu: 2, load.day: 0.5}, add: {tags: [a, b, a]}}
              - {key: 1, increment: {cpu: -1}, add: {tags: [b, c]}, remove: {tags: [a]}}
              - {key: 2, increment: {cpu: 1, zone: 1}}
              - {key: 3, increment: {cpu: 18446744073709551615}}
        returns:
          patched: 2
          conflicts:
            - {key: 2, reason: {contains: "zone: an increment requires a number"}}
            - {key: 3, reason: {contains: "cpu: 4 + 18446744073709551615 overflows"}}
      - call: records/get
        with: {collection: $vms, keys: [1, 2, 3], with_payload: true}
        returns: [{payload: {cpu: 9, load: {day: 0.5}, tags: [b, c]}}, {payload: {cpu: 2}}, {payload: {cpu: 4}}]
    replace:
      - {<<: *replace, returns: {written: 3, inserted: 2, removed: 1}}
      - {<<: *scan, returns: [{key: 2}, {key: 3}, {key: 7}, {key: 8}]}
    scan:
      # The runners return all pages.
      - call: records/scan
        with: {collection: $vms, limit: 2}
        attempts: [a, a]
        returns: [[{key: 1}, {key: 2}], [{key: 3}]]
      - call: records/scan_stream
        with: {collection: $vms, filter: cpu > 2, order_by: cpu, with_payload: true}
        returns: [{key: 3, payload: {cpu: 4}}, {key: 1, payload: {cpu: 8}}]
    plan of a scan:
      - {call: records/plan_scan, with: {collection: $vms, filter: cpu > 2}, returns: {rows: 2}}
    aggregate:
      - call: records/aggregate
        with: {collection: $vms, aggregations: {cpus: {field: cpu, metric: sum}, zones: {field: zone, terms: {}}}}
        returns:
          results:
            cpus: {value: 14}
            zones: {buckets: {buckets: [{value: east, count: 2}, {value: west, count: 1}]}}
    pipeline continues after a failed read:
      - call: records/pipeline
        with: [{count: {collection: missing}}, {count: {collection: $vms}}]
        returns: [{failure: {message: {contains: missing}}}, {count: {count: 3}}]
    search by vector, by text and by both:
      - call: search/search
        with: {collection: $vms, vector: [1, 0], filter: cpu < 8, limit: 1, with_payload: true}
        returns: {hits: [{record: {key: 2, payload: {zone: east}}, score: 0.5}]}
      - call: search/search
        with: {collection: $vms, text: {field: note, query: full}, highlight: {}}
        returns: {hits: [{record: {key: 1}, highlights: [disk is <em>full</em>]}]}
      - call: search/search
        with: {collection: $vms, vector: [0, 1], text: {field: note, query: slow}, limit: 2}
        returns: {hits: [{record: {key: 2}}, {record: {key: 3}}]}
    search in all text fields with the syntax of a search box:
      - call: search/search
        with: {collection: $vms, text: {query: disk -ordered, syntax: true}, highlight: {}}
        returns: {hits: [{record: {key: 1}, highlight_fields: [note]}]}
    tokens of a text:
      - call: collections/analyze
        with: {collection: $vms, field: note, text: Full Disks}
        returns: [{term: full, position: 0}, {term: disks, position: 1}]
    batch of searches:
      - call: search/search_batch
        with:
          searches: [{collection: $vms, vector: [0, 1], limit: 1}, {collection: $vms, vector: [1, 0], limit: 1}]
        returns: [{hits: [{record: {key: 3}}]}, {hits: [{record: {key: 1}}]}]
    neighbors of all records:
      - call: search/neighbors
        with: {collection: $vms, limit: 1}
        returns: [[1, 2, 0.5], [2, 1, 0.5], [3, 2, 0.5]]
      - {call: search/neighbors, with: {collection: $vms, score_threshold: 0.5}, returns: [[1, 2, 0.5], [2, 3, 0.5]]}
      - {call: search/neighbors, with: {collection: $vms, limit: 5001}, fails: {kind: fix_request}}
    query with stages:
      - call: search/query
        with:
          collection: $vms
          stage:
            limit: 2
            fuse:
              distribution: {}
              inputs:
                - {source: {nearest: {vector: [0, 1]}}, limit: 3}
                - {source: {text: {field: note, query: slow}}, limit: 3}
        returns: {hits: [{record: {key: 2}}, {record: {key: 3}}]}

  models:
    list of models:
      - {call: collections/list_models, returns: [ranker, words64]}
    search by meaning, and reranking:
      - call: collections/create
        with: {spec: {name: new, partitions: 1, vectors: {default: {embedding: {model: words64, fields: [note]}}}}}
      - call: records/upsert
        with: {collection: new, records: [{key: 1, payload: {note: disk is full today}}, {key: 2, payload: {note: disk}}]}
      - call: search/search
        with: {collection: new, near_text: disk is full}
        returns: {hits: [{record: {key: 1}}, {record: {key: 2}}]}
      - call: search/search
        with: {collection: new, near_text: disk is full, rerank: {model: ranker}}
        returns: {hits: [{record: {key: 2}}, {record: {key: 1}, score: 0.75}]}
    model that is not allowed:
      - call: collections/create
        with: {spec: {name: new, partitions: 1, vectors: {default: {embedding: {model: other, fields: [note]}}}}}
        fails: {kind: fix_request, message: {contains: words64}}

  administration:
    create, change and delete a collection:
      - {<<: *create, returns: new}
      - call: collections/get
        with: {name: new}
        returns: {collection: {spec: {name: new, partitions: 1, vectors: {default: {dims: 3}}}}}
      - {call: collections/update, with: {name: $vms, add_fields: {ram: integer}}}
      - call: collections/get
        with: {name: $vms}
        returns: {collection: {spec: {fields: {ram: integer}}}, status: {records: 3}}
      - {call: collections/list, returns: [new, $vms]}
      - {call: collections/delete, with: {name: $vms}}
      - {call: collections/list, returns: [new]}
    alias:
      - {call: collections/update_aliases, with: {changes: [{alias: current, collection: $vms}]}}
      - {call: records/count, with: {collection: current}, returns: 3}
    branch and undo:
      - {call: collections/branch, with: {source: $vms, name: new}}
      - {call: collections/rename, with: {name: new, to: trial}}
      - {call: records/delete, with: {collection: trial, keys: [1]}}
      - {call: collections/changes, with: {from: $vms, collection: trial}, returns: [1]}
      - {call: collections/history, with: {name: trial}, returns: [delete, branch]}
      - {call: collections/promote, with: {name: trial}}
      - {<<: *count, returns: 2}
      - {call: collections/undo, with: {name: $vms}}
      - {<<: *count, returns: 3}
    compact and verify:
      # The Python client repeats the call until nothing is pending.
      - {call: collections/compact, with: {name: $vms}, attempts_max: 500}
      - {call: cluster/verify, with: {collection: $vms, deep: true}, returns: [{collection: $vms, divergent: 0}]}
    placement map:
      - {call: cluster/describe, returns: {placement: {nodes: [{id: $node}]}}}
      # The runners return the first message of this endless stream.
      - {call: cluster/watch, returns: {nodes: [{id: $node}]}}
      - {call: cluster/nodes, returns: {nodes: [{responds: true}]}}
      - {call: cluster/summary, returns: {totals: {collections: 1}}}
      - {call: cluster/partitions, with: {collection: $vms}, returns: {partitions: [{leader: $node}]}}
    moves:
      - {call: cluster/control, with: {control: pause}}
      - call: cluster/plan
        with: &goal {add_partitions: {collection: $vms, partitions: 2}}
        returns: {moves: [{collection: $vms}]}
      - {call: cluster/apply, with: {plan: *goal}, returns: {moves: [$move]}}
      - {call: cluster/moves, returns: {paused: true}}
      - {call: cluster/control, with: {control: abort, move: $move}}
      - {call: cluster/control, with: {control: resume}}
      - {call: cluster/moves, returns: {paused: false}}
    scaling:
      - {call: cluster/operate, with: {nodes_min: 1, nodes_max: 1, note: $uuid}, returns: {shard_nodes: 1}}
      - {call: cluster/status, returns: {operator_note: $uuid}}
      - {call: cluster/scale, returns: {status: {shard_nodes: 1}}}
    backup:
      - call: backups/cut
        with: {collections: [$vms]}
        returns: {id: $cut, collections: [{partitions: [{id: $partition, node: $node}]}]}
      - call: backups/describe
        with: &content {node: $node, cut: $cut, partition: $partition, base: 0}
        returns: {records: 3}
      # The runners return the number of bytes.
      - {call: backups/read, with: {content: *content, bytes: 5}, returns: 5}
      - {call: backups/keep, with: {node: $node, cut: $cut, release: true}}
      - {call: backups/describe, with: *content, fails: {kind: retry}}
    jobs:
      - {call: backups/create}
      - {job: {state: succeeded, backup: $backup}}
      - {call: backups/list, returns: {total: $total}}
      - {call: collections/delete, with: {name: $vms}}
      - {call: backups/restore, with: {backup: $backup}}
      - {job: {state: succeeded, records: 3}}
      - {call: backups/jobs, returns: {jobs: $jobs}}
    restore:
      - {call: backups/cut, returns: {collections: [{schema: {slots: $slots}}]}}
      - call: backups/stage
        with: {node: 1, collection_id: $uuid, begin: &schema {spec: {name: restored, partitions: 1}, slots: $slots}}
      - {call: backups/stage, with: {node: 1, collection_id: $uuid, finish: true}, returns: {content: {records: 0}}}
      - call: backups/commit
        with: {collection_id: $uuid, schema: *schema, nodes: [1]}
        returns: {skipped_aliases: []}
      - {call: collections/list, returns: [restored, $vms]}

  errors:
    invalid argument has a field, a limit and a value:
      - call: search/search
        with: {collection: $vms, vector: [1, 0], limit: 10001}
        fails: {kind: fix_request, field: limit, message: {contains: "10000, got 10001"}}
    invalid record prevents the whole write:
      - call: records/upsert
        with: {collection: $vms, records: [{key: 4}, {key: 5, payload: {cpu: many}}]}
        fails: {kind: fix_request, field: "records[1].payload.cpu"}
      - call: records/replace
        with: [{collection: $vms, filter: cpu > 0, records: [{key: 4, payload: {cpu: 0}}]}]
        fails: {kind: fix_request}
      - {<<: *count, returns: 3}
    missing collection:
      - {call: records/count, with: {collection: other}, fails: {kind: not_found, message: {contains: other}}}
      - {call: records/scan_stream, with: {collection: other}, fails: {kind: not_found}}
    existing collection:
      - {call: collections/create, with: {spec: {name: $vms, partitions: 1}}, fails: {kind: already_exists}}
    missing key, wrong key and missing right:
      - connect: {api_key: none}
      - {<<: *count, fails: {kind: denied}}
      - connect: {api_key: wrong}
      - {<<: *count, fails: {kind: denied}}
      - connect: {api_key: reader}
      - {call: collections/list, returns: []}
      - {<<: *insert, fails: {kind: denied}}
    keys of the cluster:
      - {call: cluster/create_key, with: {spec: {name: app, grants: [read]}}, returns: {id: $key_id}}
      - {call: cluster/revoke_key, with: {id: $key_id}}
      - connect: {api_key: tenant}
      - {call: cluster/list_keys, returns: {keys: []}}
      - {call: cluster/revoke_key, with: {id: $key_id}, fails: {kind: not_found}}
    syncs from PostgreSQL:
      - &count_at_lsn
        call: records/count
        with: {collection: $vms, read: {postgres_lsn: 0/16B3748}}
        fails: {kind: fix_request, message: {contains: postgres_lsn}}
      - call: cluster/update_sync
        with: &definition
          action: define
          sync:
            name: shop
            spec: {source: "postgres://app@127.0.0.1:1/shop", slot: shop, tables: [{table: vms, collection: $vms}]}
        returns: {term: $term}
      - {call: cluster/update_sync, with: *definition, fails: {kind: fix_request}}
      - {call: cluster/list_syncs, returns: [{name: shop, term: $term}]}
      # Without a runner, the collection never reaches the position.
      - connect: {timeout_ms: 300}
      - {<<: *count_at_lsn, attempts_max: 10, fails: {kind: retry}}
      - connect: {}
      - {call: cluster/update_sync, with: {action: remove, sync: {name: shop, term: $term}}}
      - {call: cluster/list_syncs, returns: []}
      - connect: {api_key: tenant}
      - {call: cluster/list_syncs, fails: {kind: denied}}
      - {call: cluster/update_sync, with: *definition, fails: {kind: denied}}
    tenant limits:
      - connect: {api_key: tenant}
      - *create
      - {call: cluster/identify, returns: {has_authentication: true, tenant: shop}}
      - {call: cluster/list_requests, returns: {requests: []}}
      - {call: cluster/cancel_request, with: {id: ended}, returns: {was_running: false}}
      - {call: cluster/usage, returns: {tenants: [{tenant: shop, collections: 1}]}}
      - call: collections/create
        with: {spec: {name: second, partitions: 1}}
        fails: {kind: fix_request, limit: max_collections}
      - call: records/upsert
        with: {collection: new, records: [{key: 1}, {key: 2}]}
        fails: {kind: fix_request, limit: max_vectors_per_collection}
    other codes are not retried:
      - {<<: *count, faults: [code: out_of_range], fails: {kind: fix_request}}
      - {<<: *count, faults: [code: unimplemented], fails: {kind: fix_request}}
      - {<<: *count, faults: [code: aborted], fails: {kind: retry}}
      - {<<: *count, faults: [code: cancelled], fails: {kind: retry}}
      - {<<: *count, faults: [code: failed_precondition], fails: {kind: fix_request}}
      - {<<: *count, faults: [code: internal], fails: {kind: internal}}
      - {<<: *count, faults: [code: unknown], fails: {kind: internal}}
      - {<<: *count, faults: [code: data_loss], fails: {kind: internal}}
    broken stream does not end silently:
      - {<<: *scan, faults: [{code: data_loss, after_messages: true}], fails: {kind: internal}}
      - {<<: *scan, faults: [{disconnect: true, after_messages: true}], fails: {kind: retry}}

  retries:
    # A second application of these writes would change no record.
    write with a lost response is applied once:
      - {<<: *insert, faults: &lost [disconnect: true], attempts: [a, a], returns: {inserted: 1, conflicts: []}}
      - {<<: *patch_matching, faults: *lost, attempts: [a, a], returns: {patched: 2}}
      - call: records/delete
        with: {collection: $vms, keys: [1]}
        faults: *lost
        attempts: [a, a]
        returns: {deleted: 1}
    increment with a lost response is applied once:
      - call: records/patch
        with: {collection: $vms, patches: {patches: [{key: 1, increment: {cpu: 1}}]}}
        faults: *lost
        attempts: [a, a]
        returns: {patched: 1}
      - {call: records/get, with: {collection: $vms, keys: [1], with_payload: true}, returns: [{payload: {cpu: 9}}]}
    next write has a new request id:
      - {<<: *insert, returns: {inserted: 1}}
      - {<<: *insert, returns: {inserted: 0, conflicts: [{key: 4}]}}
    unknown outcomes are retried:
      - <<: *count
        faults: &unknown [code: unavailable, code: deadline_exceeded, disconnect: true]
        attempts: [a, a, a, a]
        returns: 3
      - {<<: *insert, faults: *unknown, attempts: [a, a, a, a], returns: {inserted: 1}}
      - {call: search/search, with: {collection: $vms, vector: [1, 0]}, faults: *lost, attempts: [a, a]}
      - {call: collections/list, faults: *lost, attempts: [a, a]}
      - {call: cluster/nodes, faults: *lost, attempts: [a, a]}
      - {call: cluster/list_syncs, faults: *lost, attempts: [a, a]}
      - {call: backups/cut, faults: *lost, attempts: [a, a]}
    streams and changes without a request id are sent once:
      - {<<: *create, faults: *lost, fails: {kind: retry}}
      - {call: collections/list, returns: [new, $vms]}
      - &once {call: collections/delete, with: {name: new}, faults: [code: unavailable], fails: {kind: retry}}
      - {<<: *once, call: collections/update, with: {name: new, add_fields: {ram: integer}}}
      - {<<: *once, call: backups/create, with: {}}
      - {<<: *once, call: backups/restore, with: {backup: latest}}
      - {<<: *once, call: collections/update_aliases, with: {changes: [{alias: current, collection: new}]}}
      - {<<: *once, call: collections/compact}
      - {<<: *once, call: cluster/apply, with: {plan: *goal}}
      - {<<: *once, call: cluster/control, with: {control: resume}}
      - {<<: *once, call: cluster/scale, with: {}}
      - {<<: *once, call: cluster/update_sync, with: *definition}
      - {<<: [*replace, *once]}
      - {<<: [*upsert_stream, *once]}
      - {<<: [*scan, *once]}
      - {<<: *once, faults: [{code: resource_exhausted, retry_after_ms: 1}], fails: {kind: wait}}
      - connect: {master: [a, b]}
      - {<<: *once, faults: *lost}
    lost quorum is not retried:
      - connect: {master: [a, b]}
      - {<<: *insert, faults: [{code: unavailable, reason: QUORUM_LOST}], fails: {kind: retry}}
    outage of the object store is not retried:
      - connect: {master: [a, b]}
      - {<<: *insert, faults: [{code: unavailable, reason: OBJECT_STORE}], fails: {kind: retry}}
    upsert waits for the advised delay:
      - connect: {master: [a, b]}
      - <<: *insert
        faults:
          - {code: resource_exhausted, retry_after_ms: 100}
          - &rate_limit
            code: resource_exhausted
            reason: TENANT_LIMIT
            metadata: {limit: max_requests_per_minute}
            retry_after_ms: 50
          - {<<: *rate_limit, metadata: {limit: concurrent_requests}}
        attempts: [a, a, a, a]
        returns: {inserted: 1}
    delay beyond the timeout is an error:
      - <<: *count
        faults: [{code: resource_exhausted, retry_after_ms: 600000}]
        fails: {kind: wait, retry_after_ms: 600000}
    retries have a backoff and end at the timeout:
      - connect: {timeout_ms: 300}
      - {<<: *count, always: {code: unavailable}, attempts_max: 6, fails: {kind: retry}}
    call without a response ends at the timeout:
      - connect: {timeout_ms: 200}
      - {<<: *count, always: {delay_ms: 600000}, attempts_max: 1, fails: {kind: retry}}
    slow call is not repeated:
      - connect: {try_timeout_ms: 50}
      - {<<: *count, faults: [delay_ms: 200], returns: 3}
      - {<<: *patch_matching, faults: [delay_ms: 200], returns: {patched: 2}}

  hosts:
    failed host is tried last:
      - connect: {master: [a, b]}
      - {<<: *count, faults: [code: unavailable], attempts: [a, b]}
      - {<<: *count, attempts: [b]}
    slow host keeps its call:
      - connect: {master: [a, b], try_timeout_ms: 3000}
      - {<<: *count, faults: [delay_ms: 3200], returns: 3}
    frozen host is left long before the timeout:
      - connect: {master: [frozen], replicas: [a], timeout_ms: 600000, try_timeout_ms: 300}
      - {<<: *insert, attempts_max: 20, returns: {inserted: 1}}
    equal hosts take turns:
      - connect: {master: [a, b]}
      - &at_first_host {<<: *count, attempts: [a]}
      - *at_first_host
      - *at_first_host
      - *at_first_host
      - *at_first_host
      - *at_first_host
      - *at_first_host
      - *at_first_host
      - {<<: *count, attempts: [b]}
    write fails over to a replica host:
      - connect: {master: [a], replicas: [b]}
      - {<<: *insert, faults: *lost, attempts: [a, b], returns: {inserted: 1}}
    each kind of call skips a dead host:
      - &dead_first {connect: {master: [dead, a]}}
      - {<<: *count, returns: 3}
      - *dead_first
      - *create
      - *dead_first
      - {<<: *scan, returns: [{key: 1}, {key: 2}, {key: 3}]}
      - *dead_first
      - {<<: *upsert_stream, returns: {upserted: 3}}
      - *dead_first
      - {<<: *replace, returns: {written: 3}}
    read preference selects the host:
      - connect: {master: [a], replicas: [b]}
      - {<<: *count, attempts: [a], reads: {preference: unspecified, tokens: 0}}
      - connect: {master: [a], replicas: [b], read_preference: master}
      - {<<: *count, attempts: [a], reads: {preference: leader, tokens: 0}}
      - connect: {master: [a], replicas: [b], read_preference: replica}
      - {<<: *insert, attempts: [a]}
      - {<<: *count, attempts: [b], reads: {preference: replica, tokens: 0}}
      - {<<: *scan, attempts: [b], reads: {preference: replica, tokens: 0}}
      - {<<: *count, faults: [code: unavailable], attempts: [b, a]}
    nearest reads measure each host:
      - connect: {master: [a], replicas: [b], read_preference: nearest}
      - {<<: *count, attempts: [a], reads: {preference: nearest, tokens: 0}}
      - {<<: *count, attempts: [b]}
    session reads its own writes:
      - connect: {read_preference: replica, session: true}
      - *insert
      - {<<: *count, reads: {preference: replica, tokens: 1}, returns: 4}
