# A backup every five minutes, and a weekly verification, for the cluster of rewind.yaml. Write the bucket's variables,
# such as AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, into ~/s3.env, and set `image:` and the repository
# below, twice each. Then, in this folder:
#
#     rewind-node key ~/backup.key
#     kubectl exec rewind-0 -- rewind user add backup --backup
#     kubectl exec rewind-0 -- cat backup.rewind > ~/backup.rewind
#     kubectl create secret generic rewind-backup-key --from-file ~/backup.key
#     kubectl create secret generic rewind-backup-user --from-file ~/backup.rewind
#     kubectl create secret generic rewind-s3 --from-env-file ~/s3.env
#     kubectl apply --filename backup.yaml
#     kubectl create job first-backup --from cronjob/rewind-backup
#
# Keep copies of backup.key, backup.rewind, s3.env and cluster.key outside Kubernetes: ../RESTORE.md needs them.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: rewind-backup
  labels: {app.kubernetes.io/name: rewind-backup}
spec:
  schedule: "*/5 * * * *"
  # A full backup may take hours, so there is no time limit, and the runs that fall due meanwhile are skipped.
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 300
  jobTemplate:
    spec:
      # The next run is the retry.
      backoffLimit: 0
      template:
        metadata:
          # Not the nodes' label, which their service and their disruption budget select.
          labels: {app.kubernetes.io/name: rewind-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: registry.example/rewind:0.4.0
              command: [rewind, backup, run, "s3://BUCKET/PREFIX", --keep, 14d]
              env:
                - {name: REWIND_CREDENTIALS, value: /etc/rewind-backup/user/backup.rewind}
                - {name: REWIND_BACKUP_KEY, value: /etc/rewind-backup/key/backup.key}
              envFrom:
                - secretRef: {name: rewind-s3}
              resources:
                requests: {cpu: 250m, memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backup-key, mountPath: /etc/rewind-backup/key, readOnly: true}
                - {name: backup-user, mountPath: /etc/rewind-backup/user, readOnly: true}
          volumes:
            - name: backup-key
              secret: {secretName: rewind-backup-key, defaultMode: 0440}
            - name: backup-user
              secret: {secretName: rewind-backup-user, defaultMode: 0440}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: rewind-backup-verify
  labels: {app.kubernetes.io/name: rewind-backup}
spec:
  schedule: "17 3 * * 0"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The job fails if it finds damage, and a retry would only read every byte again.
      backoffLimit: 0
      template:
        metadata:
          labels: {app.kubernetes.io/name: rewind-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: verify
              image: registry.example/rewind:0.4.0
              command: [rewind, backup, verify, "s3://BUCKET/PREFIX"]
              env:
                - {name: REWIND_BACKUP_KEY, value: /etc/rewind-backup/key/backup.key}
              envFrom:
                - secretRef: {name: rewind-s3}
              resources:
                requests: {cpu: 250m, memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backup-key, mountPath: /etc/rewind-backup/key, readOnly: true}
          volumes:
            - name: backup-key
              secret: {secretName: rewind-backup-key, defaultMode: 0440}
