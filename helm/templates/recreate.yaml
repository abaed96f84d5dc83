{{- if eq .Values.tier "cluster" }}
{{- $full := include "flotilla.fullname" . }}
{{- $name := printf "%s-recreate" $full }}
{{- $at := dict "root" . "component" "recreate" "values" .Values.operator "account" $name }}
{{- /* The flag of `flotilla operator` that deletes a set, by the component of the set. */}}
{{- $flags := dict }}
{{- if and .Values.operator.enabled (include "flotilla.claimChanges" .) }}
{{- $_ := set $flags "shard" "--orphan-pods" }}
{{- end }}
{{- range $component := list "shard" "replica" }}
{{- if include "flotilla.hasOtherProtocol" (dict "root" $ "component" $component) }}
{{- $_ := set $flags $component "--stop-pods" }}
{{- end }}
{{- end }}
{{- if $flags }}
# This hook deletes the StatefulSets that cannot be updated, and the upgrade creates them again. The volumes remain.
#
# --orphan-pods: shard.storage has changed, but a claim template is immutable. The pods keep running, and the new set adopts them. The
#   operator then grows the claims, and replaces those without a volume.
# --stop-pods: the pods use another internal protocol, so a rollout would wait forever. They stop together. Without their set, neither
#   Kubernetes nor the previous operator can start them again.
#
# The first job only parses the flags, and fails with a missing or an older image. A job outlives a Helm that has timed out: as the only
# job, it would stop the database as soon as the image appears, and nothing would create the sets again.
{{- range $job, $weight := dict (printf "%s-check" $name) 1 $name 2 }}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "flotilla.recreateMetadata" (list $ $job $weight) | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{- include "flotilla.podLabels" $at | nindent 8 }}
    spec: {{- include "flotilla.podSpec" (ternary $at (dict "root" $ "values" $.Values.shard "account" $name) $.Values.operator.enabled) | nindent 6 }}
      restartPolicy: Never
      containers:
        {{- range $component, $flag := $flags }}
        - name: {{ $component }}
          {{- include "flotilla.container" $at | nindent 10 }}
          command: [flotilla]
          args: [operator, --stateful-set={{ $full }}-{{ $component }}, {{ $flag }}{{ if ne $job $name }}, --help{{ end }}]
          env: {{- include "flotilla.env" $at | nindent 12 }}
          volumeMounts: {{- include "flotilla.accountMount" . | nindent 12 }}
        {{- end }}
      volumes: {{- include "flotilla.accountVolume" . | nindent 8 }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "flotilla.recreateMetadata" (list . $name 0) | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "flotilla.recreateMetadata" (list . $name 0) | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $full }}-shard, {{ $full }}-replica], verbs: [get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "flotilla.recreateMetadata" (list . $name 0) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "flotilla.recreateMetadata" (list . $name 0) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress: {{- include "flotilla.apiServerEgress" . | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}

{{/* Parameter: (list ROOT NAME WEIGHT). */}}
{{- define "flotilla.recreateMetadata" -}}
name: {{ index . 1 }}
labels: {{- include "flotilla.labels" (first .) | nindent 2 }}
annotations:
  helm.sh/hook: pre-upgrade
  helm.sh/hook-weight: {{ last . | quote }}
  {{- if eq (last .) 2 }}
  {{- /* A job that remains after a timeout could delete the sets of a later upgrade. Recent versions of Helm first print its log. */}}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
  helm.sh/hook-output-log-policy: hook-failed
  {{- else }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  {{- end }}
{{- end -}}
