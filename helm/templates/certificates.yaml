{{- $security := .Values.security }}
{{- if $security.certManager.enabled }}
{{- $full := include "flotilla.fullname" . }}
{{- $manager := $security.certManager }}
{{- $at := "/etc/flotilla-certificates" }}
{{- if ne (dig "security" "tls" "cert_file" "" .Values.config) (printf "%s/api/tls.crt" $at) }}
{{- fail (printf "security.certManager: config.security.tls.cert_file must be %s/api/tls.crt" $at) }}
{{- end }}
{{- $api := printf "%s.%s.svc" $full .Release.Namespace }}
{{- $names := concat (list $full (printf "%s.%s" $full .Release.Namespace) $api (printf "%s.%s" $api .Values.clusterDomain)) $manager.dnsNames }}
{{- $wanted := list (dict "of" "api" "issuer" $manager.issuer "key" "issuer" "names" (dict "dnsNames" $names) "usages" (list "server auth")) }}
{{- if eq .Values.tier "cluster" }}
{{- if ne (dig "security" "peer_tls" "ca_file" "" .Values.config) (printf "%s/peer/ca.crt" $at) }}
{{- fail (printf "security.certManager: config.security.peer_tls.ca_file must be %s/peer/ca.crt" $at) }}
{{- end }}
{{- $hosts := list }}
{{- range list "shard" "replica" }}
{{- $hosts = append $hosts (printf "*.%s-%s.%s.svc.%s" $full . $.Release.Namespace $.Values.clusterDomain) }}
{{- end }}
{{- if .Values.builder.enabled }}
{{- $hosts = append $hosts (include "flotilla.builderHost" .) }}
{{- end }}
{{- /* Members call nodes by the names of their pods. They never call a router, so its certificate needs no DNS name. */}}
{{- range $of, $more := dict "node" (dict "dnsNames" $hosts) "router" dict }}
{{- $them := merge (dict "uris" (list (printf "flotilla://%s" $of))) $more }}
{{- $wanted = append $wanted (dict "of" $of "issuer" $manager.peerIssuer "key" "peerIssuer" "names" $them "usages" (list "server auth" "client auth")) }}
{{- end }}
{{- end }}
{{- range $wanted }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $full }}-{{ .of }}-tls
  labels: {{- include "flotilla.labels" $ | nindent 4 }}
spec:
  secretName: {{ $full }}-{{ .of }}-tls
  issuerRef:
    name: {{ required (printf "security.certManager.%s.name: must be the name of an issuer" .key) .issuer.name | quote }}
    kind: {{ .issuer.kind }}
    group: {{ .issuer.group }}
  {{- toYaml .names | nindent 2 }}
  usages: {{- toYaml (prepend .usages "digital signature") | nindent 4 }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: {{ $manager.duration }}
  renewBefore: {{ $manager.renewBefore }}
{{- end }}
{{- end }}
