{{/* The number of shard nodes, and its owner. Parameter of each: the root. */}}

{{/* Number of shard nodes of a new cluster. */}}
{{- define "flotilla.shardReplicas" -}}
{{- with .Values.shard.autoscaling }}
{{- if not .enabled }}
{{- int $.Values.shard.replicas }}
{{- else if not $.Values.operator.enabled }}
{{- fail "shard.autoscaling: requires operator.enabled" }}
{{- else if gt (int .minReplicas) (int .maxReplicas) }}
{{- fail (printf "shard.autoscaling.minReplicas: must be at most maxReplicas (%d), got %d" (int .maxReplicas) (int .minReplicas)) }}
{{- else }}
{{- int .minReplicas }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The StatefulSet in the cluster, as JSON. It is empty before the first installation, and with `helm template`. */}}
{{- define "flotilla.liveShardSet" -}}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-shard" (include "flotilla.fullname" .)) | toJson }}
{{- end -}}

{{/* Not empty if the claim template in the cluster differs from the values. Kubernetes rejects such an update. */}}
{{- define "flotilla.claimChanges" -}}
{{- with include "flotilla.liveShardSet" . | fromJson }}
{{- $live := (first .spec.volumeClaimTemplates).spec }}
{{- $storage := $.Values.shard.storage }}
{{- if or (ne ($live.storageClassName | default "") $storage.className) (ne $live.resources.requests.storage $storage.size) }}
{{- "true" }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The field `replicas` of the StatefulSet. It is empty if possible: the operator owns the field, and Helm would report a conflict or
     restore an old number. But a missing field means 1 in a new set, and in a set from which Helm removes it. */}}
{{- define "flotilla.replicasField" -}}
{{- $live := include "flotilla.liveShardSet" . | fromJson }}
{{- $stopsPods := include "flotilla.hasOtherProtocol" (dict "root" . "component" "shard") }}
{{- if or (not .Values.operator.enabled) .Values.shard.renderReplicas }}
{{- $wanted := include "flotilla.shardReplicas" . | atoi }}
{{- $present := dig "spec" "replicas" 0 $live | int }}
{{- /* The scale-in policy would reject the new set only after recreate.yaml has stopped the database. */}}
{{- if and $stopsPods (lt $wanted $present) }}
{{- fail (printf "shard.replicas: this upgrade stops all shard nodes, so it cannot lower their number from %d to %d. Lower it in a later upgrade" $present $wanted) }}
{{- end }}
{{- $wanted }}
{{- else }}
{{- with $live }}
{{- if or $stopsPods (include "flotilla.claimChanges" $) (not (include "flotilla.operatorOwnsReplicas" .)) }}
{{- int .spec.replicas }}
{{- end }}
{{- else }}
{{- include "flotilla.orphanedReplicas" . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Not empty if the number of pods stays the same when Helm omits it. Parameter: the StatefulSet in the cluster. That is the case if
     Helm omitted it before, or if Helm applies on the server side and the operator has changed the number since. */}}
{{- define "flotilla.operatorOwnsReplicas" -}}
{{- $isApplied := false }}
{{- $isScaled := false }}
{{- range .metadata.managedFields }}
{{- $fields := dig "fieldsV1" "f:spec" dict . }}
{{- $isApplied = or $isApplied (and (eq .operation "Apply") (hasKey $fields "f:serviceName")) }}
{{- $isScaled = or $isScaled (and (eq .manager "flotilla-operator") (hasKey $fields "f:replicas")) }}
{{- end }}
{{- if or (dig "annotations" "flotilla/replicas-owner" "" .metadata) (and $isApplied $isScaled) }}
{{- "true" }}
{{- end }}
{{- end -}}

{{/* Number of pods for a set that was deleted: enough for the pods that still run, or else for the remaining volumes. Empty if neither
     exists. The operator drains the nodes that are too many. */}}
{{- define "flotilla.orphanedReplicas" -}}
{{- $set := printf "%s-shard" (include "flotilla.fullname" .) }}
{{- $count := 0 }}
{{- range $kind := list "Pod" "PersistentVolumeClaim" }}
{{- if not $count }}
{{- $prefix := ternary (printf "%s-" $set) (printf "data-%s-" $set) (eq $kind "Pod") }}
{{- range (lookup "v1" $kind $.Release.Namespace "").items }}
{{- if and (regexMatch (printf "^%s[0-9]+$" $prefix) .metadata.name) (or (eq $kind "Pod") .spec.volumeName) }}
{{- $count = max $count (trimPrefix $prefix .metadata.name | atoi | add1) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if $count }}
{{- max $count (include "flotilla.shardReplicas" . | atoi) }}
{{- end }}
{{- end -}}

{{/* Checksum of the pod template. The operator becomes ready after it has rolled out the set with this annotation. */}}
{{- define "flotilla.shardRevision" -}}
{{- include "flotilla.shardPod" . | fromYaml | toJson | sha256sum | trunc 16 }}
{{- end -}}
