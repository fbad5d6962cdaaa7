# A patch for rewind.yaml: each pod restores a backup before its node starts. README.md has the procedure,
# and kustomization.yaml applies it. Set `image:` as in rewind.yaml. With more than three pods, list all in both
# REWIND_SEEDS. URL, ID and TIME come from the ConfigMap rewind-restore.
#
# Once the new cluster runs, the init container does nothing and needs no bucket, so a pod may restart. But a pod with a
# new volume would be restored again and not start, so remove the patch as soon as all is well.
#
# The rest of this file is rendered from the Helm chart, by deploy/helm/render.py.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: rewind}
spec:
  template:
    spec:
      initContainers:
      - name: restore
        image: registry.example/rewind:0.15.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests: {cpu: '1', memory: 1Gi}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
          readOnlyRootFilesystem: true
        command: [rewind-node, restore, $(URL), --cluster, $(ID), --until, $(TIME)]
        env:
        - name: REWIND_NAME
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        - name: NAMESPACE
          valueFrom:
            fieldRef: {fieldPath: metadata.namespace}
        - {name: DOMAIN, value: rewind.$(NAMESPACE).svc}
        - {name: REWIND_PEER_ADVERTISE, value: '$(REWIND_NAME).$(DOMAIN):7071'}
        - {name: REWIND_SEEDS, value: 'rewind-0.$(DOMAIN):7071,rewind-1.$(DOMAIN):7071,rewind-2.$(DOMAIN):7071'}
        - {name: REWIND_BACKUP_KEY, value: /etc/rewind-backup/key/backup.key}
        envFrom:
        - secretRef: {name: rewind-s3}
        - configMapRef: {name: rewind-restore}
        volumeMounts:
        - {name: backup-key, mountPath: /etc/rewind-backup/key, readOnly: true}
        - {name: data, mountPath: /var/lib/rewind}
      containers:
      - name: node
        env:
        - name: NAMESPACE
          valueFrom:
            fieldRef: {fieldPath: metadata.namespace}
        - {name: DOMAIN, value: rewind.$(NAMESPACE).svc}
        - {name: REWIND_SEEDS, value: 'rewind-0.$(DOMAIN):7071,rewind-1.$(DOMAIN):7071,rewind-2.$(DOMAIN):7071'}
      volumes:
      - name: backup-key
        secret: {secretName: rewind-backup-key, defaultMode: 288}
