# 3 to 10 shard nodes, 3 to 10 routers and 2 read replicas. Add prometheus-operator.yaml for monitoring.
tier: cluster
config:
  cluster: {partitions: 12}
shard:
  autoscaling: {enabled: true, minReplicas: 3, maxReplicas: 10}
replica: {enabled: true, replicas: 2}
