# promtool tests for helm/files/rules.yaml, as rendered for the release `flotilla` in the namespace `prod`. Every alert fires in
# its situation, and no alert fires in a healthy cluster. `firing` is the name of an alert's series while it fires.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: healthy cluster
    interval: 1m
    input_series:
      - {series: 'up{namespace="prod",release="flotilla",component="shard",pod="flotilla-shard-0"}', values: "1x90"}
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "2x90"}
      - {series: 'flotilla_replica_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "0.12x90"}
      - {series: 'flotilla_replica_divergence_total{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "0x90"}
      - {series: 'flotilla_replica_quarantined{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "0x90"}
      - {series: 'flotilla_partition_waiting_vectors{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "900x90"}
      - {series: 'flotilla_recall_at_k{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="default"}', values: "0.98x90"}
      - {series: 'flotilla_recall_upper_bound{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="default"}', values: "1x90"}
      - {series: 'flotilla_recall_target{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="default"}', values: "0.98x90"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="lanes_full"}', values: "0x90"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="lanes_poisoned"}', values: "0x90"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="syncs"}', values: "0+600x90"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="sync_micros"}', values: "0+600000x90"}
      - {series: 'flotilla_operations_total{namespace="prod",release="flotilla",pod="flotilla-router-a",operation="search",code="Ok"}', values: "0+6000x90"}
      - {series: 'flotilla_operations_total{namespace="prod",release="flotilla",pod="flotilla-router-a",operation="search",code="InvalidArgument"}', values: "0+6000x90"}
      - {series: 'flotilla_search_latency_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="0.005"}', values: "0+6000x90"}
      - {series: 'flotilla_search_latency_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="+Inf"}', values: "0+6000x90"}
      - {series: 'flotilla_search_latency_seconds_count{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0+6000x90"}
      # Searches take up to 5 ms, of which the router needs up to 1 ms.
      - {series: 'flotilla_router_search_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="0.001"}', values: "0+6000x90"}
      - {series: 'flotilla_router_search_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="+Inf"}', values: "0+6000x90"}
      - {series: 'flotilla_router_search_seconds_count{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0+6000x90"}
      - {series: 'flotilla_request_queue_depth{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "3x90"}
      - {series: 'flotilla_router_circuit_opens_total{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0x90"}
      - {series: 'flotilla_router_partial_responses_total{namespace="prod",release="flotilla",pod="flotilla-router-a",operation="search"}', values: "4x90"}
      - {series: 'kubelet_volume_stats_available_bytes{namespace="prod",persistentvolumeclaim="data-flotilla-shard-0"}', values: "60000000000x90"}
      - {series: 'kubelet_volume_stats_capacity_bytes{namespace="prod",persistentvolumeclaim="data-flotilla-shard-0"}', values: "100000000000x90"}
      - {series: 'kube_statefulset_replicas{namespace="prod",statefulset="flotilla-shard"}', values: "3x90"}
      - {series: 'kube_statefulset_status_replicas_ready{namespace="prod",statefulset="flotilla-shard"}', values: "3x90"}
      - {series: 'flotilla_desired_shard_nodes{namespace="prod",release="flotilla",pod="flotilla-shard-1",reason="unchanged"}', values: "3x90"}
      - {series: 'flotilla_backup_interval_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "3600x90"}
      - {series: 'flotilla_backup_age_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "0+60x64 300+60x25"}
      - {series: 'flotilla_backup_marker_age_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "3x90"}
      - {series: 'flotilla_sync_running{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "1x90"}
      - {series: 'flotilla_sync_stopped_tables{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "0x90"}
      - {series: 'flotilla_sync_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "0.05x90"}
      - {series: 'flotilla_sync_retained_wal_bytes{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "16000000x90"}
      - {series: 'flotilla_sync_rejected_rows{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "0x90"}
      - {series: 'flotilla_sync_differing_rows{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "0x90"}
      # The rules ignore other releases in the namespace, and releases with the same name in other namespaces.
      - {series: 'up{namespace="prod",release="other",component="shard",pod="other-shard-0"}', values: "0x90"}
      - {series: 'flotilla_replica_quarantined{namespace="test",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "1x90"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 80m, exp_samples: []}
      - {expr: flotilla_search_latency_p99, eval_time: 80m, exp_samples: [{labels: 'flotilla_search_latency_p99{namespace="prod",release="flotilla",pod="flotilla-router-a"}', value: 0.00495}]}
      - {expr: flotilla_router_search_p99, eval_time: 80m, exp_samples: [{labels: 'flotilla_router_search_p99{namespace="prod",release="flotilla",pod="flotilla-router-a"}', value: 0.00099}]}
      - {expr: 'flotilla:operations_failed:ratio5m', eval_time: 80m, exp_samples: [{labels: 'flotilla:operations_failed:ratio5m{namespace="prod",release="flotilla"}', value: 0}]}

  - name: single process without lag metrics and without collections
    interval: 1m
    input_series:
      - {series: 'up{namespace="prod",release="flotilla",component="node",pod="flotilla-node-0"}', values: "1x90"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",component="node",pod="flotilla-node-0",figure="lanes_full"}', values: "0x90"}
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",component="node",pod="flotilla-node-0",partition="1"}', values: "_x60 1x30"}
    promql_expr_test:
      - {expr: 'count(ALERTS)', eval_time: 50m, exp_samples: []}
      - {expr: 'count(ALERTS)', eval_time: 85m, exp_samples: []}

  - name: the autoscaler has a metric although there are no searches
    interval: 1m
    input_series:
      - {series: 'flotilla_router_search_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="0.005"}', values: "7x20"}
      - {series: 'flotilla_router_search_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="+Inf"}', values: "9x20"}
      - {series: 'flotilla_router_search_seconds_count{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "9x20"}
    promql_expr_test:
      - {expr: flotilla_router_search_p99, eval_time: 15m, exp_samples: [{labels: 'flotilla_router_search_p99{namespace="prod",release="flotilla",pod="flotilla-router-a"}', value: 0}]}
      - {expr: 'flotilla:search_latency_seconds:p99', eval_time: 15m, exp_samples: []}

  - name: slow searches, failed and refused calls, and a queue
    interval: 1m
    input_series:
      - {series: 'flotilla_search_latency_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="0.05"}', values: "0+900x40"}
      - {series: 'flotilla_search_latency_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="0.1"}', values: "0+1000x40"}
      - {series: 'flotilla_search_latency_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="+Inf"}', values: "0+1000x40"}
      - {series: 'flotilla_operations_total{namespace="prod",release="flotilla",pod="flotilla-router-a",operation="search",code="Ok"}', values: "0+900x40"}
      - {series: 'flotilla_operations_total{namespace="prod",release="flotilla",pod="flotilla-router-a",operation="search",code="Unavailable"}', values: "0+50x40"}
      - {series: 'flotilla_operations_total{namespace="prod",release="flotilla",pod="flotilla-router-b",operation="upsert",code="ResourceExhausted"}', values: "0+50x40"}
      - {series: 'flotilla_request_queue_depth{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0x9 150x31"}
      - {series: 'flotilla_router_partial_responses_total{namespace="prod",release="flotilla",pod="flotilla-router-a",operation="search"}', values: "0+2x40"}
      - {series: 'flotilla_router_circuit_opens_total{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0+1x40"}
    alert_rule_test:
      - alertname: FlotillaFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {namespace: prod, release: flotilla, severity: critical}
            exp_annotations:
              summary: Calls fail
              description: 5% of the calls failed through no fault of their callers in the last 5 minutes.
      - {alertname: FlotillaQueueDeep, eval_time: 12m, exp_alerts: []}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertname="FlotillaSearchSlow",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{alertname="FlotillaSearchSlow"}', value: 1}]}
      - {expr: 'count by (alertname) (ALERTS{alertname="FlotillaCallsRejected",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{alertname="FlotillaCallsRejected"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaQueueDeep",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-router-a"}', value: 1}]}
      - {expr: 'count by (operation) (ALERTS{alertname="FlotillaPartialResponses",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{operation="search"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaNodeUnreachable",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-router-a"}', value: 1}]}

  - name: low recall fires if the target is above the sampling noise
    interval: 1m
    input_series:
      # Below a high target, until the recall recovers.
      - {series: 'flotilla_recall_at_k{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="text"}', values: "0.92x60 0.95x20"}
      - {series: 'flotilla_recall_upper_bound{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="text"}', values: "0.96x60 1x20"}
      - {series: 'flotilla_recall_target{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="text"}', values: "0.99x81"}
      # Another vector of the partition reaches its low target.
      - {series: 'flotilla_recall_at_k{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="image"}', values: "0.72x81"}
      - {series: 'flotilla_recall_upper_bound{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="image"}', values: "0.78x81"}
      - {series: 'flotilla_recall_target{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1",vector="image"}', values: "0.7x81"}
      # Too few samples.
      - {series: 'flotilla_recall_at_k{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="2",vector="text"}', values: "0.5x81"}
      - {series: 'flotilla_recall_upper_bound{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="2",vector="text"}', values: "1x81"}
      - {series: 'flotilla_recall_target{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="2",vector="text"}', values: "0.95x81"}
      # Below the target, until the target is lowered.
      - {series: 'flotilla_recall_at_k{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="3",vector="text"}', values: "0.84x81"}
      - {series: 'flotilla_recall_upper_bound{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="3",vector="text"}', values: "0.89x81"}
      - {series: 'flotilla_recall_target{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="3",vector="text"}', values: "0.95x60 0.8x20"}
    promql_expr_test:
      - {expr: 'count by (partition, vector) (ALERTS{alertname="FlotillaRecallLow",alertstate="firing"})', eval_time: 50m, exp_samples: [{labels: '{partition="1",vector="text"}', value: 1}, {labels: '{partition="3",vector="text"}', value: 1}]}
      - {expr: 'count(ALERTS{alertname="FlotillaRecallLow"})', eval_time: 70m, exp_samples: []}

  - name: a process is down, and its partition has another replica
    interval: 1m
    input_series:
      - {series: 'up{namespace="prod",release="flotilla",component="shard",pod="flotilla-shard-1"}', values: "1x4 0x20"}
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "2x25"}
      - {series: 'flotilla_replica_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "0.08x25"}
    alert_rule_test:
      - alertname: FlotillaDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {namespace: prod, release: flotilla, component: shard, pod: flotilla-shard-1, severity: warning}
            exp_annotations:
              summary: A process does not answer
              description: shard flotilla-shard-1 cannot be scraped.
      - {alertname: FlotillaNoLeader, eval_time: 10m, exp_alerts: []}

  - name: no leader, detected by old or missing lag metrics
    interval: 1m
    input_series:
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "2x25"}
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-1",partition="1"}', values: "2x25"}
      - {series: 'flotilla_replica_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "30+60x25"}
      - {series: 'flotilla_replica_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1",partition="1"}', values: "30+60x25"}
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="2"}', values: "9x25"}
      # One replica lags and the other is up to date, so a leader exists.
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="3"}', values: "9x25"}
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-1",partition="3"}', values: "9x25"}
      - {series: 'flotilla_replica_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="3"}', values: "0.09x25"}
      - {series: 'flotilla_replica_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1",partition="3"}', values: "9x25"}
    promql_expr_test:
      - {expr: 'count by (partition) (ALERTS{alertname="FlotillaNoLeader",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{partition="1"}', value: 1}, {labels: '{partition="2"}', value: 1}]}
      - {expr: 'count by (pod, partition) (ALERTS{alertname="FlotillaReplicaLag",alertstate="firing",partition="3"})', eval_time: 10m, exp_samples: [{labels: '{pod="flotilla-shard-1",partition="3"}', value: 1}]}
      - {expr: 'count by (pod, partition) (ALERTS{alertname="FlotillaReplicaLagUnknown",alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: '{pod="flotilla-shard-0",partition="2"}', value: 1}]}

  # From minute 20, each node is down for one minute, and returns as a new target. The router opens its circuit 8 times per restart.
  - name: a clean rollout of three nodes
    interval: 1m
    input_series:
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-2",instance="old",figure="syncs"}', values: "9000+60x19 stale"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-2",instance="new",figure="syncs"}', values: "_x21 0+60x40"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-1",instance="old",figure="syncs"}', values: "9000+60x21 stale"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-1",instance="new",figure="syncs"}', values: "_x23 0+60x40"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",instance="old",figure="syncs"}', values: "9000+60x23 stale"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",instance="new",figure="syncs"}', values: "_x25 0+60x40"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="lanes_full"}', values: "0x60"}
      - {series: 'flotilla_router_circuit_opens_total{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0x19 6 8 14 16 22 24x35"}
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "2x19 3 4 5 6 7 8x35"}
      - {series: 'flotilla_replica_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "0.1x60"}
    promql_expr_test:
      - {expr: 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[60m]))', eval_time: 60m, exp_samples: []}

  # From minute 16 to 34, a node starts every 2 minutes, in the same target. One pod is not ready in each sample.
  - name: a long clean rollout
    interval: 2m
    input_series:
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-9",figure="syncs"}', values: "9000+120x7 0+120x21"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-8",figure="syncs"}', values: "9000+120x8 0+120x20"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-7",figure="syncs"}', values: "9000+120x9 0+120x19"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-6",figure="syncs"}', values: "9000+120x10 0+120x18"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-5",figure="syncs"}', values: "9000+120x11 0+120x17"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-4",figure="syncs"}', values: "9000+120x12 0+120x16"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-3",figure="syncs"}', values: "9000+120x13 0+120x15"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-2",figure="syncs"}', values: "9000+120x14 0+120x14"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-1",figure="syncs"}', values: "9000+120x15 0+120x13"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="syncs"}', values: "9000+120x16 0+120x12"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="lanes_full"}', values: "0x30"}
      - {series: 'flotilla_router_circuit_opens_total{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0x6 12+12x9 120x13"}
      - {series: 'flotilla_backup_failures_total{namespace="prod",release="flotilla",pod="flotilla-shard-0"}', values: "0x6 1+1x9 10x13"}
      - {series: 'kube_statefulset_replicas{namespace="prod",statefulset="flotilla-shard"}', values: "10x30"}
      - {series: 'kube_statefulset_status_replicas_ready{namespace="prod",statefulset="flotilla-shard"}', values: "10x6 9x10 10x12"}
      - {series: 'kube_statefulset_status_replicas_updated{namespace="prod",statefulset="flotilla-shard"}', values: "10x6 0+1x10 10x12"}
    promql_expr_test:
      - {expr: 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[58m]))', eval_time: 58m, exp_samples: []}

  - name: a node does not return in a rollout
    interval: 1m
    input_series:
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-2",figure="syncs"}', values: "9000+60x20 0+60x30"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-1",figure="syncs"}', values: "9000+60x21 stale"}
      # A failed scrape is no restart.
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="syncs"}', values: "9000+60x25 stale 10620 stale 10740+60x20"}
      - {series: 'flotilla_router_circuit_opens_total{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0x19 6+6x30"}
      - {series: 'kube_statefulset_replicas{namespace="prod",statefulset="flotilla-shard"}', values: "3x50"}
      - {series: 'kube_statefulset_status_replicas_ready{namespace="prod",statefulset="flotilla-shard"}', values: "3x19 2x30"}
      - {series: 'kube_statefulset_status_replicas_updated{namespace="prod",statefulset="flotilla-shard"}', values: "3x19 1 1 2x28"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertname="FlotillaNodeUnreachable",alertstate="firing"})', eval_time: 31m, exp_samples: [{labels: '{alertname="FlotillaNodeUnreachable"}', value: 1}]}
      - {expr: 'count by (alertname) (ALERTS{alertname="FlotillaNodesMissing",alertstate="firing"})', eval_time: 41m, exp_samples: [{labels: '{alertname="FlotillaNodesMissing"}', value: 1}]}

  - name: a router cannot reach a node for one minute
    interval: 1m
    input_series:
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="lanes_full"}', values: "0x40"}
      - {series: 'flotilla_router_circuit_opens_total{namespace="prod",release="flotilla",pod="flotilla-router-a"}', values: "0x19 6 8x20"}
    promql_expr_test:
      - {expr: 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[40m]))', eval_time: 40m, exp_samples: []}

  - name: Prometheus drops the buckets of the histograms
    interval: 1m
    input_series:
      - {series: 'flotilla_request_queue_depth{namespace="prod",release="flotilla",pod="flotilla-router-a",class="read"}', values: "0x30"}
      - {series: 'flotilla_search_latency_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="0.005"}', values: "0x9 stale"}
      - {series: 'flotilla_search_latency_seconds_bucket{namespace="prod",release="flotilla",pod="flotilla-router-a",le="+Inf"}', values: "0x9 stale"}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="FlotillaHistogramsMissing"})', eval_time: 9m, exp_samples: []}
      - {expr: 'count by (alertname) (ALERTS{alertname="FlotillaHistogramsMissing",alertstate="firing"})', eval_time: 21m, exp_samples: [{labels: '{alertname="FlotillaHistogramsMissing"}', value: 1}]}

  - name: no process is scraped
    interval: 1m
    input_series:
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="lanes_full"}', values: "0x5 _x30"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertname="FlotillaMetricsMissing",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{alertname="FlotillaMetricsMissing"}', value: 1}]}

  - name: frequent elections, diverged and quarantined replicas
    interval: 1m
    input_series:
      - {series: 'flotilla_raft_term{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "1+1x40"}
      - {series: 'flotilla_replica_divergence_total{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="1"}', values: "0x9 1x31"}
      - {series: 'flotilla_replica_quarantined{namespace="prod",release="flotilla",pod="flotilla-shard-1",partition="1"}', values: "0x9 1x31"}
      - {series: 'flotilla_segment_copies_total{namespace="prod",release="flotilla",pod="flotilla-shard-1",result="rejected"}', values: "0x9 1x31"}
      - {series: 'flotilla_segment_copies_total{namespace="prod",release="flotilla",pod="flotilla-shard-2",result="failed"}', values: "0x9 1x31"}
      - {series: 'flotilla_object_damage_total{namespace="prod",release="flotilla",pod="flotilla-shard-0",event="found"}', values: "0x9 1x31"}
      - {series: 'flotilla_object_requests_total{namespace="prod",release="flotilla",pod="flotilla-shard-0",result="failed"}', values: "0+1x40"}
      - {series: 'flotilla_object_requests_total{namespace="prod",release="flotilla",pod="flotilla-shard-1",result="failed"}', values: "0x19 1x21"}
      - {series: 'flotilla_object_store_read_only{namespace="prod",release="flotilla",pod="flotilla-shard-2"}', values: "1x40"}
    alert_rule_test:
      - alertname: FlotillaReplicaDiverged
        eval_time: 11m
        exp_alerts:
          - exp_labels: {namespace: prod, release: flotilla, partition: "1", severity: critical}
            exp_annotations:
              summary: Replicas differ
              description: A replica of partition 1 was found to differ from the others.
      - {alertname: FlotillaReplicaDiverged, eval_time: 8m, exp_alerts: []}
    promql_expr_test:
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaObjectDamaged",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-shard-0"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaObjectStoreFailing",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-shard-0"}', value: 1}, {labels: '{pod="flotilla-shard-2"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaSegmentsRejected",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-shard-1"}', value: 1}]}
      - {expr: 'count by (partition) (ALERTS{alertname="FlotillaLeaderChanges",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{partition="1"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaReplicaQuarantined",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-shard-1"}', value: 1}]}

  - name: slow nodes and wrong clocks
    interval: 1m
    input_series:
      - {series: 'flotilla_node_slow{namespace="prod",release="flotilla",pod="flotilla-shard-0",part="disk"}', values: "1x20"}
      - {series: 'flotilla_node_slow{namespace="prod",release="flotilla",pod="flotilla-shard-1",part="cpu"}', values: "0x17 1x3"}
      - {series: 'flotilla_clock_error_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0"}', values: "0x20"}
      - {series: 'flotilla_clock_error_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "-600x20"}
    promql_expr_test:
      - {expr: 'count by (pod, part) (ALERTS{alertname="FlotillaNodeSlow",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{pod="flotilla-shard-0",part="disk"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaClockWrong",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{pod="flotilla-shard-1"}', value: 1}]}

  - name: disks
    interval: 5m
    input_series:
      - {series: 'kubelet_volume_stats_available_bytes{namespace="prod",persistentvolumeclaim="data-flotilla-shard-0"}', values: "4000000000x100"}
      - {series: 'kubelet_volume_stats_capacity_bytes{namespace="prod",persistentvolumeclaim="data-flotilla-shard-0"}', values: "100000000000x100"}
      - {series: 'kubelet_volume_stats_available_bytes{namespace="prod",persistentvolumeclaim="data-flotilla-shard-1"}', values: "90000000000-400000000x100"}
      - {series: 'kubelet_volume_stats_capacity_bytes{namespace="prod",persistentvolumeclaim="data-flotilla-shard-1"}', values: "100000000000x100"}
      - {series: 'kubelet_volume_stats_available_bytes{namespace="prod",persistentvolumeclaim="data-postgres-0"}', values: "0x100"}
      - {series: 'kubelet_volume_stats_capacity_bytes{namespace="prod",persistentvolumeclaim="data-postgres-0"}', values: "100x100"}
    promql_expr_test:
      - {expr: 'count by (persistentvolumeclaim) (ALERTS{alertname="FlotillaDiskFull",alertstate="firing"})', eval_time: 400m, exp_samples: [{labels: '{persistentvolumeclaim="data-flotilla-shard-0"}', value: 1}]}
      - {expr: 'count by (persistentvolumeclaim) (ALERTS{alertname="FlotillaDiskFilling",alertstate="firing"})', eval_time: 400m, exp_samples: [{labels: '{persistentvolumeclaim="data-flotilla-shard-0"}', value: 1}]}
      - {expr: 'count by (persistentvolumeclaim) (ALERTS{alertname="FlotillaDiskFullSoon",alertstate="firing"})', eval_time: 480m, exp_samples: [{labels: '{persistentvolumeclaim="data-flotilla-shard-1"}', value: 1}]}

  - name: API keys and the audit log
    interval: 1m
    input_series:
      - {series: 'flotilla_security_reload_failures_total{namespace="prod",release="flotilla",pod="flotilla-router-a",file="keys"}', values: "0x5 1x35"}
      - {series: 'flotilla_audit_lost_total{namespace="prod",release="flotilla",pod="flotilla-router-b"}', values: "0x5 7x35"}
    promql_expr_test:
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaSecurityFileDamaged",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{pod="flotilla-router-a"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaAuditLost",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{pod="flotilla-router-b"}', value: 1}]}

  - name: backups fail, and the leader changes after 70 minutes
    interval: 1m
    input_series:
      - {series: 'flotilla_backup_interval_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0"}', values: "3600x69 stale"}
      - {series: 'flotilla_backup_age_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0"}', values: "3600+60x69 stale"}
      - {series: 'flotilla_backup_marker_age_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-0"}', values: "3+60x69 stale"}
      - {series: 'flotilla_backup_failures_total{namespace="prod",release="flotilla",pod="flotilla-shard-0"}', values: "0+6x69 414x20"}
      - {series: 'flotilla_backup_interval_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "_x70 3600x20"}
      - {series: 'flotilla_backup_age_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "_x70 7800+60x20"}
      - {series: 'flotilla_backup_marker_age_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "_x70 4203+60x20"}
      - {series: 'flotilla_backup_failures_total{namespace="prod",release="flotilla",pod="flotilla-shard-1"}', values: "0x69 6+6x20"}
    promql_expr_test:
      - {expr: 'count by (release) (ALERTS{alertname="FlotillaBackupMarkerOld",alertstate="firing"})', eval_time: 12m, exp_samples: [{labels: '{release="flotilla"}', value: 1}]}
      - {expr: 'count by (release) (ALERTS{alertname="FlotillaBackupFailing",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{release="flotilla"}', value: 1}]}
      - {expr: 'count by (release) (ALERTS{alertname="FlotillaBackupOld",alertstate="firing"})', eval_time: 70m, exp_samples: []}
      - {expr: 'count by (release) (ALERTS{alertname="FlotillaBackupOld",alertstate="firing"})', eval_time: 77m, exp_samples: [{labels: '{release="flotilla"}', value: 1}]}
      - {expr: 'count by (release) (ALERTS{alertname="FlotillaBackupFailing",alertstate="firing"})', eval_time: 85m, exp_samples: [{labels: '{release="flotilla"}', value: 1}]}

  - name: a single backup fails
    interval: 1m
    input_series:
      - {series: 'flotilla_backup_failures_total{namespace="prod",release="flotilla",pod="flotilla-shard-0"}', values: "0x5 1x35"}
    promql_expr_test:
      - {expr: 'count by (release) (ALERTS{alertname="FlotillaBackupFailing",alertstate="firing"})', eval_time: 14m, exp_samples: []}
      - {expr: 'count by (release) (ALERTS{alertname="FlotillaBackupFailing",alertstate="firing"})', eval_time: 22m, exp_samples: []}

  - name: one sync stays stopped after a leader change, and another one has all other problems
    interval: 1m
    input_series:
      - {series: 'flotilla_sync_running{namespace="prod",release="flotilla",pod="flotilla-shard-0",sync="crm"}', values: "0x17 stale"}
      - {series: 'flotilla_sync_running{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="crm"}', values: "_x18 0x2"}
      - {series: 'flotilla_sync_running{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "1x17 0x2"}
      - {series: 'flotilla_sync_stopped_tables{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "1x17 0 1x1"}
      - {series: 'flotilla_sync_lag_seconds{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "90x20"}
      - {series: 'flotilla_sync_retained_wal_bytes{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "2000000000x20"}
      - {series: 'flotilla_sync_rejected_rows{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "2x20"}
      - {series: 'flotilla_sync_differing_rows{namespace="prod",release="flotilla",pod="flotilla-shard-1",sync="shop"}', values: "3x20"}
    promql_expr_test:
      - {expr: 'count by (sync) (ALERTS{alertname="FlotillaSyncStopped",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{sync="crm"}', value: 1}]}
      - {expr: 'count by (sync) (ALERTS{alertname="FlotillaSyncTableStopped",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{sync="shop"}', value: 1}]}
      - {expr: 'count by (sync) (ALERTS{alertname="FlotillaSyncLag",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{sync="shop"}', value: 1}]}
      - {expr: 'count by (sync) (ALERTS{alertname="FlotillaSyncRetainedWal",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{sync="shop"}', value: 1}]}
      - {expr: 'count by (sync) (ALERTS{alertname="FlotillaSyncRejectedRows",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{sync="shop"}', value: 1}]}
      - {expr: 'count by (sync) (ALERTS{alertname="FlotillaSyncDifferingRows",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{sync="shop"}', value: 1}]}

  - name: the log and the index
    interval: 1m
    input_series:
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-0",figure="lanes_full"}', values: "0x5 1x35"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-1",figure="lanes_poisoned"}', values: "0x5 2x35"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-2",figure="syncs"}', values: "0+60x40"}
      - {series: 'flotilla_log{namespace="prod",release="flotilla",pod="flotilla-shard-2",figure="sync_micros"}', values: "0+6000000x40"}
      - {series: 'flotilla_partition_waiting_vectors{namespace="prod",release="flotilla",pod="flotilla-shard-0",partition="4"}', values: "1000000x40"}
    promql_expr_test:
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaLogLaneFull",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{pod="flotilla-shard-0"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaLogLaneFailed",alertstate="firing"})', eval_time: 7m, exp_samples: [{labels: '{pod="flotilla-shard-1"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaLogSyncSlow",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-shard-2"}', value: 1}]}
      - {expr: 'count by (partition) (ALERTS{alertname="FlotillaIndexBacklog",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{partition="4"}', value: 1}]}

  - name: pods
    interval: 1m
    input_series:
      - {series: 'container_cpu_usage_seconds_total{namespace="prod",pod="flotilla-shard-0",container="flotilla"}', values: "0+400x60"}
      - {series: 'kube_pod_container_resource_limits{namespace="prod",pod="flotilla-shard-0",container="flotilla",resource="cpu"}', values: "8x60"}
      - {series: 'container_memory_working_set_bytes{namespace="prod",pod="flotilla-router-a",container="flotilla"}', values: "900000000x60"}
      - {series: 'kube_pod_container_resource_limits{namespace="prod",pod="flotilla-router-a",container="flotilla",resource="memory"}', values: "1000000000x60"}
      - {series: 'kube_pod_container_status_restarts_total{namespace="prod",pod="flotilla-shard-1",container="flotilla"}', values: "0x9 1 2 3 4x48"}
      - {series: 'kube_statefulset_replicas{namespace="prod",statefulset="flotilla-shard"}', values: "3x60"}
      - {series: 'kube_statefulset_status_replicas_ready{namespace="prod",statefulset="flotilla-shard"}', values: "2x60"}
      - {series: 'kube_horizontalpodautoscaler_status_current_replicas{namespace="prod",horizontalpodautoscaler="keda-hpa-flotilla-router"}', values: "10x60"}
      - {series: 'kube_horizontalpodautoscaler_spec_max_replicas{namespace="prod",horizontalpodautoscaler="keda-hpa-flotilla-router"}', values: "10x60"}
      - {series: 'flotilla_desired_shard_nodes{namespace="prod",release="flotilla",pod="flotilla-shard-1",reason="memory"}', values: "4x60"}
    promql_expr_test:
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaCpuHigh",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-shard-0"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaMemoryHigh",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{pod="flotilla-router-a"}', value: 1}]}
      - {expr: 'count by (pod) (ALERTS{alertname="FlotillaRestarts",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{pod="flotilla-shard-1"}', value: 1}]}
      - {expr: 'count by (statefulset) (ALERTS{alertname="FlotillaNodesMissing",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{statefulset="flotilla-shard"}', value: 1}]}
      - {expr: 'count by (horizontalpodautoscaler) (ALERTS{alertname="FlotillaRoutersAtMaximum",alertstate="firing"})', eval_time: 50m, exp_samples: [{labels: '{horizontalpodautoscaler="keda-hpa-flotilla-router"}', value: 1}]}
      - {expr: 'count by (namespace) (ALERTS{alertname="FlotillaShardNodesWanted",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{namespace="prod"}', value: 1}]}
