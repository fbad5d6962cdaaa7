# Three nodes with a key, on three machines of a Kubernetes cluster. Build the image of ../container/Dockerfile, push it
# to your registry, and write its name behind `image:` below. Then, in this folder, for kubectl's current namespace:
#
#     rewind-node key ~/cluster.key
#     kubectl create secret generic rewind --from-file ~/cluster.key
#     kubectl apply --filename rewind.yaml
#     kubectl wait statefulset/rewind --for=jsonpath={.status.readyReplicas}=3 --timeout=10m
#     kubectl exec rewind-0 -- rewind status
#
# An application gets a user, and a secret with its file, which it mounts and names in REWIND_CREDENTIALS:
#
#     kubectl exec rewind-0 -- rewind user add shop --read default --append default
#     kubectl exec rewind-0 -- cat shop.rewind | kubectl create secret generic shop --from-file shop.rewind=/dev/stdin
#
# A change to the pods, such as a new image, takes effect with ./restart.sh.
# ../README.md says how to grow, shrink and upgrade.
apiVersion: v1
kind: Service
metadata:
  name: rewind
  labels: {app.kubernetes.io/name: rewind}
spec:
  # Clients talk to each node, so there is a name for each pod and no balancer.
  clusterIP: None
  # Nodes are ready once they have found each other, by these names.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: rewind}
  ports:
    - {name: clients, port: 7070}
    - {name: peers, port: 7071}
    - {name: http, port: 7072}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rewind
  labels: {app.kubernetes.io/name: rewind}
spec:
  # However many nodes there are: any two may hold two of a partition's three replicas. The budget holds for
  # evictions, as by `kubectl drain`, and counts a pod as available once it is ready: when it has caught up.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: rewind}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rewind
  labels: {app.kubernetes.io/name: rewind}
spec:
  replicas: 3
  serviceName: rewind
  # The first node is not ready before the others run.
  podManagementPolicy: Parallel
  # No rolling update: with `Parallel`, most versions of Kubernetes delete the last pod even while another is down,
  # which costs partitions their majority. Updates ignore the disruption budget, too. restart.sh asks the cluster.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: rewind}
  template:
    metadata:
      labels: {app.kubernetes.io/name: rewind}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Take `affinity` out to try it on a single machine.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: rewind}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rewind}
      containers:
        - name: node
          image: registry.example/rewind:0.3.0
          env:
            - name: REWIND_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: "rewind.$(NAMESPACE).svc"}
            - {name: REWIND_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7070"}
            - {name: REWIND_PEER_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7071"}
            - {name: REWIND_HTTP_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7072"}
            # These three found the cluster. Further pods join through them.
            - {name: REWIND_SEEDS, value: "rewind-0.$(DOMAIN):7071,rewind-1.$(DOMAIN):7071,rewind-2.$(DOMAIN):7071"}
            - {name: REWIND_LOG_FORMAT, value: json}
            # Where pods have IPv6 addresses only:
            #- {name: REWIND_LISTEN, value: "[::]:7070"}
            #- {name: REWIND_PEER_LISTEN, value: "[::]:7071"}
            #- {name: REWIND_HTTP_LISTEN, value: "[::]:7072"}
            # For `rewind` in a node's pod.
            - {name: REWIND_SERVERS, value: "rewind-0.$(DOMAIN):7070,rewind-1.$(DOMAIN):7070,rewind-2.$(DOMAIN):7070"}
            - {name: REWIND_CREDENTIALS, value: /etc/rewind/cluster.key}
          ports:
            - {name: clients, containerPort: 7070}
            - {name: peers, containerPort: 7071}
            - {name: http, containerPort: 7072}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Readiness routes no traffic here. It feeds the disruption budget, which must learn of trouble at once.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1
          # No limits: a leader that is throttled misses its heartbeats, and spare memory caches the store.
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rewind}
            # The whole folder: a file that is mounted by `subPath` does not follow a change of the secret.
            - {name: key, mountPath: /etc/rewind, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: key
          secret: {secretName: rewind, defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
  volumeClaimTemplates:
    # The default storage class must give block devices or local disks. LMDB rules out NFS and the like.
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
