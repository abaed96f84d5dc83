# Routers, read replicas and builders scaled by KEDA.
builder:
  enabled: true
  autoscaling: {prometheusAddress: "http://prometheus.monitoring:9090"}
replica:
  enabled: true
  autoscaling: {enabled: true, kind: keda}
router:
  autoscaling:
    kind: keda
    searchP99: "0.02"
    keda: {prometheusAddress: "http://prometheus.monitoring:9090"}
monitoring: {rules: {enabled: true}, serviceMonitor: {enabled: true}}
