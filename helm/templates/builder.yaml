{{- if and (eq .Values.tier "cluster") .Values.builder.enabled }}
{{- $at := dict "root" . "component" "builder" "values" .Values.builder "port" "builds" }}
{{- $name := printf "%s-builder" (include "flotilla.fullname" .) }}
{{- $scaling := .Values.builder.autoscaling }}
# Builders: they build the vector indexes of the shard nodes and store nothing. Without any, the nodes build their own.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: builder
spec:
  {{- if not $scaling.prometheusAddress }}
  replicas: {{ .Values.builder.replicas }}
  {{- end }}
  selector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  template:
    metadata:
      labels: {{- include "flotilla.podLabels" $at | nindent 8 }}
      annotations:
        checksum/config: {{ include "flotilla.config" .Values.config | sha256sum }}
        {{- with .Values.builder.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec: {{- include "flotilla.podSpec" $at | nindent 6 }}
      terminationGracePeriodSeconds: 30
      containers:
        - name: flotilla
          {{- include "flotilla.container" $at | nindent 10 }}
          command: [flotilla]
          args:
            - builder
            - --config=/etc/flotilla/flotilla.yaml
            - --port=15004
            - {{ printf "--bind=%s" .Values.bind | quote }}
            {{- include "flotilla.insecure" $at | nindent 12 }}
          env: {{- include "flotilla.env" $at | nindent 12 }}
          ports:
            - {name: builds, containerPort: 15004}
          {{- include "flotilla.probes" $at | nindent 10 }}
          {{- include "flotilla.lifecycle" $at | nindent 10 }}
          volumeMounts:
            - {name: config, mountPath: /etc/flotilla, readOnly: true}
            {{- include "flotilla.secretMount" $at | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ include "flotilla.fullname" . }}-config}
        {{- include "flotilla.secretVolume" $at | nindent 8 }}
---
# Each build opens its own connection, so the service spreads them over the pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: builder
spec:
  selector: {{- include "flotilla.podLabels" $at | nindent 4 }}
  ports:
    - {name: builds, port: 15004, targetPort: builds}
{{- if $scaling.prometheusAddress }}
{{- $own := printf "namespace=\"%s\",release=\"%s\"" .Release.Namespace .Release.Name }}
---
# An HPA cannot scale to zero pods.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: builder
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicaCount: 0
  maxReplicaCount: {{ $scaling.maxReplicas }}
  pollingInterval: 15
  cooldownPeriod: {{ $scaling.cooldownSeconds }}
  triggers:
    # Each replica of a partition reports the same backlog.
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: {{ $scaling.prometheusAddress }}
        query: {{ printf "sum(max by (partition) (flotilla_partition_waiting_vectors{%s}))" $own | quote }}
        threshold: {{ int64 $scaling.vectorsPerPod | quote }}
        activationThreshold: {{ div (int64 $scaling.vectorsPerPod) 10 | quote }}
    # The mean number of running builds. Merges, and builds that keep up with the writes, leave no backlog.
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: {{ $scaling.prometheusAddress }}
        query: {{ printf "sum(rate(flotilla_index_build_seconds_total{%s}[5m]))" $own | quote }}
        threshold: "1"
        activationThreshold: "0.1"
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  # A builder calls nothing.
  policyTypes: [Ingress, Egress]
  ingress:
    - from: {{- include "flotilla.members" . | nindent 8 }}
      ports: [{port: builds, protocol: TCP}]
{{- end }}
{{- end }}
