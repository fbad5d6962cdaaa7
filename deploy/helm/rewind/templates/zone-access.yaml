{{- if eq .Values.zoneFrom "machine" }}
{{- $name := include "rewind.fullname" . }}
{{- $role := printf "%s:%s" .Release.Namespace $name }}
{{- $labels := omit (include "rewind.metadata" (list . "node") | fromYaml) "namespace" | toYaml }}
{{- if not .Values.serviceAccountName }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list . "node") | nindent 2 }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  {{- $labels | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  {{- $labels | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ .Values.serviceAccountName | default $name | quote }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
