# A patch for the StatefulSet of rewind.yaml: each pod runs `rewind-node recover` before its node starts.
# docs/operate/recovery.md explains the options. Set `image:` and `command:` below, and list all pods in REWIND_SEEDS.
# The cluster's ID is in the line `started` of `kubectl logs` of a surviving pod.
#
# HERE rewind-0 HAS SURVIVED. If it is another pod, change the names in `delete pvc` and in --lost: deleting the
# survivor's claim destroys the last copy. Stop all pods, and delete the claims of the lost volumes:
#
#     kubectl scale statefulset/rewind --replicas 0
#     kubectl wait pod --selector app.kubernetes.io/name=rewind --for=delete --timeout=10m
#     kubectl delete pvc data-rewind-1 data-rewind-2
#
# Take a snapshot of the surviving volumes. Then run this in this folder. Before its last command, do the steps under
# "Afterwards" in docs/operate/recovery.md: removed users may be valid again, and the status may ask for a backup.
#
#     kubectl patch statefulset/rewind --patch-file recover.yaml
#     kubectl scale statefulset/rewind --replicas 3
#     kubectl wait statefulset/rewind --for=jsonpath={.status.readyReplicas}=3 --timeout=24h
#     kubectl exec rewind-0 -- rewind status --wait
#
# From then on the init container does nothing, so a pod may restart. Remove it; this restarts no pod:
#
#     kubectl patch statefulset/rewind --type json \
#         --patch '[{"op": "remove", "path": "/spec/template/spec/initContainers"}]'
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rewind
spec:
  template:
    spec:
      initContainers:
        - name: recover
          image: registry.example/rewind:0.5.0
          # After a rollback, give --snapshot-time and a quoted time in place of --lost, and delete no claim.
          command: [rewind-node, recover, --cluster, "CLUSTER-ID", --lost, "rewind-1,rewind-2"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rewind}
      containers:
        - name: node
          # The seeds must be all pods. A merge can move these entries to the front, so they define what they use.
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: "rewind.$(NAMESPACE).svc"}
            - {name: REWIND_SEEDS, value: "rewind-0.$(DOMAIN):7071,rewind-1.$(DOMAIN):7071,rewind-2.$(DOMAIN):7071"}
