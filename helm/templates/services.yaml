{{- $component := include "flotilla.apiComponent" . }}
# The API. A gRPC connection stays with one pod, until router.maxConnectionAgeSeconds makes the client connect again.
# The clients of Flotilla open several connections for concurrent calls.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flotilla.fullname" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if and (eq .Values.tier "cluster") .Values.service.trafficDistribution }}
  trafficDistribution: {{ .Values.service.trafficDistribution }}
  {{- end }}
  selector: {{- include "flotilla.podLabels" (dict "root" . "component" $component) | nindent 4 }}
  ports:
    - name: api
      port: {{ include "flotilla.apiPort" . }}
      targetPort: api
      {{- /* h2c makes a proxy connect without TLS. */}}
      appProtocol: {{ ternary "https" "kubernetes.io/h2c" (eq "HTTPS" (include "flotilla.scheme" (dict "root" . "component" $component))) }}
{{- $headless := list "node" }}
{{- if eq .Values.tier "cluster" }}
{{- $headless = ternary (list "shard" "replica") (list "shard") .Values.replica.enabled }}
{{- end }}
{{- range $set := $headless }}
---
# DNS names for the pods of the set. They exist before the pods are ready, because a node needs the others to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flotilla.fullname" $ }}-{{ $set }}
  labels: {{- include "flotilla.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $set }}
    flotilla/headless: "true"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "flotilla.podLabels" (dict "root" $ "component" $set) | nindent 4 }}
  ports:
    {{- if eq $set "node" }}
    - {name: api, port: 15002, targetPort: api}
    {{- else }}
    - {name: data, port: 15002, targetPort: data}
    - {name: peers, port: 15003, targetPort: peers}
    {{- end }}
{{- end }}
