# A patch for the StatefulSet of rewind.yaml: each pod runs `rewind-node recover` before its node starts.
# docs/operate/recovery.md explains the options. Set `image:` and `command:` below, and list all pods in REWIND_SEEDS.
# After a rollback, give --snapshot-time and a quoted time in place of --lost, and delete no claim.
#
# First scale your applications to zero, and suspend whatever would scale them up again. Otherwise their effects run as
# soon as the cluster is back.
#
# HERE rewind-0 HAS SURVIVED. If it is another pod, change the names in the commands and in --lost: deleting the
# survivor's claim destroys the last copy. Take the cluster's ID from the first line of the status, which needs no
# majority. Then stop all pods, and delete the claims of the lost volumes. A pod on a machine that is off for good
# ends only after `kubectl delete node MACHINE`.
#
#     kubectl exec rewind-0 -- rewind status
#     kubectl scale statefulset/rewind --replicas 0 &&
#         kubectl wait pod --selector app.kubernetes.io/name=rewind --for=delete --timeout=10m &&
#         kubectl delete pvc data-rewind-1 data-rewind-2
#
# Take a snapshot of the surviving volumes. Then run this in this folder. Repeat `kubectl logs` if the pod has not
# started yet, and keep its output. If that shows an error, correct this file and start over at `--replicas 0`, because
# existing pods ignore a patch.
#
#     kubectl patch statefulset/rewind --patch-file recover.yaml
#     kubectl scale statefulset/rewind --replicas 3
#     kubectl logs rewind-0 --container recover --follow
#
# Before the second of these commands, follow docs/operate/after-restore.md. Removed users may be valid again, and the
# status waits until retentions and reactors are confirmed.
#
#     kubectl wait statefulset/rewind --for=jsonpath={.status.readyReplicas}=3 --timeout=24h
#     kubectl exec rewind-0 -- rewind status --wait
#
# From then on the init container does nothing, so a pod may restart. Remove it; this restarts no pod:
#
#     kubectl patch statefulset/rewind --type json \
#         --patch '[{"op": "remove", "path": "/spec/template/spec/initContainers"}]'
#
# The rest of this file is rendered from the Helm chart, by deploy/helm/render.py.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: rewind}
spec:
  template:
    spec:
      initContainers:
      - name: recover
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
        command: [rewind-node, recover, --cluster, CLUSTER-ID, --lost, 'rewind-1,rewind-2']
        volumeMounts:
        - {name: data, mountPath: /var/lib/rewind}
      containers:
      - name: node
        env:
        - name: NAMESPACE
          valueFrom:
            fieldRef: {fieldPath: metadata.namespace}
        - {name: DOMAIN, value: rewind.$(NAMESPACE).svc}
        - {name: REWIND_SEEDS, value: 'rewind-0.$(DOMAIN):7071,rewind-1.$(DOMAIN):7071,rewind-2.$(DOMAIN):7071'}
