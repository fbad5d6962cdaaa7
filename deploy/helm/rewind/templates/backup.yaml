{{- /* The pod of a backup or a verification. Takes a list: the root, the container's name, and its command. */}}
{{- define "rewind.backupPod" }}
{{- $root := index . 0 }}{{ $own := $root.Values.backup -}}
metadata:
  # Not the nodes' label, which their service and their disruption budget select.
  {{- include "rewind.podMetadata" (list $root "backup" $own) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- with $own.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  automountServiceAccountToken: false
  {{- include "rewind.podSettings" (list $root $own) | nindent 2 }}
  {{- with $own.affinity }}
  affinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: {{ index . 1 }}
      {{- include "rewind.containerSettings" (list $root (include "rewind.image" $root) $own.resources) | nindent 6 }}
      command: {{ index . 2 | toJson }}
      env:
        - {name: REWIND_CREDENTIALS, value: /etc/rewind-backup/user/backup.rewind}
        - {name: REWIND_BACKUP_KEY, value: /etc/rewind-backup/key/backup.key}
      {{- with $own.envSecret }}
      envFrom:
        - secretRef: {name: {{ quote . }}}
      {{- end }}
      volumeMounts:
        - {name: backup-key, mountPath: /etc/rewind-backup/key, readOnly: true}
        - {name: backup-user, mountPath: /etc/rewind-backup/user, readOnly: true}
        {{- with $own.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: backup-key
      secret: {secretName: {{ quote $own.keySecret }}, defaultMode: 0440}
    - name: backup-user
      secret: {secretName: {{ include "rewind.fullname" $root }}-backup-user, defaultMode: 0440}
    {{- with $own.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{- if and .Values.backup.enabled (not .Values.restore.follow) }}
{{- $name := printf "%s-backup" (include "rewind.fullname" .) }}
{{- $own := .Values.backup }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  {{- include "rewind.metadata" (list . "backup") | nindent 2 }}
spec:
  schedule: {{ $own.schedule | quote }}
  suspend: {{ not (int .Values.replicas) }}
  # The runs that fall due during a full backup are skipped.
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 300
  jobTemplate:
    metadata:
      labels: {{- include "rewind.podLabels" (list . "backup" $own.podLabels) | nindent 8 }}
    spec:
      # The next run is the retry.
      backoffLimit: 0
      # Without a limit, a pod that cannot start, as with a wrong image, would block all later runs. To end it sooner,
      # delete its job. The next run resumes a full backup, but the verification of a chain before pruning starts over,
      # so raise the limit if `rewind backup verify` takes over half of it.
      activeDeadlineSeconds: {{ int $own.activeDeadlineSeconds }}
      template:
        {{- $command := concat (list "rewind" "backup" "run" $own.url "--keep" $own.keep) ($own.extraArgs | default list) }}
        {{- include "rewind.backupPod" (list . "backup" $command) | nindent 8 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-verify
  {{- include "rewind.metadata" (list . "backup") | nindent 2 }}
spec:
  schedule: {{ $own.verifySchedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- include "rewind.podLabels" (list . "backup" $own.podLabels) | nindent 8 }}
    spec:
      # The next run is a week away, so an eviction or an outage gets one retry. Damage fails both attempts.
      backoffLimit: 1
      # A pod that cannot start must not block next week's run.
      activeDeadlineSeconds: 518400
      template:
        {{- include "rewind.backupPod" (list . "verify" (list "rewind" "backup" "verify" $own.url)) | nindent 8 }}
{{- end }}
