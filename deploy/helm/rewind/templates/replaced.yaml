{{- /*
The old release's part of a switch: a job for each claim, which fails if a client has written after the last backup.
Their weight puts them behind the job `after`, which returns when the nodes have stopped.
*/}}
{{- $name := include "rewind.fullname" . }}
{{- range $number := until (int (.Values.replaced).replicas) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check-stopped-{{ $number }}
  {{- include "rewind.metadata" (list $ "jobs") | nindent 2 }}
  annotations:
    helm.sh/hook: post-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # The pod of a failed job would keep its claim from being deleted.
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      {{- include "rewind.podMetadata" (list $ "jobs" $.Values.jobs) | nindent 6 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- /* The nodes' settings, because it must run where their volumes are. */}}
      {{- include "rewind.podSettings" (list $ $.Values) | nindent 6 }}
      containers:
        - name: check-stopped
          {{- include "rewind.containerSettings" (list $ (include "rewind.image" $) $.Values.resources) | nindent 10 }}
          command: {{ list "rewind-node" "check-stopped" "--cluster" $.Values.replaced.cluster "--until" $.Values.replaced.until | toJson }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rewind}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-{{ $number }}}
{{- end }}
