{{/* Names and labels. */}}

{{- define "flotilla.name" -}}
{{- .Values.nameOverride | default .Chart.Name | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{/* Short enough for the revision label of a StatefulSet, which contains the name, a dash and a hash. */}}
{{- define "flotilla.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- $name := include "flotilla.name" . -}}
{{- if contains $name .Release.Name -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "flotilla.selector" -}}
app.kubernetes.io/name: {{ include "flotilla.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "flotilla.labels" -}}
{{ include "flotilla.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "flotilla.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}
{{- end -}}

{{- define "flotilla.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (ternary (include "flotilla.fullname" .) "default" .Values.serviceAccount.create) -}}
{{- end -}}

{{/* Cluster-wide name of the policy that protects shard nodes from removal. */}}
{{- define "flotilla.scaleInPolicy" -}}
{{- printf "%s-%s-shard" .Release.Namespace (include "flotilla.fullname" .) -}}
{{- end -}}

{{/* Port of the API: that of the routers, or of the single process. */}}
{{- define "flotilla.apiPort" -}}
{{- ternary 15010 15002 (eq .Values.tier "cluster") -}}
{{- end -}}

{{- define "flotilla.apiComponent" -}}
{{- ternary "router" "node" (eq .Values.tier "cluster") -}}
{{- end -}}

{{/* The first shard nodes. Routers and read replicas connect to them. The list does not depend on the number of nodes, so scaling does
     not restart other pods. */}}
{{- define "flotilla.firstShards" -}}
{{- $full := include "flotilla.fullname" . -}}
{{- $hosts := list -}}
{{- range $i := until (min 3 (include "flotilla.shardReplicas" . | atoi) | int) -}}
{{- $hosts = append $hosts (printf "%s-shard-%d.%s-shard.%s.svc.%s" $full $i $full $.Release.Namespace $.Values.clusterDomain) -}}
{{- end -}}
{{- $hosts | join " " -}}
{{- end -}}
