{{- if .Values.networkPolicy.enabled }}
{{- $name := include "rewind.fullname" . }}
{{- $own := .Values.networkPolicy }}
{{- /* A rule with an empty `from` admits everybody, so such a rule is left out. */}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list . "node") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7071}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
    - ports: [{port: 7070}]
      from:
        - podSelector:
            matchExpressions:
              - key: app.kubernetes.io/name
                operator: In
                values: [{{ $name }}, {{ $name }}-gateway, {{ $name }}-backup, {{ $name }}-jobs]
        {{- with $own.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- with $own.http }}
    - ports: [{port: 7072}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- if .Values.gateway.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-gateway
  {{- include "rewind.metadata" (list . "gateway") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}-gateway}
  policyTypes: [Ingress]
  {{- with $own.callers }}
  ingress:
    - ports: [{port: 7073}]
      from: {{- toYaml . | nindent 8 }}
  {{- end }}
{{- end }}
{{- end }}
