{{- if and (eq .Values.tier "cluster") .Values.replica.enabled }}
{{- $at := dict "root" . "component" "replica" "values" .Values.replica "port" "data" "hosts" "ScheduleAnyway" }}
{{- $full := include "flotilla.fullname" . }}
# Read replicas: they copy the collections and never vote, so each can stop at any time. They have no SHARD_ID, because it would
# conflict with those of the shard nodes.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $full }}-replica
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: replica
  annotations: {{- include "flotilla.versionAnnotations" $at | nindent 4 }}
spec:
  {{- if not .Values.replica.autoscaling.enabled }}
  replicas: {{ .Values.replica.replicas }}
  {{- end }}
  serviceName: {{ $full }}-replica
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  template:
    metadata:
      labels: {{- include "flotilla.podLabels" $at | nindent 8 }}
        flotilla/protocol: {{ include "flotilla.protocol" . | quote }}
        {{- include "flotilla.backupLabels" $at | nindent 8 }}
      annotations:
        checksum/config: {{ include "flotilla.config" .Values.config | sha256sum }}
        {{- with .Values.replica.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec: {{- include "flotilla.podSpec" $at | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.replica.terminationGracePeriodSeconds }}
      {{- include "flotilla.spread" $at | nindent 6 }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" $at | nindent 10 }}
          command: [flotilla]
          args:
            - replica
            - --data=/var/lib/flotilla/data
            - --config=/etc/flotilla/flotilla.yaml
            - --port=15002
            - --peer-port=15003
            - {{ printf "--bind=%s" .Values.bind | quote }}
            {{- include "flotilla.insecure" $at | nindent 12 }}
            - --advertise=$(POD_NAME).{{ $full }}-replica.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
            - --zone=$(ZONE)
            {{- range splitList " " (include "flotilla.firstShards" .) }}
            - --seed={{ . }}:15003
            {{- end }}
          env: {{- include "flotilla.memberEnv" $at | nindent 12 }}
            {{- include "flotilla.env" $at | nindent 12 }}
            {{- include "flotilla.backupEnv" $at | nindent 12 }}
          {{- include "flotilla.backupCredentials" $at | nindent 10 }}
          ports:
            - {name: data, containerPort: 15002}
            - {name: peers, containerPort: 15003}
          {{- include "flotilla.probes" $at | nindent 10 }}
          {{- include "flotilla.lifecycle" $at | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flotilla}
            - {name: config, mountPath: /etc/flotilla, readOnly: true}
            {{- include "flotilla.secretMount" $at | nindent 12 }}
            {{- include "flotilla.backupMounts" $at | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $full }}-config}
        {{- include "flotilla.secretVolume" $at | nindent 8 }}
        {{- include "flotilla.backupVolumes" $at | nindent 8 }}
  {{- include "flotilla.claims" $at | nindent 2 }}
{{- if .Values.replica.podDisruptionBudget.enabled }}
---
{{ include "flotilla.budget" $at }}
{{- end }}
{{- end }}
