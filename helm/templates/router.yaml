{{- if eq .Values.tier "cluster" }}
{{- $at := dict "root" . "component" "router" "values" .Values.router "port" "api" "hosts" "ScheduleAnyway" }}
{{- $full := include "flotilla.fullname" . }}
# Routers: they serve the API and store nothing, so each can stop at any time.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $full }}-router
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: router
spec:
  {{- if eq .Values.router.autoscaling.kind "none" }}
  replicas: {{ .Values.router.replicas }}
  {{- end }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  template:
    metadata:
      labels: {{- include "flotilla.podLabels" $at | nindent 8 }}
      annotations:
        checksum/config: {{ include "flotilla.config" .Values.config | sha256sum }}
        {{- with .Values.router.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec: {{- include "flotilla.podSpec" $at | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.router.terminationGracePeriodSeconds }}
      {{- include "flotilla.spread" $at | nindent 6 }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" $at | nindent 10 }}
          command: [flotilla]
          args:
            - router
            - --config=/etc/flotilla/flotilla.yaml
            - --port=15010
            - {{ printf "--bind=%s" .Values.bind | quote }}
            {{- include "flotilla.insecure" $at | nindent 12 }}
            - --zone=$(ZONE)
            - --lame-duck={{ .Values.router.lameDuckSeconds }}
            {{- range splitList " " (include "flotilla.firstShards" .) }}
            - --node={{ . }}:15002
            {{- end }}
          env: {{- include "flotilla.zoneEnv" $at | nindent 12 }}
            - name: FLOTILLA_SERVER_MAX_CONNECTION_AGE_MS
              value: {{ dig "server" "max_connection_age_ms" (mul .Values.router.maxConnectionAgeSeconds 1000) .Values.config | int64 | quote }}
            {{- include "flotilla.env" $at | nindent 12 }}
            {{- include "flotilla.modelEnv" . | nindent 12 }}
          ports:
            - {name: api, containerPort: 15010}
          {{- include "flotilla.probes" $at | nindent 10 }}
          {{- include "flotilla.lifecycle" $at | nindent 10 }}
          volumeMounts:
            - {name: config, mountPath: /etc/flotilla, readOnly: true}
            {{- include "flotilla.secretMount" $at | nindent 12 }}
            {{- include "flotilla.modelMount" . | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $full }}-config}
        {{- include "flotilla.secretVolume" $at | nindent 8 }}
        {{- include "flotilla.modelVolume" . | nindent 8 }}
{{- if .Values.router.podDisruptionBudget.enabled }}
---
{{ include "flotilla.budget" $at }}
{{- end }}
{{- end }}
