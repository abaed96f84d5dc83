# All optional features except KEDA.
commonLabels: {team: search}
image: {repository: images/flotilla, tag: "0.2.0", pullSecrets: [pull]}
# The rollout-operator sends no credentials.
security: {generateKeys: false}
replica:
  enabled: true
  autoscaling: {enabled: true, minReplicas: 2, maxReplicas: 4}
  tolerations: [{key: dedicated, operator: Equal, value: flotilla, effect: NoSchedule}]
shard:
  scaleIn: {rolloutOperator: true}
  autoscaling: {enabled: true, minReplicas: 5, maxReplicas: 9}
  storage: {maxSize: 1Ti, whenScaled: Retain}
  nodeSelector: {disk: nvme}
  priorityClassName: database
  podAnnotations: {note: "data"}
  extraEnv:
    - {name: RUST_BACKTRACE, value: "1"}
    - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: DoNotSchedule
      labelSelector: {matchLabels: {app.kubernetes.io/component: shard}}
router: {podAnnotations: {note: "api"}}
operator:
  prometheus: {url: "http://prometheus.monitoring"}
service: {type: LoadBalancer, annotations: {note: "internal"}}
serviceAccount: {annotations: {note: "none"}}
networkPolicy:
  postgresEgress: [{ports: [{port: 5432, protocol: TCP}]}]
  clients:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: apps}}
    - ipBlock: {cidr: 10.0.0.0/8}
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
      podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
monitoring:
  serviceMonitor: {enabled: true, labels: {team: search}}
  rules: {enabled: true, runbookUrl: "https://runbooks.example.org/flotilla", disabled: [FlotillaRoutersAtMaximum]}
  dashboard: {enabled: true, annotations: {folder: Databases}}
  adapter: {enabled: true}
