{{- $full := include "flotilla.fullname" . }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
{{- $security := $.Values.config.security | default dict }}
{{- $generatesKeys := include "flotilla.generatesApiKeys" $ }}
{{- $token := .tokenSecret }}
{{- if and $generatesKeys (not $token.name) }}
{{- $token = dict "name" (printf "%s-keys" $full) "key" "monitor.key" }}
{{- end }}
{{- $hasKeys := or $generatesKeys $security.api_keys_file $security.jwt $security.oidc }}
{{- $hasMembers := and (eq $.Values.tier "cluster") (or $security.cluster_key_file $security.peer_tls (include "flotilla.generatesClusterKey" $)) }}
{{- if and (or $hasKeys $hasMembers) (not $security.metrics_open) (not (and $hasKeys $token.name)) }}
{{- fail "monitoring.serviceMonitor: config.security protects the metrics. Set config.security.api_keys_file, and tokenSecret.name to a secret with an API key of the role monitor. Or set config.security.metrics_open to true" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $full }}
  labels: {{- include "flotilla.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The headless services select the nodes, and the API service selects the routers. A single process belongs to both, so only one
  # of them is used.
  selector:
    matchLabels: {{- include "flotilla.selector" $ | nindent 6 }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [node, router, shard, replica]}
      {{- if ne $.Values.tier "cluster" }}
      - {key: flotilla/headless, operator: DoesNotExist}
      {{- end }}
  namespaceSelector: {matchNames: [{{ $.Release.Namespace }}]}
  endpoints:
    {{- range $port := ternary (list "api" "data") (list "api") (eq $.Values.tier "cluster") }}
    - port: {{ $port }}
      path: /metrics
      interval: {{ $.Values.monitoring.serviceMonitor.interval }}
      {{- if eq "HTTPS" (include "flotilla.scheme" (dict "root" $ "component" (ternary "shard" "router" (eq $port "data")))) }}
      scheme: https
      tlsConfig: {{- include (ternary "flotilla.nodeScrapeTls" "flotilla.apiScrapeTls" (eq $port "data")) $ | nindent 8 }}
      {{- end }}
      {{- with $token }}
      {{- if .name }}
      authorization:
        type: Bearer
        credentials: {name: {{ .name }}, key: {{ .key }}}
      {{- end }}
      {{- end }}
      # Labels that rules and dashboard need, in addition to namespace and pod.
      relabelings:
        - {sourceLabels: [__meta_kubernetes_service_label_app_kubernetes_io_instance], targetLabel: release}
        - {sourceLabels: [__meta_kubernetes_service_label_app_kubernetes_io_component], targetLabel: component}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.rules }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $full }}
  labels: {{- include "flotilla.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec: {{- include "flotilla.rules" $ | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $full }}-dashboard
  labels: {{- include "flotilla.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with .annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  flotilla.json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
{{- if .Values.monitoring.adapter.enabled }}
---
# Rules for the configuration of prometheus-adapter.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $full }}-adapter
  labels: {{- include "flotilla.labels" . | nindent 4 }}
data:
  config.yaml: |
    {{- .Files.Get "files/adapter.yaml" | nindent 4 }}
{{- end }}

{{/* Prometheus connects to the addresses of pods, which no certificate contains. So it expects the name of the service, and for nodes
     that of the first one: all nodes share one certificate. Parameter of both: the root. */}}
{{- define "flotilla.apiScrapeTls" -}}
{{- $full := include "flotilla.fullname" . }}
{{- $own := .Values.monitoring.serviceMonitor.tlsConfig | default dict }}
{{- $tls := dict "serverName" (printf "%s.%s.svc" $full .Release.Namespace) }}
{{- if and .Values.security.certManager.enabled (not (hasKey $own "caFile")) }}
{{- $_ := set $tls "ca" (dict "secret" (dict "name" (printf "%s-api-tls" $full) "key" "ca.crt")) }}
{{- end }}
{{- range $key, $value := $own }}
{{- $_ := set $tls $key $value }}
{{- end }}
{{- toYaml $tls }}
{{- end -}}

{{- define "flotilla.nodeScrapeTls" -}}
{{- $secret := ternary (printf "%s-node-tls" (include "flotilla.fullname" .)) .Values.security.nodeSecret .Values.security.certManager.enabled -}}
serverName: {{ include "flotilla.firstShards" . | splitList " " | first }}
ca:
  secret:
    name: {{ required "monitoring.serviceMonitor: needs the authority of the nodes in security.nodeSecret" $secret }}
    key: {{ dig "security" "peer_tls" "ca_file" "" .Values.config | base | quote }}
{{- end -}}

{{/* The rules of files/rules.yaml for this release, with its labels in every selector and without the disabled alerts. */}}
{{- define "flotilla.rules" -}}
{{- $full := include "flotilla.fullname" . }}
{{- $own := printf "namespace=\"%s\",release=\"%s\"" .Release.Namespace .Release.Name }}
{{- $text := .Files.Get "files/rules.yaml" | replace "$own" $own }}
{{- $text = $text | replace "$ns" (printf "namespace=\"%s\"" .Release.Namespace) | replace "$full" $full }}
{{- $backlog := dig "index" "backlog_max" 1000000 .Values.config | int64 }}
{{- $text = $text | replace "$backlog_max" (toString $backlog) }}
{{- $with := .Values.monitoring.rules }}
{{- $known := list }}
groups:
{{- range (fromYaml $text).groups }}
  - name: {{ .name }}
    rules:
    {{- range .rules }}
    {{- $known = append $known .alert }}
    {{- if and .alert $with.runbookUrl }}
    {{- $_ := set .annotations "runbook_url" (printf "%s/%s.md" (trimSuffix "/" $with.runbookUrl) .alert) }}
    {{- end }}
    {{- if not (has .alert $with.disabled) }}
      - {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- end }}
{{- end }}
{{- range $with.disabled }}
{{- if not (has . $known) }}
{{- fail (printf "monitoring.rules.disabled: the alert %s does not exist" .) }}
{{- end }}
{{- end }}
{{- end -}}
