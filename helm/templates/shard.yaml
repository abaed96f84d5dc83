{{- if eq .Values.tier "cluster" }}
{{- $at := dict "root" . "component" "shard" "values" .Values.shard }}
{{- $full := include "flotilla.fullname" . }}
{{- $replicas := include "flotilla.replicasField" . }}
# Start script and addresses of the shard nodes. A change takes effect at the next start and does not restart pods.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $full }}-start
  labels: {{- include "flotilla.labels" . | nindent 4 }}
data:
  start.sh: |
    {{- .Files.Get "files/start.sh" | nindent 4 }}
  seeds: |
    {{- range $i := until (include "flotilla.shardReplicas" . | atoi) }}
    {{ $full }}-shard-{{ $i }}.{{ $full }}-shard.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:15003
    {{- end }}
---
# Shard nodes. The operator sets their number. Without it, run `flotilla ctl scale --nodes N --wait` before you remove pods (see
# scale-in.yaml).
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $full }}-shard
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: shard
    {{- if .Values.shard.scaleIn.rolloutOperator }}
    {{- if or .Values.config.security (include "flotilla.generatesClusterKey" .) }}
    {{- fail "shard.scaleIn.rolloutOperator: it sends no credentials, which config.security and security.generateKeys require" }}
    {{- end }}
    grafana.com/prepare-downscale: "true"
    {{- end }}
  annotations: {{- include "flotilla.versionAnnotations" $at | nindent 4 }}
    flotilla/revision: {{ include "flotilla.shardRevision" . | quote }}
    {{- if not $replicas }}
    flotilla/replicas-owner: operator
    {{- end }}
    {{- if .Values.shard.scaleIn.rolloutOperator }}
    grafana.com/prepare-downscale-http-path: prepare-downscale
    grafana.com/prepare-downscale-http-port: "15002"
    {{- end }}
spec:
  {{- with $replicas }}
  replicas: {{ . }}
  {{- end }}
  serviceName: {{ $full }}-shard
  # All pods start at once, because none becomes ready alone: the first one creates a cluster only after all others have answered
  # that they belong to none, and after an outage the cluster needs a majority.
  podManagementPolicy: Parallel
  {{- if .Values.operator.enabled }}
  # The operator restarts the pods one after the other, each after the data is fully replicated.
  updateStrategy: {type: OnDelete}
  {{- else }}
  # Restarts the pods one after the other, and waits until each is ready.
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 10
  {{- end }}
  selector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  template: {{- include "flotilla.shardPod" . | nindent 4 }}
  {{- include "flotilla.claims" $at | nindent 2 }}
{{- if .Values.shard.podDisruptionBudget.enabled }}
---
{{ include "flotilla.budget" $at }}
{{- end }}
{{- end }}

{{- define "flotilla.shardPod" -}}
{{- $at := dict "root" . "component" "shard" "values" .Values.shard "port" "data" "hosts" "ScheduleAnyway" }}
{{- $full := include "flotilla.fullname" . -}}
metadata:
  labels: {{- include "flotilla.podLabels" $at | nindent 4 }}
    flotilla/protocol: {{ include "flotilla.protocol" . | quote }}
    {{- include "flotilla.backupLabels" $at | nindent 4 }}
  annotations:
    checksum/config: {{ include "flotilla.config" .Values.config | sha256sum }}
    {{- with .Values.shard.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec: {{- include "flotilla.podSpec" $at | nindent 2 }}
  terminationGracePeriodSeconds: {{ .Values.shard.terminationGracePeriodSeconds }}
  {{- include "flotilla.spread" $at | nindent 2 }}
  containers:
    - name: flotilla
      {{- include "flotilla.container" $at | nindent 6 }}
      command: [/bin/sh, /etc/flotilla-start/start.sh]
      args:
        - --data=/var/lib/flotilla/data
        - --config=/etc/flotilla/flotilla.yaml
        - --port=15002
        - --peer-port=15003
        - {{ printf "--bind=%s" .Values.bind | quote }}
        {{- include "flotilla.insecure" $at | nindent 8 }}
        - --advertise=$(POD_NAME).{{ $full }}-shard.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
        - --zone=$(ZONE)
        - --weight={{ .Values.shard.weight }}
        {{- if .Values.shard.scaleIn.policy }}
        - --scale-in-policy={{ include "flotilla.scaleInPolicy" . }}
        {{- end }}
      env: {{- include "flotilla.memberEnv" $at | nindent 8 }}
        # The ordinal of the pod. A node with an empty volume replaces the member with this ordinal.
        - name: SHARD_ID
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - {name: START_DIR, value: /etc/flotilla-start}
        {{- include "flotilla.env" $at | nindent 8 }}
        {{- include "flotilla.modelEnv" . | nindent 8 }}
        {{- include "flotilla.backupEnv" $at | nindent 8 }}
      {{- include "flotilla.backupCredentials" $at | nindent 6 }}
      ports:
        - {name: data, containerPort: 15002}
        - {name: peers, containerPort: 15003}
      {{- include "flotilla.probes" $at | nindent 6 }}
      {{- include "flotilla.lifecycle" $at | nindent 6 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/flotilla}
        - {name: config, mountPath: /etc/flotilla, readOnly: true}
        {{- include "flotilla.secretMount" $at | nindent 8 }}
        {{- include "flotilla.modelMount" . | nindent 8 }}
        {{- include "flotilla.backupMounts" $at | nindent 8 }}
        - {name: start, mountPath: /etc/flotilla-start, readOnly: true}
        {{- if .Values.shard.scaleIn.policy }}
        {{- include "flotilla.accountMount" . | nindent 8 }}
        {{- end }}
  volumes:
    - name: config
      configMap: {name: {{ $full }}-config}
    {{- include "flotilla.secretVolume" $at | nindent 4 }}
    {{- include "flotilla.modelVolume" . | nindent 4 }}
    {{- include "flotilla.backupVolumes" $at | nindent 4 }}
    - name: start
      configMap: {name: {{ $full }}-start}
    {{- if .Values.shard.scaleIn.policy }}
    # Credentials for the policy in scale-in.yaml.
    {{- include "flotilla.accountVolume" . | nindent 4 }}
    {{- end }}
{{- end -}}
