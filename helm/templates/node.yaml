{{- if ne .Values.tier "cluster" }}
{{- $at := dict "root" . "component" "node" "values" .Values.node "port" "api" }}
# Tiers embedded and sharded: one process on one volume runs the whole database.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "flotilla.fullname" . }}-node
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
  annotations: {{- include "flotilla.versionAnnotations" $at | nindent 4 }}
spec:
  # Only one process can use a data folder.
  replicas: 1
  serviceName: {{ include "flotilla.fullname" . }}-node
  selector:
    matchLabels: {{- include "flotilla.podLabels" $at | nindent 6 }}
  template:
    metadata:
      labels: {{- include "flotilla.podLabels" $at | nindent 8 }}
        {{- include "flotilla.backupLabels" $at | nindent 8 }}
      annotations:
        checksum/config: {{ include "flotilla.config" .Values.config | sha256sum }}
        {{- with .Values.node.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec: {{- include "flotilla.podSpec" $at | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.node.terminationGracePeriodSeconds }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" $at | nindent 10 }}
          command: [flotilla]
          args:
            - up
            - --data=/var/lib/flotilla/data
            - --config=/etc/flotilla/flotilla.yaml
            - --port=15002
            - {{ printf "--bind=%s" .Values.bind | quote }}
            {{- include "flotilla.insecure" $at | nindent 12 }}
          env: {{- include "flotilla.env" $at | nindent 12 }}
            {{- include "flotilla.modelEnv" . | nindent 12 }}
            {{- include "flotilla.backupEnv" $at | nindent 12 }}
          {{- include "flotilla.backupCredentials" $at | nindent 10 }}
          ports:
            - {name: api, containerPort: 15002}
          {{- include "flotilla.probes" $at | nindent 10 }}
          {{- include "flotilla.lifecycle" $at | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flotilla}
            - {name: config, mountPath: /etc/flotilla, readOnly: true}
            {{- include "flotilla.secretMount" $at | nindent 12 }}
            {{- include "flotilla.modelMount" . | nindent 12 }}
            {{- include "flotilla.backupMounts" $at | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ include "flotilla.fullname" . }}-config}
        {{- include "flotilla.secretVolume" $at | nindent 8 }}
        {{- include "flotilla.modelVolume" . | nindent 8 }}
        {{- include "flotilla.backupVolumes" $at | nindent 8 }}
  {{- include "flotilla.claims" $at | nindent 2 }}
{{- end }}
