{{- if and (eq .Values.tier "cluster") .Values.operator.enabled }}
{{- $full := include "flotilla.fullname" . }}
{{- $name := printf "%s-operator" $full }}
{{- $at := dict "root" . "component" "operator" "values" .Values.operator "account" $name }}
{{- /* The operator calls the nodes as a router. */}}
{{- $router := dict "root" . "component" "router" }}
# The operator: it scales and restarts the shard nodes, and grows their volumes. The database keeps serving without it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: operator
spec:
  replicas: 1
  # Two operators with different settings would undo each other's steps.
  strategy: {type: Recreate}
  # The pod becomes ready after the rollout of the shard nodes, which can last for hours.
  progressDeadlineSeconds: 86400
  selector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  template:
    metadata:
      labels: {{- include "flotilla.podLabels" $at | nindent 8 }}
      annotations:
        checksum/config: {{ include "flotilla.config" .Values.config | sha256sum }}
        {{- with .Values.operator.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec: {{- include "flotilla.podSpec" $at | nindent 6 }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" $at | nindent 10 }}
          command: [flotilla]
          args:
            - operator
            - --stateful-set={{ $full }}-shard
            - --revision={{ include "flotilla.shardRevision" . }}
            - --config=/etc/flotilla/flotilla.yaml
            - --port=15020
            - {{ printf "--bind=%s" .Values.bind | quote }}
            {{- range splitList " " (include "flotilla.firstShards" .) }}
            - --node={{ . }}:15002
            {{- end }}
            {{- if .Values.shard.autoscaling.enabled }}
            - --nodes-min={{ .Values.shard.autoscaling.minReplicas }}
            - --nodes-max={{ .Values.shard.autoscaling.maxReplicas }}
            {{- else }}
            - --nodes={{ .Values.shard.replicas }}
            {{- end }}
            {{- with .Values.operator.prometheus.url }}
            - {{ printf "--prometheus=%s" . | quote }}
            - --release={{ $.Release.Name }}
            - --metrics-age-max={{ $.Values.operator.prometheus.maxAgeSeconds }}
            {{- end }}
            {{- with .Values.shard.storage.maxSize }}
            - --volume-size-max={{ . }}
            {{- end }}
            {{- if eq .Values.shard.storage.whenScaled "Retain" }}
            - --retain-claims
            {{- end }}
          env: {{- include "flotilla.env" $at | nindent 12 }}
          ports:
            - {name: probes, containerPort: 15020}
          startupProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Helm does not wait for a StatefulSet with the strategy OnDelete. With --wait, it waits for this probe instead.
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 2
            timeoutSeconds: 3
          volumeMounts:
            - {name: config, mountPath: /etc/flotilla, readOnly: true}
            {{- include "flotilla.secretMount" $router | nindent 12 }}
            {{- include "flotilla.accountMount" . | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $full }}-config}
        {{- include "flotilla.secretVolume" $router | nindent 8 }}
        {{- include "flotilla.accountVolume" . | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
# The operator cannot change the pod template, create pods or read secrets.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $full }}-shard], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ $full }}-shard], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, patch, delete]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- end }}
