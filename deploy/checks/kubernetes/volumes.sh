#!/usr/bin/env bash
# Creates a storage class with volumes: volumes.sh DIR CLASS COUNT SIZE. The class `standard` is the default one.
#
# Each claim binds a new folder. A released volume is never bound again, so a deleted claim returns empty, as with a provisioner. The
# API server accepts larger requests of a claim, but the size of a volume is only a number.
set -euo pipefail

[ $# = 4 ] || { echo "usage: volumes.sh DIR CLASS COUNT SIZE" >&2; exit 2; }
dir=$(realpath "$1")
class=$2
{
    cat << YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: $class
  labels: {class: $class}
  annotations: {storageclass.kubernetes.io/is-default-class: "$([ "$class" = standard ] && echo true || echo false)"}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
YAML
    for ((i = 0; i < $3; i++)); do
        mkdir -p "$dir/state/volumes/$class/$i"
        cat << YAML
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $class-$i, labels: {class: $class}}
spec:
  storageClassName: $class
  capacity: {storage: $4}
  accessModes: [ReadWriteOnce]
  local: {path: $dir/state/volumes/$class/$i}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
YAML
    done
} | "$dir/run" kubectl create -f - > /dev/null
