{{- if .Values.networkPolicy.enabled }}
{{- $full := include "flotilla.fullname" . }}
{{- $clients := .Values.networkPolicy.clients | default (list (dict "podSelector" (dict))) }}
# Restricts the access to the API. Without config.security, nothing else does.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $full }}-{{ include "flotilla.apiComponent" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "flotilla.podLabels" (dict "root" . "component" (include "flotilla.apiComponent" .)) | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: {{- toYaml (concat $clients .Values.networkPolicy.monitoring) | nindent 8 }}
      ports: [{port: api, protocol: TCP}]
  egress: {{- include "flotilla.egress" . | nindent 4 }}
    {{- include "flotilla.modelEgress" . | nindent 4 }}
    {{- if ne .Values.tier "cluster" }}
    {{- include "flotilla.backupEgress" (dict "root" . "component" "node") | nindent 4 }}
    {{- include "flotilla.postgresEgress" . | nindent 4 }}
    {{- end }}
{{- if eq .Values.tier "cluster" }}
{{- range $set := ternary (list "shard" "replica") (list "shard") .Values.replica.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $full }}-{{ $set }}
  labels: {{- include "flotilla.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "flotilla.podLabels" (dict "root" $ "component" $set) | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # Clients call the routers, not the nodes.
    - from:
        - podSelector:
            matchLabels: {{- include "flotilla.podLabels" (dict "root" $ "component" "router") | nindent 14 }}
        {{- if $.Values.operator.enabled }}
        - podSelector:
            matchLabels: {{- include "flotilla.podLabels" (dict "root" $ "component" "operator") | nindent 14 }}
        {{- end }}
        {{- with $.Values.networkPolicy.monitoring }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports: [{port: data, protocol: TCP}]
    - from: {{- include "flotilla.members" $ | nindent 8 }}
      ports: [{port: data, protocol: TCP}, {port: peers, protocol: TCP}]
  egress: {{- include "flotilla.egress" $ | nindent 4 }}
    {{- if eq $set "shard" }}
    {{- include "flotilla.modelEgress" $ | nindent 4 }}
    {{- include "flotilla.postgresEgress" $ | nindent 4 }}
    {{- end }}
    {{- include "flotilla.backupEgress" (dict "root" $ "component" $set) | nindent 4 }}
    {{- if $.Values.builder.enabled }}
    - to:
        - podSelector:
            matchLabels: {{- include "flotilla.podLabels" (dict "root" $ "component" "builder") | nindent 14 }}
      ports: [{port: 15004, protocol: TCP}]
    {{- end }}
    {{- if and (eq $set "shard") $.Values.shard.scaleIn.policy }}
    {{- include "flotilla.apiServerEgress" $ | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .Values.operator.enabled }}
---
# The operator accepts no calls. Network policies do not apply to the probes of the kubelet.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $full }}-operator
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "flotilla.podLabels" (dict "root" . "component" "operator") | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress: {{- include "flotilla.egress" . | nindent 4 }}
    {{- include "flotilla.apiServerEgress" . | nindent 4 }}
    {{- with .Values.operator.prometheus.url }}
    {{- $url := urlParse . }}
    # Prometheus.
    - ports:
        - {port: {{ regexFind ":[0-9]+$" $url.host | trimPrefix ":" | default (ternary 443 80 (eq $url.scheme "https")) }}, protocol: TCP}
        {{- range $.Values.networkPolicy.prometheusPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "flotilla.apiServerEgress" -}}
# The Kubernetes API server.
- ports:
    {{- range .Values.networkPolicy.apiServerPorts }}
    - {port: {{ . }}, protocol: TCP}
    {{- end }}
{{- end -}}

{{- define "flotilla.members" -}}
- podSelector:
    matchLabels: {{- include "flotilla.selector" . | nindent 6 }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [shard, replica]}
{{- end -}}

{{- define "flotilla.egress" -}}
# DNS.
- ports:
    {{- range .Values.networkPolicy.dnsPorts }}
    - {port: {{ . }}, protocol: UDP}
    - {port: {{ . }}, protocol: TCP}
    {{- end }}
{{- with ((.Values.config).telemetry).otlp_endpoint }}
- ports:
    - {port: {{ regexFind ":[0-9]+$" (urlParse .).host | trimPrefix ":" | default 80 }}, protocol: TCP}
    {{- range $.Values.networkPolicy.collectorPorts }}
    - {port: {{ . }}, protocol: TCP}
    {{- end }}
{{- end }}
{{- if and ((.Values.config).security).oidc .Values.networkPolicy.oidcEgress }}
# The issuers of tokens.
{{ toYaml .Values.networkPolicy.oidcEgress }}
{{- end }}
{{- if eq .Values.tier "cluster" }}
- to: {{- include "flotilla.members" . | nindent 4 }}
  ports: [{port: 15002, protocol: TCP}, {port: 15003, protocol: TCP}]
{{- end }}
{{- end -}}

{{- define "flotilla.backupEgress" -}}
{{- if and (include "flotilla.callsStore" .) .root.Values.networkPolicy.backupEgress -}}
# The object store.
{{ toYaml .root.Values.networkPolicy.backupEgress }}
{{- end }}
{{- end -}}

{{- define "flotilla.postgresEgress" -}}
{{- with .Values.networkPolicy.postgresEgress -}}
# The sources of stored syncs.
{{ toYaml . }}
{{- end }}
{{- end -}}
