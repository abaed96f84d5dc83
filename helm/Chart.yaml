apiVersion: v2
name: flotilla
description: Flotilla, a distributed vector and record database - shard nodes, read replicas and routers, or one process
type: application
version: 0.2.0
appVersion: "0.2.0"
# 1.30: the preStop action `sleep`, which needs no shell, and PodDisruptionBudgets that let unready pods be evicted.
kubeVersion: ">=1.30.0-0"
keywords: [database, vector-search, raft]
