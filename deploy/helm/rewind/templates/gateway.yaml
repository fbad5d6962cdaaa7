{{- if and .Values.gateway.enabled (not .Values.restore.follow) }}
{{- $name := printf "%s-gateway" (include "rewind.fullname" .) }}
{{- $own := .Values.gateway }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list . "gateway") | nindent 2 }}
  {{- with ($own.service).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ ($own.service).type | default "ClusterIP" }}
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: https, port: 7073}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list . "gateway") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list . "gateway") | nindent 2 }}
spec:
  {{- /* Without nodes no gateway becomes ready, and --wait would not return. */}}
  replicas: {{ if int .Values.replicas }}{{ int $own.replicas }}{{ else }}0{{ end }}
  {{- /* Otherwise a restart needs room for one more pod, and under a full quota the old ones keep revoked credentials. */}}
  {{- if gt (int $own.replicas) 1 }}
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  {{- end }}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      {{- include "rewind.podMetadata" (list . "gateway" $own) | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      {{- include "rewind.podSettings" (list . $own) | nindent 6 }}
      {{- with $own.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
      containers:
        - name: gateway
          {{- include "rewind.containerSettings" (list . (include "rewind.image" .) $own.resources) | nindent 10 }}
          command:
            - rewind
            - --credentials=/etc/rewind-gateway/user/gateway.rewind
            - gateway
            # IPv6-only pods need [::]:7073.
            - --listen={{ ternary "0.0.0.0" "[::]" (not .Values.ipv6) }}:7073
            - --http-cert=/etc/rewind-gateway/tls/tls.crt
            - --http-key=/etc/rewind-gateway/tls/tls.key
            {{- with $own.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: https, containerPort: 7073}
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            # The service sends new connections to a pod for a moment after its deletion has begun.
            preStop:
              exec: {command: [sleep, "5"]}
          volumeMounts:
            - {name: user, mountPath: /etc/rewind-gateway/user, readOnly: true}
            # The whole directory is mounted, so that the gateway sees a renewed certificate.
            - {name: tls, mountPath: /etc/rewind-gateway/tls, readOnly: true}
      volumes:
        - name: user
          secret: {secretName: {{ $name }}-user, defaultMode: 0440}
        - name: tls
          secret: {secretName: {{ quote $own.tlsSecret }}, defaultMode: 0440}
{{- end }}
