{{- if and (eq .Values.tier "cluster") .Values.shard.scaleIn.policy }}
{{- $full := include "flotilla.fullname" . }}
{{- $policy := printf "%s-%s-downgrade" .Release.Namespace $full }}
# Rejects the downgrades that the chart cannot see: `helm rollback` applies stored objects, and renders no templates. The policy reads
# the annotations of flotilla.versionAnnotations.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace }}}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets]
        resourceNames: [{{ $full }}-shard, {{ $full }}-replica]
  variables:
    - name: wanted
      expression: object.spec.template.spec.containers[0].image.find('[^:]+$')
    - name: present
      expression: oldObject.spec.template.spec.containers[0].image.find('[^:]+$')
    - name: started
      expression: oldObject.metadata.?annotations[?'flotilla/started-versions'].orValue('').split(' ')
    # The annotation is older than the rollout. If more pods are ready than outdated, a pod with the present version has started since.
    - name: isPresentReady
      expression: oldObject.status.?readyReplicas.orValue(0) > oldObject.status.replicas - oldObject.status.?updatedReplicas.orValue(0)
    - name: isDowngrade
      expression: >-
        variables.wanted != variables.present && variables.wanted in variables.started
        && (variables.isPresentReady || variables.started.indexOf(variables.wanted) < size(variables.started) - 1)
  validations:
    - expression: "!variables.isDowngrade || object.metadata.?annotations[?'flotilla/forced-downgrade-from'].orValue('') == variables.present"
      messageExpression: >-
        'refusing the downgrade to ' + variables.wanted + ', because a newer version has opened the data. To stay at '
        + variables.present + ', run helm upgrade with that image. To force the downgrade, run helm upgrade with the older image'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
{{- end }}
