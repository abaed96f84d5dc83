# Shard nodes with one GPU each. The image is the target `gpu` of the Dockerfile.
tier: cluster
image: {tag: 0.2.0-gpu}
config:
  gpu: {device: auto, memory_mb: 12000}
shard:
  runtimeClassName: nvidia
  resources:
    limits: {nvidia.com/gpu: 1}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
