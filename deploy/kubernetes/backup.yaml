# A backup every five minutes, and a weekly verification, for the cluster of rewind.yaml. Write the bucket's variables,
# which ../systemd/backup.env lists, into ~/s3.env, and set `image:` and the repository below, twice each. Then, in this
# folder:
#
#     umask 077
#     rewind-node key ~/backup.key
#     kubectl exec rewind-0 -- rewind user add backup --backup
#     kubectl exec rewind-0 -- cat backup.rewind > ~/backup.rewind
#     kubectl create secret generic rewind-backup-key --from-file ~/backup.key
#     kubectl create secret generic rewind-backup-user --from-file ~/backup.rewind
#     kubectl create secret generic rewind-s3 --from-env-file ~/s3.env
#     kubectl apply --filename backup.yaml
#     kubectl create job first-backup --from cronjob/rewind-backup
#     kubectl exec rewind-0 -- rewind settings backup-max-age 1h
#
# With that setting, an alert says within an hour if the backups stop. Keep copies of backup.key, backup.rewind,
# s3.env and cluster.key outside Kubernetes: docs/operate/restore.md needs them.
#
# The rest of this file is rendered from the Helm chart, by deploy/helm/render.py.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: rewind-backup
  labels:
    app.kubernetes.io/name: rewind-backup
spec:
  schedule: "*/5 * * * *"
  suspend: false
  # The runs that fall due during a full backup are skipped.
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 300
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/name: rewind-backup
    spec:
      # The next run is the retry.
      backoffLimit: 0
      # Without a limit, a pod that cannot start, as with a wrong image, would block all later runs. To end it sooner,
      # delete its job. The next run resumes a full backup, but the verification of a chain before pruning starts over,
      # so raise the limit if `rewind backup verify` takes over half of it.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          # Not the nodes' label, which their service and their disruption budget select.
          labels:
            app.kubernetes.io/name: rewind-backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: registry.example/rewind:0.15.0
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              resources:
                requests:
                  cpu: 250m
                  memory: 512Mi
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              command: ["rewind","backup","run","s3://BUCKET/PREFIX","--keep","14d"]
              env:
                - {name: REWIND_CREDENTIALS, value: /etc/rewind-backup/user/backup.rewind}
                - {name: REWIND_BACKUP_KEY, value: /etc/rewind-backup/key/backup.key}
              envFrom:
                - secretRef: {name: "rewind-s3"}
              volumeMounts:
                - {name: backup-key, mountPath: /etc/rewind-backup/key, readOnly: true}
                - {name: backup-user, mountPath: /etc/rewind-backup/user, readOnly: true}
          volumes:
            - name: backup-key
              secret: {secretName: "rewind-backup-key", defaultMode: 0440}
            - name: backup-user
              secret: {secretName: rewind-backup-user, defaultMode: 0440}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: rewind-backup-verify
  labels:
    app.kubernetes.io/name: rewind-backup
spec:
  schedule: "17 3 * * 0"
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/name: rewind-backup
    spec:
      # The next run is a week away, so an eviction or an outage gets one retry. Damage fails both attempts.
      backoffLimit: 1
      # A pod that cannot start must not block next week's run.
      activeDeadlineSeconds: 518400
      template:
        metadata:
          # Not the nodes' label, which their service and their disruption budget select.
          labels:
            app.kubernetes.io/name: rewind-backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: verify
              image: registry.example/rewind:0.15.0
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              resources:
                requests:
                  cpu: 250m
                  memory: 512Mi
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              command: ["rewind","backup","verify","s3://BUCKET/PREFIX"]
              env:
                - {name: REWIND_CREDENTIALS, value: /etc/rewind-backup/user/backup.rewind}
                - {name: REWIND_BACKUP_KEY, value: /etc/rewind-backup/key/backup.key}
              envFrom:
                - secretRef: {name: "rewind-s3"}
              volumeMounts:
                - {name: backup-key, mountPath: /etc/rewind-backup/key, readOnly: true}
                - {name: backup-user, mountPath: /etc/rewind-backup/user, readOnly: true}
          volumes:
            - name: backup-key
              secret: {secretName: "rewind-backup-key", defaultMode: 0440}
            - name: backup-user
              secret: {secretName: rewind-backup-user, defaultMode: 0440}
