{{- if and .Values.test.enabled (not .Values.config.security) }}
{{- $full := include "flotilla.fullname" . }}
# `helm test`: checks the health of the cluster, then writes, searches and counts the records of a temporary collection.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $full }}-test
  labels: {{- include "flotilla.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  round-trip.sh: |
    {{- .Files.Get "files/round-trip.sh" | nindent 4 }}
  records.jsonl: |
    {{- .Files.Get "files/records.jsonl" | nindent 4 }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $full }}-test
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec: {{- include "flotilla.podSpec" (dict "root" . "values" dict) | nindent 2 }}
  restartPolicy: Never
  activeDeadlineSeconds: {{ add .Values.test.waitSeconds 120 }}
  containers:
    - name: round-trip
      {{- $resources := dict "requests" (dict "cpu" "100m" "memory" "64Mi") "limits" (dict "cpu" "1" "memory" "256Mi") }}
      {{- include "flotilla.container" (dict "root" . "values" (dict "resources" $resources)) | nindent 6 }}
      command: [/bin/sh, /test/round-trip.sh]
      env:
        - {name: API, value: "http://{{ $full }}:{{ include "flotilla.apiPort" . }}"}
        - {name: NODES, value: "{{ ternary (include "flotilla.shardReplicas" .) 1 (eq .Values.tier "cluster") }}"}
        - {name: WAIT_SECONDS, value: "{{ .Values.test.waitSeconds }}"}
        - {name: TEST_DIR, value: /test}
        {{- if include "flotilla.generatesApiKeys" . }}
        - {name: FLOTILLA_API_KEY, valueFrom: {secretKeyRef: {name: {{ $full }}-keys, key: admin.key}}}
        {{- end }}
      volumeMounts:
        - {name: test, mountPath: /test, readOnly: true}
  volumes:
    - name: test
      configMap: {name: {{ $full }}-test}
{{- end }}
