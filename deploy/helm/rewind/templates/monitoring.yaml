{{- $name := include "rewind.fullname" . }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list $ "node" .labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  endpoints:
    - port: http
      {{- with .interval }}
      interval: {{ quote . }}
      {{- end }}
      {{- if and $.Values.http.tlsSecret .tokenSecret }}
      scheme: https
      tlsConfig:
        # All pods have the same certificate, and Prometheus connects to their IP addresses.
        serverName: {{ $name }}-0.{{ $name }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ quote $.Values.http.tlsSecret }}, key: {{ required "monitoring.serviceMonitor.caEntry is required, as in ca.crt" .caEntry | quote }}}
      authorization:
        credentials: {name: {{ quote .tokenSecret }}, key: token}
      {{- end }}
      relabelings:
        # The rules take each job whose name begins with "rewind" for one cluster, and "standby-rewind" for standbys.
        - {action: replace, targetLabel: job, replacement: {{ if $.Values.restore.follow }}standby-{{ end }}rewind/{{ $.Release.Namespace }}/{{ $name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- if .Values.monitoring.rules.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list . "node" .Values.monitoring.rules.labels) | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  {{- include "rewind.metadata" (list . "node" .Values.monitoring.dashboard.labels) | nindent 2 }}
data:
  rewind.json: {{ .Files.Get "files/grafana.json" | toJson }}
{{- end }}
