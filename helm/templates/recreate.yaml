{{- if and (eq .Values.tier "cluster") .Values.operator.enabled (include "flotilla.claimChanges" .) }}
{{- $full := include "flotilla.fullname" . }}
{{- $name := printf "%s-recreate" $full }}
{{- $at := dict "root" . "component" "recreate" "values" .Values.operator "account" $name }}
# The claim template of a StatefulSet is immutable. If shard.storage changes, this hook deletes the set and keeps its pods running.
# The upgrade creates a new set, which adopts them. The operator then grows the claims, and replaces those without a volume.
apiVersion: batch/v1
kind: Job
metadata: {{- include "flotilla.recreateMetadata" (list $at 1) | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{- include "flotilla.podLabels" $at | nindent 8 }}
    spec: {{- include "flotilla.podSpec" $at | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: flotilla
          {{- include "flotilla.container" $at | nindent 10 }}
          command: [flotilla]
          args: [operator, --stateful-set={{ $full }}-shard, --orphan-pods]
          env: {{- include "flotilla.env" $at | nindent 12 }}
          volumeMounts: {{- include "flotilla.accountMount" . | nindent 12 }}
      volumes: {{- include "flotilla.accountVolume" . | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "flotilla.recreateMetadata" (list $at 0) | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "flotilla.recreateMetadata" (list $at 0) | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $full }}-shard], verbs: [get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "flotilla.recreateMetadata" (list $at 0) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "flotilla.recreateMetadata" (list $at 0) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress: {{- include "flotilla.apiServerEgress" . | nindent 4 }}
{{- end }}
{{- end }}

{{/* Parameter: (list POD WEIGHT), with the parameter of _pod.tpl as POD. */}}
{{- define "flotilla.recreateMetadata" -}}
name: {{ (first .).account }}
labels: {{- include "flotilla.labels" (first .).root | nindent 2 }}
annotations:
  helm.sh/hook: pre-upgrade
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end -}}
