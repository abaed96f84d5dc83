{{- if and (eq .Values.tier "cluster") .Values.shard.scaleIn.policy }}
{{- $full := include "flotilla.fullname" . }}
{{- $set := printf "%s-shard" $full }}
{{- $policy := include "flotilla.scaleInPolicy" . }}
# Rejects the removal of shard nodes that store data: by a change of the StatefulSet, or by a new one that adopts the pods. As
# installed, it rejects nothing, so a failed first installation can be corrected. Once the cluster exists, it adds a validation with
# the minimum number of shard nodes without data loss, and updates it. An upgrade keeps it, because the chart defines no validations.
#
# The policy has no parameters: Kubernetes does not watch ConfigMaps reliably for policies (kubernetes issues 130887 and 133827).
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: shard
spec:
  failurePolicy: Fail
  matchConstraints: {{- include "flotilla.scaleInMatch" . | nindent 4 }}
  variables:
    - name: wanted
      expression: "has(object.spec.replicas) ? object.spec.replicas : 0"
    - name: present
      expression: "oldObject != null && has(oldObject.spec.replicas) ? oldObject.spec.replicas : 0"
  # Kubernetes requires a validation or an audit annotation.
  auditAnnotations:
    - key: shard-nodes
      valueExpression: "string(variables.present) + ' to ' + string(variables.wanted)"
---
# The pods can change the policy, but not this binding, which restricts it to their own StatefulSet.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: shard
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
  matchResources: {{- include "flotilla.scaleInMatch" . | nindent 4 }}
---
# Lets the shard nodes change this policy, and nothing else.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $policy }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
rules:
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingadmissionpolicies]
    resourceNames: [{{ $policy }}]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $policy }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "flotilla.serviceAccount" . }}, namespace: {{ .Release.Namespace }}}
{{- end }}

{{/* Changes of the shard nodes' StatefulSet. The rule contains its name, so Kubernetes never evaluates the policy for other sets. */}}
{{- define "flotilla.scaleInMatch" -}}
namespaceSelector:
  matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace }}}
resourceRules:
  - apiGroups: [apps]
    apiVersions: [v1]
    operations: [CREATE, UPDATE]
    resources: [statefulsets, statefulsets/scale]
    resourceNames: [{{ include "flotilla.fullname" . }}-shard]
{{- end -}}
