# Recording rules and alerts. The chart replaces these placeholders for its release:
#   $own  labels of its pods: namespace and release    $ns    the namespace alone, for metrics of Kubernetes
#   $full prefix of the names of its objects           $backlog_max  the configuration key index.backlog_max
# Each alert has a runbook with its name in deploy/runbooks. deploy/checks tests each expression with promtool (rules.test.yaml), and
# with a Prometheus that scrapes a real cluster (live.py).
groups:
  - name: flotilla.recorded
    rules:
      # Prometheus stores a histogram as series with the suffixes _bucket and _count, as one native histogram without a suffix, or as
      # both. Each expression with a histogram, also in the dashboard, therefore reads both forms.
      #
      # Metric of each pod for the autoscaler of the routers. It does not include the time of the shard nodes, which more routers
      # would not shorten. It is 0 without searches, because an autoscaler without a value never removes a pod.
      - record: flotilla_router_search_p99
        expr: |
          histogram_quantile(0.99, sum by (namespace, release, pod, le) (rate(flotilla_router_search_seconds_bucket{$own}[5m]))) >= 0
          or histogram_quantile(0.99, sum by (namespace, release, pod) (rate(flotilla_router_search_seconds{$own}[5m]))) >= 0
          or count by (namespace, release, pod) (flotilla_router_search_seconds_count{$own} or flotilla_router_search_seconds{$own}) * 0
      # The whole duration, including the shard nodes.
      - record: flotilla_search_latency_p99
        expr: |
          histogram_quantile(0.99, sum by (namespace, release, pod, le) (rate(flotilla_search_latency_seconds_bucket{$own}[5m]))) >= 0
          or histogram_quantile(0.99, sum by (namespace, release, pod) (rate(flotilla_search_latency_seconds{$own}[5m]))) >= 0
          or count by (namespace, release, pod) (flotilla_search_latency_seconds_count{$own} or flotilla_search_latency_seconds{$own}) * 0
      - record: flotilla:search_latency_seconds:p99
        expr: |
          histogram_quantile(0.99, sum by (namespace, release, le) (rate(flotilla_search_latency_seconds_bucket{$own}[5m]))) >= 0
          or histogram_quantile(0.99, sum by (namespace, release) (rate(flotilla_search_latency_seconds{$own}[5m]))) >= 0
      # Nodes that have started in the last 2 minutes: their series are new, or their counters were reset. Alerts use it to ignore
      # the effects of a rollout. FlotillaRestarts reports a node that restarts all the time.
      - record: flotilla:nodes_started:count
        expr: |
          count by (namespace, release) (
            flotilla_log{$own,figure="syncs"}
            unless flotilla_log{$own,figure="syncs"} >= last_over_time(flotilla_log{$own,figure="syncs"}[10m] offset 2m)
          )
          or count by (namespace, release) (flotilla_log{$own,figure="syncs"}) * 0
      - record: flotilla:operations:rate5m
        expr: sum by (namespace, release, operation, code) (rate(flotilla_operations_total{$own}[5m]))
      # Share of calls that failed through no fault of their caller.
      - record: flotilla:operations_failed:ratio5m
        expr: |
          (
            sum by (namespace, release) (flotilla:operations:rate5m{$own,code=~"Unavailable|Internal|Unknown|DataLoss|DeadlineExceeded"})
            or sum by (namespace, release) (flotilla:operations:rate5m{$own}) * 0
          )
          / (sum by (namespace, release) (flotilla:operations:rate5m{$own}) > 0)
      # Share of calls that were rejected with RESOURCE_EXHAUSTED.
      - record: flotilla:operations_rejected:ratio5m
        expr: |
          (
            sum by (namespace, release) (flotilla:operations:rate5m{$own,code="ResourceExhausted"})
            or sum by (namespace, release) (flotilla:operations:rate5m{$own}) * 0
          )
          / (sum by (namespace, release) (flotilla:operations:rate5m{$own}) > 0)

  - name: flotilla.responses
    rules:
      - alert: FlotillaSearchSlow
        expr: flotilla:search_latency_seconds:p99{$own} > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Searches take longer than 50 ms
          description: "The 99th percentile of the search latency was {{ $value | humanizeDuration }} in the last 5 minutes. The limit is 50 ms."
      - alert: FlotillaFailing
        expr: flotilla:operations_failed:ratio5m{$own} > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Calls fail
          description: "{{ $value | humanizePercentage }} of the calls failed through no fault of their callers in the last 5 minutes."
      - alert: FlotillaCallsRejected
        expr: flotilla:operations_rejected:ratio5m{$own} > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Calls are rejected with RESOURCE_EXHAUSTED
          description: "{{ $value | humanizePercentage }} of the calls were rejected, because memory, disk space, a queue or a limit was exhausted."
      - alert: FlotillaQueueDeep
        expr: sum by (namespace, release, pod) (flotilla_request_queue_depth{$own}) > 100
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Requests wait at a router
          description: "{{ $value }} requests wait for a permit in {{ $labels.pod }}. The limit is 100."
      - alert: FlotillaPartialResponses
        expr: sum by (namespace, release, operation) (rate(flotilla_router_partial_responses_total{$own}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Responses do not include all partitions
          description: "Responses of {{ $labels.operation }} do not include all partitions, as allowed by the callers."
      - alert: FlotillaNodeUnreachable
        # The window is shorter than `for`, so a short outage does not fire. In a rollout, each start of a node ends an outage.
        expr: |
          sum by (namespace, release, pod) (increase(flotilla_router_circuit_opens_total{$own}[3m])) > 0
          unless on (namespace, release) max_over_time(flotilla:nodes_started:count{$own}[1m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A router cannot reach a node
          description: "{{ $labels.pod }} stopped preferring a node {{ $value | humanize }} times in 3 minutes, because it did not respond."
      - alert: FlotillaSecurityFileDamaged
        expr: sum by (namespace, release, pod, file) (increase(flotilla_security_reload_failures_total{$own}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: A file of keys or certificates is damaged
          description: "{{ $labels.pod }} could not reload its {{ $labels.file }}. The previous content remains in use."
      - alert: FlotillaAuditLost
        expr: sum by (namespace, release, pod) (increase(flotilla_audit_lost_total{$own}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Lines of the audit log are lost
          description: "{{ $labels.pod }} could not write {{ $value | humanize }} lines of its audit log in the last hour."
      - alert: FlotillaRecallLow
        expr: |
          min by (namespace, release, partition, vector) (flotilla_recall_at_k{$own} and (flotilla_recall_upper_bound{$own} < flotilla_recall_target{$own}))
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Searches miss near records
          description: "Searches of vector {{ $labels.vector }} in partition {{ $labels.partition }} return {{ $value | humanizePercentage }} of the nearest records, less than its target."

  - name: flotilla.replicas
    rules:
      - alert: FlotillaDown
        expr: up{$own} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A process does not answer
          description: "{{ $labels.component }} {{ $labels.pod }} cannot be scraped."
      - alert: FlotillaMetricsMissing
        # Every node exports this metric. Metrics of partitions exist only after the first collection was created.
        expr: absent(flotilla_log{$own,figure="lanes_full"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: No node exports metrics
          description: Prometheus does not scrape any node of the release, so no other alert can fire.
      - alert: FlotillaHistogramsMissing
        # Every router exports both metrics. The quantile has a result, NaN without searches, only if Prometheus stores the buckets.
        expr: |
          count by (namespace, release, pod) (flotilla_request_queue_depth{$own})
          unless on (namespace, release, pod) (
            histogram_quantile(0.99, flotilla_search_latency_seconds_bucket{$own})
            or histogram_quantile(0.99, flotilla_search_latency_seconds{$own})
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus does not store the histograms
          description: "Prometheus has no latency buckets of {{ $labels.pod }}, so FlotillaSearchSlow cannot fire."
      - alert: FlotillaNoLeader
        # Even the freshest replica of the partition lags by more than 10 s, or no replica knows its lag: no leader responds. A single
        # process (component node) has no lag, so the second condition excludes it.
        expr: |
          min by (namespace, release, partition) (flotilla_replica_lag_seconds{$own}) > 10
          or (
            count by (namespace, release, partition) (flotilla_raft_term{$own,component!="node"})
            unless count by (namespace, release, partition) (flotilla_replica_lag_seconds{$own})
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A partition has no leader
          description: "Partition {{ $labels.partition }} has no leader. Its writes and linearizable reads wait or fail."
      - alert: FlotillaLeaderChanges
        # A node that restarts transfers its leaderships, and receives them back.
        expr: |
          max by (namespace, release, partition) (changes(flotilla_raft_term{$own}[15m])) > 4
          unless on (namespace, release) max_over_time(flotilla:nodes_started:count{$own}[15m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A partition changes its leader often
          description: "The term of partition {{ $labels.partition }} rose {{ $value }} times in 15 minutes."
      - alert: FlotillaReplicaLag
        expr: max by (namespace, release, pod, partition) (flotilla_replica_lag_seconds{$own}) > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A replica lags
          description: "The replica of partition {{ $labels.partition }} on {{ $labels.pod }} is {{ $value | humanizeDuration }} behind."
      - alert: FlotillaReplicaLagUnknown
        expr: flotilla_raft_term{$own,component!="node"} unless on (namespace, release, pod, partition) flotilla_replica_lag_seconds{$own}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The lag of a replica is unknown
          description: "{{ $labels.pod }} has not caught up with the leader of partition {{ $labels.partition }} since it started."
      - alert: FlotillaReplicaDiverged
        expr: sum by (namespace, release, partition) (increase(flotilla_replica_divergence_total{$own}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: Replicas differ
          description: "A replica of partition {{ $labels.partition }} was found to differ from the others."
      - alert: FlotillaSegmentsRejected
        expr: sum by (namespace, release, pod) (increase(flotilla_segment_copies_total{$own,result="rejected"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: A replica has rejected the segments of its leader
          description: "{{ $labels.pod }} has received damaged segments, or segments with other records than its own."
      - alert: FlotillaObjectDamaged
        expr: sum by (namespace, release, pod) (increase(flotilla_object_damage_total{$own,event="found"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: An object with segments is missing or damaged
          description: "{{ $labels.pod }} could not read an object of its segments in the last hour."
      - alert: FlotillaObjectStoreFailing
        expr: |
          sum by (namespace, release, pod) (increase(flotilla_object_requests_total{$own,result="failed"}[5m])) > 0
          or max by (namespace, release, pod) (flotilla_object_store_read_only{$own}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A node cannot use the object store
          description: "Requests of {{ $labels.pod }} to the object store fail, or it may not write there."
      - alert: FlotillaNodeSlow
        expr: max by (namespace, release, pod, part) (flotilla_node_slow{$own}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node is much slower than the others
          description: "{{ $labels.pod }} leads nothing, because its {{ $labels.part }} is slow."
      - alert: FlotillaClockWrong
        expr: max by (namespace, release, pod) (abs(flotilla_clock_error_seconds{$own})) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of a node is wrong
          description: "The wall clock of {{ $labels.pod }} differs from the time of the cluster, so nothing expires there."
      - alert: FlotillaReplicaQuarantined
        expr: max by (namespace, release, pod, partition) (flotilla_replica_quarantined{$own}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A replica is quarantined
          description: "The replica of partition {{ $labels.partition }} on {{ $labels.pod }} is quarantined and has not been rebuilt yet."

  - name: flotilla.storage
    rules:
      - alert: FlotillaDiskFull
        expr: |
          kubelet_volume_stats_available_bytes{$ns,persistentvolumeclaim=~"data-$full-(node|shard|replica)-[0-9]+"}
          / kubelet_volume_stats_capacity_bytes{$ns,persistentvolumeclaim=~"data-$full-(node|shard|replica)-[0-9]+"} < 0.05
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Less than 5 % of a volume is free
          description: "{{ $value | humanizePercentage }} of {{ $labels.persistentvolumeclaim }} is free. The node rejects writes when the free space is below its reserve."
      - alert: FlotillaDiskFilling
        expr: |
          kubelet_volume_stats_available_bytes{$ns,persistentvolumeclaim=~"data-$full-(node|shard|replica)-[0-9]+"}
          / kubelet_volume_stats_capacity_bytes{$ns,persistentvolumeclaim=~"data-$full-(node|shard|replica)-[0-9]+"} < 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A volume is nearly full
          description: "{{ $value | humanizePercentage }} of {{ $labels.persistentvolumeclaim }} is free. Merging segments temporarily needs free space."
      - alert: FlotillaDiskFullSoon
        expr: predict_linear(kubelet_volume_stats_available_bytes{$ns,persistentvolumeclaim=~"data-$full-(node|shard|replica)-[0-9]+"}[6h], 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A volume will be full within a day
          description: "At the growth rate of the last 6 hours, {{ $labels.persistentvolumeclaim }} is full within 24 hours."
      - alert: FlotillaLogLaneFull
        expr: flotilla_log{$own,figure="lanes_full"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The log has no disk space
          description: "{{ $value }} log lanes of {{ $labels.pod }} reject writes until the disk has free space."
      - alert: FlotillaLogLaneFailed
        expr: flotilla_log{$own,figure="lanes_poisoned"} > 0
        labels: {severity: critical}
        annotations:
          summary: The log cannot be synced
          description: "{{ $value }} log lanes of {{ $labels.pod }} failed to sync and reject writes. The disk may be defective."
      - alert: FlotillaLogSyncSlow
        expr: |
          rate(flotilla_log{$own,figure="sync_micros"}[5m]) / ignoring (figure) (rate(flotilla_log{$own,figure="syncs"}[5m]) > 0) > 50000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk syncs slowly
          description: "A sync of the log takes {{ $value | humanize }} µs on {{ $labels.pod }}. Every write waits for a sync."
      - alert: FlotillaIndexBacklog
        expr: max by (namespace, release, partition) (flotilla_partition_waiting_vectors{$own}) >= $backlog_max
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Writes wait for the index
          description: "{{ $value }} vectors of partition {{ $labels.partition }} wait for their index, so its writes are delayed."

  # Only the leader of the meta group exports the gauges. The expressions drop the label pod, so that an alert survives a new leader.
  - name: flotilla.backups
    rules:
      - alert: FlotillaBackupOld
        expr: |
          max by (namespace, release) (flotilla_backup_age_seconds{$own})
          > 2 * max by (namespace, release) (flotilla_backup_interval_seconds{$own})
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The newest backup is too old
          description: "The newest backup is {{ $value | humanizeDuration }} old, more than twice the interval."
      # A single failure leaves the window before the alert fires. In a rollout, each restart can cause one.
      - alert: FlotillaBackupFailing
        expr: |
          sum by (namespace, release) (increase(flotilla_backup_failures_total{$own}[10m])) > 0
          unless on (namespace, release) max_over_time(flotilla:nodes_started:count{$own}[1m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Automatic backups fail
          description: "{{ $value | humanize }} attempts to write or delete backups failed in the last 10 minutes."
      - alert: FlotillaBackupMarkerOld
        expr: max by (namespace, release) (flotilla_backup_marker_age_seconds{$own}) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Continuous backups are behind
          description: "The newest state that can be restored is {{ $value | humanizeDuration }} old."

  # As for backups, only the leader of the meta group exports the gauges.
  - name: flotilla.syncs
    rules:
      - alert: FlotillaSyncStopped
        expr: max by (namespace, release, sync) (flotilla_sync_running{$own}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A sync from PostgreSQL does not run
          description: "The sync {{ $labels.sync }} applies no changes, and PostgreSQL retains WAL for its slot."
      - alert: FlotillaSyncTableStopped
        # Each new attempt clears the error for a moment.
        expr: max by (namespace, release, sync) (max_over_time(flotilla_sync_stopped_tables{$own}[2m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A collection does not follow its table
          description: "{{ $value }} tables of the sync {{ $labels.sync }} have an error, so their collections become stale."
      - alert: FlotillaSyncLag
        expr: max by (namespace, release, sync) (flotilla_sync_lag_seconds{$own}) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A sync is behind PostgreSQL
          description: "The sync {{ $labels.sync }} is {{ $value | humanizeDuration }} behind."
      - alert: FlotillaSyncRetainedWal
        expr: max by (namespace, release, sync) (flotilla_sync_retained_wal_bytes{$own}) > 1e9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: PostgreSQL retains much WAL for a sync
          description: "The slot of the sync {{ $labels.sync }} retains {{ $value | humanize }}B of WAL."
      - alert: FlotillaSyncRejectedRows
        expr: max by (namespace, release, sync) (flotilla_sync_rejected_rows{$own}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A sync cannot store some rows
          description: "{{ $value }} rows of the sync {{ $labels.sync }} are missing in its collections."
      - alert: FlotillaSyncDifferingRows
        expr: max by (namespace, release, sync) (flotilla_sync_differing_rows{$own}) > 0
        labels: {severity: warning}
        annotations:
          summary: A collection differed from its table
          description: "The last comparison of the sync {{ $labels.sync }} repaired {{ $value }} rows."

  - name: flotilla.resources
    rules:
      - alert: FlotillaCpuHigh
        expr: |
          sum by (namespace, pod) (rate(container_cpu_usage_seconds_total{$ns,pod=~"$full-(node|shard|replica|router)-.+",container="flotilla"}[5m]))
          / sum by (namespace, pod) (kube_pod_container_resource_limits{$ns,pod=~"$full-(node|shard|replica|router)-.+",container="flotilla",resource="cpu"}) > 0.7
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A pod is short of CPU
          description: "{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its CPU limit."
      - alert: FlotillaMemoryHigh
        expr: |
          sum by (namespace, pod) (container_memory_working_set_bytes{$ns,pod=~"$full-(node|shard|replica|router)-.+",container="flotilla"})
          / sum by (namespace, pod) (kube_pod_container_resource_limits{$ns,pod=~"$full-(node|shard|replica|router)-.+",container="flotilla",resource="memory"}) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A pod is short of memory
          description: "{{ $labels.pod }} uses {{ $value | humanizePercentage }} of its memory limit."
      - alert: FlotillaRestarts
        expr: sum by (namespace, pod) (increase(kube_pod_container_status_restarts_total{$ns,pod=~"$full-(node|shard|replica|router)-.+",container="flotilla"}[30m])) > 2
        labels: {severity: warning}
        annotations:
          summary: A pod restarts often
          description: "{{ $labels.pod }} restarted {{ $value | humanize }} times in 30 minutes."
      - alert: FlotillaNodesMissing
        # During a rollout, one pod after the other is not ready. The alert fires if the rollout makes no progress.
        expr: |
          kube_statefulset_replicas{$ns,statefulset=~"$full-(node|shard|replica)"}
          - kube_statefulset_status_replicas_ready{$ns,statefulset=~"$full-(node|shard|replica)"} > 0
          unless changes(kube_statefulset_status_replicas_updated{$ns,statefulset=~"$full-(node|shard|replica)"}[3m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Nodes are not ready
          description: "{{ $value }} pods of {{ $labels.statefulset }} are not ready."
      - alert: FlotillaShardNodesWanted
        expr: |
          max by (namespace) (flotilla_desired_shard_nodes{$own})
          > max by (namespace) (kube_statefulset_replicas{$ns,statefulset="$full-shard"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More shard nodes are recommended
          description: "The database recommends {{ $value }} shard nodes, but the set has fewer."
      - alert: FlotillaRoutersAtMaximum
        expr: |
          kube_horizontalpodautoscaler_status_current_replicas{$ns,horizontalpodautoscaler=~"(keda-hpa-)?$full-router"}
          / kube_horizontalpodautoscaler_spec_max_replicas{$ns,horizontalpodautoscaler=~"(keda-hpa-)?$full-router"} >= 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The autoscaler cannot add routers
          description: "{{ $labels.horizontalpodautoscaler }} has been at its maximum for 30 minutes."
