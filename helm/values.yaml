# Values of the chart. values.schema.json contains every key, and the chart rejects all others. The folder tiers contains complete
# sets for the three tiers: helm install flotilla ./helm -f helm/tiers/embedded.yaml

# embedded: one process on one volume (`flotilla up`). sharded: the same with 10 partitions per collection.
# cluster: shard nodes, routers and optional read replicas.
tier: cluster

nameOverride: ""
fullnameOverride: ""
# Labels for every object.
commonLabels: {}

image:
  # Built from deploy/Dockerfile.
  repository: flotilla
  # Default: the chart's appVersion.
  tag: ""
  # sha256:...; overrides the tag.
  digest: ""
  # The chart refuses an older image than the one that has opened the data. This number forces the downgrade in one revision of the
  # release. The error contains the number.
  forceDowngradeInRevision: 0
  pullPolicy: IfNotPresent
  # Names of secrets for the registry.
  pullSecrets: []

# Configuration keys of the database, as in `flotilla config show`. The chart rejects the keys that it sets itself, such as
# server.bind, server.port, storage.data_dir and backup.*.
config: {}

# With config.models: the source of the volume at /var/lib/flotilla-models, such as {persistentVolumeClaim: {claimName: models}}.
# Empty: each pod downloads its local models into an emptyDir of at most 10 GiB.
modelVolume: {}

# Secrets with the files that config.security names: keys and certificates. nodeSecret is mounted in the pods that store records,
# routerSecret in the routers, both at /etc/flotilla-secrets. With config.security.tls and api_keys_file, the API requires TLS and
# credentials. With config.security.peer_tls, the members of the cluster identify each other. Pods without TLS start with
# --insecure-bind. For the metrics of the nodes, nodeSecret also needs the file in api_keys_file.
security:
  # Generates the secret NAME-keys, for the API and for the members, unless config.security has credentials for them. Its entry
  # admin.key is the key of the administrator. false: without config.security, every client has full access.
  generateKeys: true
  nodeSecret: ""
  routerSecret: ""
  # Certificates from cert-manager. It renews them, and the pods reload them. The certificate of the API is mounted at
  # /etc/flotilla-certificates/api, and in a cluster that of each member at /etc/flotilla-certificates/peer. config.security.tls and
  # peer_tls must name the files tls.crt, tls.key and ca.crt there: see ci/cert-manager-values.yaml. peerIssuer must be an authority
  # that only this cluster uses, because every certificate of this authority can identify a member.
  certManager:
    enabled: false
    issuer: {name: "", kind: Issuer, group: cert-manager.io}
    peerIssuer: {name: "", kind: Issuer, group: cert-manager.io}
    # DNS names of the API, in addition to those of its service.
    dnsNames: []
    duration: 2160h
    renewBefore: 720h

# Automatic backups: see docs/src/backup.md. The shard nodes, or the single pod, receive these values as FLOTILLA_BACKUP_* variables.
# One of them writes the backups.
backup:
  # Repository: s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. "" disables backups.
  to: ""
  # 0: only on request, in the console or the API.
  intervalSeconds: 3600
  # Also store all changes every 4 s, for `flotilla restore --at`.
  continuous: false
  # Limit for uploads; 0: none.
  bytesPerSecond: 0
  # Retention: the newest backups, the last backup of some days and weeks, and the time range of `flotilla restore --at`.
  keepLast: 24
  keepDaily: 7
  keepWeekly: 4
  keepMarkerHours: 48
  # Variables of the provider that are not secret, such as AWS_REGION, AWS_ENDPOINT_URL or AZURE_STORAGE_ACCOUNT_NAME.
  env: {}
  # Existing secret with variables of the provider, such as AWS_ACCESS_KEY_ID. The pods read it at their start. For workload identity,
  # leave it empty and set serviceAccount.annotations.
  credentialsSecret: ""
  # Labels of the pods that write backups. Workload identity on Azure requires azure.workload.identity/use: "true".
  podLabels: {}
  # Existing secret with the encryption key: 64 hexadecimal digits. Keep a copy outside of the cluster, because a restore needs it.
  keySecret: {name: "", key: key}
  # Existing secret with the certificates (PEM) of a private CA of the store.
  caSecret: {name: "", key: ca.crt}
  # With config.storage.objects, all pods that store records receive env, credentialsSecret, podLabels and caSecret, also without a
  # repository. After the removal of that setting, this value keeps their access until they have downloaded the segments.
  keepAccess: false

# RUST_LOG of every process.
log: info,openraft=error,rmcp=error

# Address to listen on in a pod; `::` for pods with IPv6 addresses.
bind: 0.0.0.0
clusterDomain: cluster.local

serviceAccount:
  create: true
  name: ""
  annotations: {}

# User and group of every process, and of the files on the volumes.
uid: 65532
gid: 65532

# The single pod of the tiers embedded and sharded.
node:
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {cpu: "4", memory: 4Gi}
  storage:
    # "" selects the default class of the cluster.
    className: ""
    size: 20Gi
  terminationGracePeriodSeconds: 60
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # For a GPU, also add its resource to resources.limits.
  runtimeClassName: ""
  extraEnv: []

# The operator (tier cluster): one pod that scales and restarts the shard nodes and grows their volumes. It explains each decision in
# an event of the StatefulSet and in `flotilla ctl status`. It uses security.routerSecret. Without it, Kubernetes restarts pods
# regardless of their data, and you drain a node before you remove it (`flotilla ctl scale`). After you disable it, Helm 4
# needs --force-conflicts for the first change of shard.replicas.
operator:
  enabled: true
  # Source of the load for shard.autoscaling. Without a URL, the database uses the values that its nodes report. The series need the
  # labels of monitoring.serviceMonitor. If the latest value of a pod is older than maxAgeSeconds, the operator does not scale.
  prometheus: {url: "", maxAgeSeconds: 60}
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {cpu: 500m, memory: 256Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  extraEnv: []

# Shard nodes (tier cluster). They store the data.
shard:
  # Only used without autoscaling.
  replicas: 3
  # The database computes the number of nodes from CPU, memory, disk space, latency and queues, and the operator applies it. A new
  # cluster has minReplicas nodes. config.autoscale contains the thresholds and the stabilization windows.
  autoscaling:
    enabled: false
    minReplicas: 3
    maxReplicas: 10
  # With the operator, the StatefulSet has no field `replicas`, except where Helm finds that the cluster needs it. `helm template`
  # cannot see the cluster: set this to true if its output replaces a StatefulSet that had the field, or adopts running pods.
  renderReplicas: false
  resources:
    requests: {cpu: "4", memory: 8Gi}
    limits: {cpu: "8", memory: 16Gi}
  storage:
    className: fast-ssd
    size: 100Gi
    # The operator grows a volume by 50 % when it is more than 70 % full, up to this size. "": volumes grow only with `size`. The
    # storage class must allow volume expansion.
    maxSize: ""
    # Delete or Retain: the fate of the claim of a node that the operator has drained and removed.
    whenScaled: Delete
  # A node transfers its leaderships for up to 10 s, finishes running calls for up to 15 s, and then flushes the log.
  terminationGracePeriodSeconds: 90
  # Pod label with the zone. Kubernetes 1.35 and later copies it from the node. A pod without this label has no zone.
  zoneLabel: topology.kubernetes.io/zone
  weight: 1
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  # Default: spread over zones and hosts, if possible.
  topologySpreadConstraints: []
  priorityClassName: ""
  # For a GPU, also add its resource to resources.limits.
  runtimeClassName: ""
  extraEnv: []
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  scaleIn:
    # The API server rejects a number of shard nodes with which data would be lost. Creates a ValidatingAdmissionPolicy, its binding
    # and a ClusterRole, so the installation needs the permission to create cluster-wide objects. The shard nodes update the policy
    # with the token of their service account. Use serviceAccount.create or a separate account, so that no other pod can do so.
    # A second policy rejects a `helm rollback` to an older image.
    policy: true
    # For clusters with Grafana's rollout-operator: its webhook calls /prepare-downscale on port 15002 of the pods to be removed, and
    # rejects the change while one of them stores data. It sends no credentials, so it requires security.generateKeys: false
    # and no config.security.
    rolloutOperator: false

# Read replicas (tier cluster): nodes that copy all collections that fit, and do not vote.
replica:
  enabled: false
  replicas: 2
  resources:
    requests: {cpu: "2", memory: 8Gi}
    limits: {cpu: "8", memory: 16Gi}
  storage:
    className: fast-ssd
    size: 100Gi
  terminationGracePeriodSeconds: 60
  zoneLabel: topology.kubernetes.io/zone
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  priorityClassName: ""
  # For a GPU, also add its resource to resources.limits.
  runtimeClassName: ""
  extraEnv: []
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  # Reads spread evenly over all copies. With a target below the CPU threshold of the shard nodes, they add read replicas first.
  autoscaling:
    enabled: false
    # hpa or keda. A scale-in deletes the volume claim of the removed pod.
    kind: hpa
    minReplicas: 2
    maxReplicas: 5
    # Target utilization in percent of the resource requests; 0 disables a metric. Every read replica stores all that fits, so more
    # of them do not lower the memory usage of one.
    cpu: 70
    memory: 0

# Builders (tier cluster): they build the vector indexes, so that the shard nodes keep their cores for requests. They store nothing, and
# suit spot instances. They use security.nodeSecret.
builder:
  enabled: false
  # Only used without autoscaling.
  replicas: 1
  # A build that does not fit into the memory, with its vectors, runs on its node.
  resources:
    requests: {cpu: "4", memory: 8Gi}
    limits: {cpu: "8", memory: 16Gi}
  # With the URL of Prometheus, KEDA scales the builders by the backlog of the indexes, down to zero. The series need the labels of
  # monitoring.serviceMonitor.
  autoscaling: {prometheusAddress: "", maxReplicas: 4, vectorsPerPod: 250000, cooldownSeconds: 300}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # For a GPU, also add its resource to resources.limits.
  runtimeClassName: ""
  extraEnv: []

# Routers (tier cluster). They serve the API and store nothing.
router:
  # Only used without an autoscaler (autoscaling.kind: none).
  replicas: 3
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {cpu: "2", memory: 1Gi}
  # Pod label with the zone, as for shard nodes. Reads that replicas may serve prefer the zone of the router.
  zoneLabel: topology.kubernetes.io/zone
  # After this time, a router asks a client to connect again, so that new routers receive calls. Running calls finish. 0: never.
  # config.server.max_connection_age_ms overrides this.
  maxConnectionAgeSeconds: 300
  # How long a router accepts calls after its health check returns NOT_SERVING.
  lameDuckSeconds: 5
  # preStop takes 5 s, then lameDuckSeconds pass, and then running calls finish within 25 s.
  terminationGracePeriodSeconds: 60
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  priorityClassName: ""
  extraEnv: []
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  autoscaling:
    # hpa, keda or none.
    kind: hpa
    minReplicas: 3
    maxReplicas: 10
    # Target utilization in percent of the resource requests; 0 disables a metric. Above it, the autoscaler adds pods. It removes
    # pods if the remaining ones would stay below it.
    cpu: 70
    memory: 80
    # Target for the time that a search spends in the router, without the shard nodes: its 99th percentile in seconds, as the mean
    # over the pods. 10m is 0.010 s. "" disables it. An HPA uses this value and queueDepth only with monitoring.adapter, and
    # KEDA only with keda.prometheusAddress.
    searchP99: 10m
    # Target for the number of waiting requests per pod, such as "100". Requests also wait for busy shard nodes, and more routers
    # do not help then.
    queueDepth: ""
    keda:
      # URL of Prometheus. Without it, KEDA uses only cpu and memory.
      prometheusAddress: ""
      pollingSeconds: 30
      cooldownSeconds: 300

service:
  type: ClusterIP
  # PreferClose sends clients to the routers of their own zone, if it has any (Kubernetes 1.31 and later). "" uses all routers.
  trafficDistribution: PreferClose
  annotations: {}

networkPolicy:
  enabled: true
  # Peers that may call the API (NetworkPolicyPeer). Default: every pod of the namespace.
  clients: []
  # Peers that may read the metrics (NetworkPolicyPeer). Metrics use the API port, so these peers can also call the API.
  monitoring: []
  # Ports of the Kubernetes API server's endpoints, which the operator and the shard nodes call. To list yours:
  # kubectl get endpointslices -n default -l kubernetes.io/service-name=kubernetes
  apiServerPorts: [443, 6443, 8443, 16443]
  # Ports of the endpoints behind operator.prometheus.url. The port in the URL is always allowed.
  prometheusPorts: [9090]
  # Ports of the pods behind the DNS service. A policy sees the port of the pod, which on OpenShift is 5353.
  dnsPorts: [53, 5353]
  # Ports of the endpoints behind config.telemetry.otlp_endpoint. The port in the URL is always allowed.
  collectorPorts: [4317]
  # Destinations for backup.to and config.storage.objects (NetworkPolicyEgressRule). Default: HTTPS, and the local endpoints for workload
  # identity of the cloud providers. For a store with another port, such as 9000, replace the list.
  backupEgress:
    - ports: [{port: 443, protocol: TCP}]
    - to: [{ipBlock: {cidr: 169.254.0.0/16}}]
      ports: [{port: 80, protocol: TCP}, {port: 988, protocol: TCP}]
  # Destinations that pods with config.security.oidc may call for the keys of the issuers.
  oidcEgress:
    - ports: [{port: 443, protocol: TCP}]
  # Destinations that routers and shard nodes with config.models may call: the model hub and the endpoints.
  modelEgress:
    - ports: [{port: 443, protocol: TCP}]
  # The PostgreSQL servers of stored syncs, such as [{ports: [{port: 5432, protocol: TCP}]}]. Shard nodes, or the single pod, call
  # them with PGPASSWORD from their extraEnv.
  postgresEgress: []

monitoring:
  # Objects of the Prometheus operator. Without the operator, scrape /metrics of every pod: port 15010 for routers, 15002 for all
  # others. Rules and dashboard need these labels of each target: namespace, release, component (node, shard, replica or router) and
  # pod.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
    # Overrides the TLS settings with which Prometheus verifies the certificate of the API. By default, serverName is
    # NAME.NAMESPACE.svc, and ca is the authority from cert-manager, or else those of the system. For nodes, Prometheus uses the
    # authority of the members.
    tlsConfig: {}
    # Secret in the namespace of the release with an API key of the role `monitor`, which Prometheus sends. Required if
    # config.security has its own credentials. Default: the generated key.
    tokenSecret: {name: "", key: token}
  rules:
    enabled: false
    labels: {}
    # Names of disabled alerts.
    disabled: []
    # Base URL of the published folder deploy/runbooks. Each alert then links to its runbook.
    runbookUrl: ""
  # ConfigMap with the dashboard, for the sidecar of Grafana.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}
    annotations: {}
  # ConfigMap with rules for prometheus-adapter, which provides the metrics for the HPA.
  adapter:
    enabled: false

# The pod of `helm test`. It has only the generated key, so it does not exist with config.security.
test:
  enabled: true
  # How long the test waits until all shard nodes respond and all partitions are fully replicated.
  waitSeconds: 60
