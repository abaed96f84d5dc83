# The smallest cluster: one node, one router, no operator, no autoscaler, no policies, other names, IPv6.
fullnameOverride: db
nameOverride: db
bind: "::"
clusterDomain: k8s.local
log: debug,openraft=error
serviceAccount: {create: false}
operator: {enabled: false}
shard:
  replicas: 1
  scaleIn: {policy: false}
  zoneLabel: ""
  storage: {className: "", size: 1Gi}
  podDisruptionBudget: {enabled: false}
  resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 512Mi}}
router:
  replicas: 1
  podDisruptionBudget: {enabled: false}
  autoscaling: {kind: none}
networkPolicy: {enabled: false}
test: {enabled: false}
