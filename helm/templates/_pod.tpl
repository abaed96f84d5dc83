{{/* Shared parts of all pods. Parameter of each: (dict "root" $ "component" NAME "values" VALUES). */}}

{{- define "flotilla.podLabels" -}}
{{ include "flotilla.selector" .root }}
app.kubernetes.io/component: {{ .component }}
{{- end -}}

{{/* The optional parameter "account" names another service account. */}}
{{- define "flotilla.podSpec" -}}
serviceAccountName: {{ .account | default (include "flotilla.serviceAccount" .root) }}
# Only the shard nodes and the operator use the Kubernetes API. They mount a token themselves.
automountServiceAccountToken: false
# Without this, Kubernetes sets variables such as FLOTILLA_PORT, which look like configuration keys.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: {{ .root.Values.uid }}
  runAsGroup: {{ .root.Values.gid }}
  fsGroup: {{ .root.Values.gid }}
  # Kubernetes then does not change the owner of every file at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with .values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .values.runtimeClassName }}
runtimeClassName: {{ . }}
{{- end }}
{{- with .values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "flotilla.spread" -}}
topologySpreadConstraints:
{{- if .values.topologySpreadConstraints }}
{{ toYaml .values.topologySpreadConstraints | indent 2 }}
{{- else }}
  {{- range $key, $when := dict "topology.kubernetes.io/zone" "ScheduleAnyway" "kubernetes.io/hostname" .hosts }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: {{ $when }}
    labelSelector:
      matchLabels: {{- include "flotilla.podLabels" $ | nindent 8 }}
  {{- end }}
{{- end }}
{{- end -}}

{{- define "flotilla.container" -}}
image: {{ include "flotilla.image" .root | quote }}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
securityContext: {{- include "flotilla.restricted" . | nindent 2 }}
resources: {{- toYaml .values.resources | nindent 2 }}
{{- end -}}

{{- define "flotilla.restricted" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end -}}

{{- define "flotilla.env" -}}
- name: RUST_LOG
  value: {{ .root.Values.log | quote }}
{{- if ne .component "recreate" }}
{{- range $variable, $file := include "flotilla.keyFiles" .root | fromJson }}
- {name: {{ $variable }}, value: /etc/flotilla-keys/{{ $file }}}
{{- end }}
{{- end }}
{{- with .values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "flotilla.memberEnv" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{ include "flotilla.zoneEnv" . }}
{{- if .root.Values.builder.enabled }}
- {name: FLOTILLA_INDEX_BUILDERS, value: "{{ include "flotilla.builderHost" .root }}:15004"}
{{- end }}
{{- end -}}

{{/* Parameter: the root. */}}
{{- define "flotilla.builderHost" -}}
{{ include "flotilla.fullname" . }}-builder.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "flotilla.zoneEnv" -}}
- name: ZONE
  {{- if .values.zoneLabel }}
  # Empty without the label.
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ .values.zoneLabel }}']"}}
  {{- else }}
  value: ""
  {{- end }}
{{- end -}}

{{/* Not empty if the ports of the pod require credentials and TLS. */}}
{{- define "flotilla.guarded" -}}
{{- $security := .root.Values.config.security | default dict }}
{{- $tls := $security.tls | default dict }}
{{- if has .component (list "shard" "replica" "builder") }}
{{- dig "peer_tls" "cert_file" "" $security }}
{{- else if and $tls.cert_file (or $security.api_keys_file $security.jwt $security.oidc $tls.client_ca_file (include "flotilla.generatesApiKeys" .root)) }}
{{- $tls.cert_file }}
{{- end }}
{{- end -}}

{{- define "flotilla.insecure" -}}
{{- if not (include "flotilla.guarded" .) }}
- --insecure-bind
{{- end }}
{{- end -}}

{{/* Scheme of the port for probes: HTTP or HTTPS. */}}
{{- define "flotilla.scheme" -}}
{{- $section := ternary "peer_tls" "tls" (has .component (list "shard" "replica" "builder")) }}
{{- ternary "HTTPS" "HTTP" (ne "" (dig $section "cert_file" "" (.root.Values.config.security | default dict))) }}
{{- end -}}

{{- define "flotilla.secret" -}}
{{- ternary .root.Values.security.routerSecret .root.Values.security.nodeSecret (eq .component "router") }}
{{- end -}}

{{/* Certificates from cert-manager for the pod, as JSON: folder name to certificate name. */}}
{{- define "flotilla.certificates" -}}
{{- $of := dict }}
{{- if .root.Values.security.certManager.enabled }}
{{- if has .component (list "router" "node") }}
{{- $of = set $of "api" "api" }}
{{- end }}
{{- if eq .root.Values.tier "cluster" }}
{{- $of = set $of "peer" (ternary "router" "node" (eq .component "router")) }}
{{- end }}
{{- end }}
{{- toJson $of }}
{{- end -}}

{{- define "flotilla.secretMount" -}}
{{- if include "flotilla.keyFiles" .root | fromJson }}
- {name: keys, mountPath: /etc/flotilla-keys, readOnly: true}
{{- end }}
{{- if include "flotilla.secret" . }}
- {name: secrets, mountPath: /etc/flotilla-secrets, readOnly: true}
{{- end }}
{{- range $folder, $of := include "flotilla.certificates" . | fromJson }}
- {name: {{ $folder }}-certificate, mountPath: /etc/flotilla-certificates/{{ $folder }}, readOnly: true}
{{- end }}
{{- end -}}

{{- define "flotilla.secretVolume" -}}
{{- with include "flotilla.keyFiles" .root | fromJson }}
- name: keys
  secret:
    secretName: {{ include "flotilla.fullname" $.root }}-keys
    defaultMode: 0440
    items:
      {{- range . }}
      - {key: {{ . }}, path: {{ . }}}
      {{- end }}
{{- end }}
{{- with include "flotilla.secret" . }}
- name: secrets
  secret: {secretName: {{ . }}, defaultMode: 0440}
{{- end }}
{{- range $folder, $of := include "flotilla.certificates" . | fromJson }}
- name: {{ $folder }}-certificate
  secret: {secretName: {{ include "flotilla.fullname" $.root }}-{{ $of }}-tls, defaultMode: 0440}
{{- end }}
{{- end -}}

{{/* Credentials for the Kubernetes API. Both need no parameter. */}}
{{- define "flotilla.accountMount" -}}
- {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end -}}

{{- define "flotilla.accountVolume" -}}
- name: account
  projected:
    defaultMode: 0440
    sources:
      - serviceAccountToken: {path: token, expirationSeconds: 3600}
      - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
      - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end -}}

{{/* Also needs the parameter "port". Startup and liveness depend only on the process. A ready pod has joined the cluster and serves
     requests. */}}
{{- define "flotilla.probes" -}}
# A node has 15 minutes to join the cluster and read its log. A new node stops looking for members after 10 minutes and logs the
# reason.
startupProbe:
  httpGet: {path: /livez, port: {{ .port }}, scheme: {{ include "flotilla.scheme" . }}}
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 180
# Does not depend on other pods: restarts would make a cluster without a quorum worse.
livenessProbe:
  httpGet: {path: /livez, port: {{ .port }}, scheme: {{ include "flotilla.scheme" . }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: {{ .port }}, scheme: {{ include "flotilla.scheme" . }}}
  {{- if eq .component "shard" }}
  # Each step of a rollout waits for this probe.
  periodSeconds: 2
  failureThreshold: 5
  {{- else }}
  periodSeconds: 5
  failureThreshold: 2
  {{- end }}
  timeoutSeconds: 3
{{- end -}}

{{/* Kubernetes removes the pod from the endpoints during this time, and then sends SIGTERM. The process then reports NOT_SERVING,
     transfers its leaderships, finishes running calls and flushes the log. It does not move data. */}}
{{- define "flotilla.lifecycle" -}}
lifecycle:
  preStop:
    sleep: {seconds: 5}
{{- end -}}

{{/* Data volume of a pod that stores records. */}}
{{- define "flotilla.claims" -}}
# Volumes remain when their pod or StatefulSet is deleted. A read replica stores only copies, so a scale-in deletes its volume.
persistentVolumeClaimRetentionPolicy:
  whenDeleted: Retain
  whenScaled: {{ ternary "Delete" "Retain" (eq .component "replica") }}
volumeClaimTemplates:
  - metadata:
      name: data
      labels: {{- include "flotilla.podLabels" . | nindent 8 }}
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .values.storage.className }}
      storageClassName: {{ . }}
      {{- end }}
      resources:
        requests:
          storage: {{ .values.storage.size }}
{{- end -}}

{{- define "flotilla.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "flotilla.fullname" .root }}-{{ .component }}
  labels: {{- include "flotilla.labels" .root | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
spec:
  maxUnavailable: {{ .values.podDisruptionBudget.maxUnavailable }}
  {{- if eq .component "shard" }}
  # An unready shard node may still vote. While one is unavailable, no other one may be evicted, ready or not.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  {{- else }}
  # A broken pod does not block the drain of its host.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- include "flotilla.podLabels" . | nindent 6 }}
{{- end -}}
