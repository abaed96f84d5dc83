# 3 to 10 shard nodes, 3 to 10 routers and 2 to 5 read replicas. Add prometheus-operator.yaml for monitoring.
tier: cluster
shard:
  autoscaling: {enabled: true, minReplicas: 3, maxReplicas: 10}
replica:
  enabled: true
  autoscaling: {enabled: true, minReplicas: 2, maxReplicas: 5}
