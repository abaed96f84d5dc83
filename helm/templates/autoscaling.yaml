{{- if eq .Values.tier "cluster" }}
{{- with .Values.router.autoscaling }}
{{- if ne .kind "none" }}
{{- $perPod := dict "flotilla_router_search_p99" .searchP99 "flotilla_request_queue_depth" .queueDepth }}
{{- $behavior := include "flotilla.routerBehavior" $ }}
{{- include "flotilla.autoscaler" (dict "root" $ "component" "router" "target" "Deployment" "values" . "perPod" $perPod "behavior" $behavior) }}
{{- end }}
{{- end }}
{{- with .Values.replica.autoscaling }}
{{- if and $.Values.replica.enabled .enabled }}
{{- $behavior := include "flotilla.replicaBehavior" $ }}
{{- include "flotilla.autoscaler" (dict "root" $ "component" "replica" "target" "StatefulSet" "values" . "perPod" dict "behavior" $behavior) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "flotilla.routerBehavior" -}}
scaleUp:
  stabilizationWindowSeconds: 30
  policies: [{type: Percent, value: 100, periodSeconds: 60}]
# Scales in slowly, because a stopping router closes the connections of its clients.
scaleDown:
  stabilizationWindowSeconds: 300
  policies: [{type: Pods, value: 1, periodSeconds: 120}]
{{- end -}}

{{- define "flotilla.replicaBehavior" -}}
# A new replica first copies the collections, so this waits between the steps, and scales in slowly.
scaleUp:
  policies: [{type: Percent, value: 50, periodSeconds: 120}]
scaleDown:
  stabilizationWindowSeconds: 1800
  policies: [{type: Pods, value: 1, periodSeconds: 600}]
{{- end -}}

{{/* An HPA or a ScaledObject of KEDA. "values" is the section `autoscaling`, "target" the kind of the scaled object, and "perPod" maps
     metrics of Prometheus to their targets. */}}
{{- define "flotilla.autoscaler" -}}
{{- $name := printf "%s-%s" (include "flotilla.fullname" .root) .component }}
{{- $isKeda := eq .values.kind "keda" }}
{{- $resources := dict }}
{{- range $resource, $percent := pick .values "cpu" "memory" }}
{{- if $percent }}
{{- $resources = set $resources $resource $percent }}
{{- end }}
{{- end }}
{{- /* An autoscaler that cannot read one of its metrics never removes a pod, so metrics without a source are omitted. */}}
{{- $address := dig "keda" "prometheusAddress" "" .values }}
{{- $perPod := dict }}
{{- range $metric, $target := .perPod }}
{{- if and $target (ternary $address $.root.Values.monitoring.adapter.enabled $isKeda) }}
{{- $perPod = set $perPod $metric $target }}
{{- end }}
{{- end }}
{{- if gt (int .values.minReplicas) (int .values.maxReplicas) }}
{{- fail (printf "%s.autoscaling: minReplicas %v is above maxReplicas %v" .component .values.minReplicas .values.maxReplicas) }}
{{- end }}
{{- if not (or $resources $perPod) }}
{{- fail (printf "%s.autoscaling: all metrics are disabled; set cpu to a value above 0" .component) }}
{{- end }}
---
apiVersion: {{ ternary "keda.sh/v1alpha1" "autoscaling/v2" $isKeda }}
kind: {{ ternary "ScaledObject" "HorizontalPodAutoscaler" $isKeda }}
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" .root | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: {{ .target }}, name: {{ $name }}}
  {{- if $isKeda }}
  minReplicaCount: {{ .values.minReplicas }}
  maxReplicaCount: {{ .values.maxReplicas }}
  {{- with .values.keda }}
  pollingInterval: {{ .pollingSeconds }}
  cooldownPeriod: {{ .cooldownSeconds }}
  {{- end }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior: {{- .behavior | nindent 8 }}
  triggers:
    {{- range $resource, $percent := $resources }}
    - type: {{ $resource }}
      metricType: Utilization
      metadata: {value: {{ $percent | quote }}}
    {{- end }}
    {{- range $metric, $target := $perPod }}
    - type: prometheus
      # AverageValue: the result of the query for all pods, divided by their number.
      metricType: AverageValue
      metadata:
        serverAddress: {{ $address }}
        query: {{ printf "sum(%s{namespace=\"%s\",release=\"%s\"})" $metric $.root.Release.Namespace $.root.Release.Name | quote }}
        # KEDA accepts only plain numbers: 10m is 0.010.
        threshold: {{ ternary (printf "%v" (divf (float64 (trimSuffix "m" $target)) 1000)) $target (hasSuffix "m" $target) | quote }}
    {{- end }}
  {{- else }}
  minReplicas: {{ .values.minReplicas }}
  maxReplicas: {{ .values.maxReplicas }}
  behavior: {{- .behavior | nindent 4 }}
  metrics:
    {{- range $resource, $percent := $resources }}
    - type: Resource
      resource:
        name: {{ $resource }}
        target: {type: Utilization, averageUtilization: {{ $percent }}}
    {{- end }}
    {{- range $metric, $target := $perPod }}
    - type: Pods
      pods:
        metric: {name: {{ $metric }}}
        target: {type: AverageValue, averageValue: {{ $target | quote }}}
    {{- end }}
  {{- end }}
{{- end -}}
