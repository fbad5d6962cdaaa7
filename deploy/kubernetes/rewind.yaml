# Three nodes with a cluster key, on three machines of a Kubernetes cluster. Build ../container/Dockerfile, push the
# image to your registry, and set `image:` below. Then, in this folder, for kubectl's current namespace:
#
#     rewind-node key ~/cluster.key
#     kubectl create secret generic rewind --from-file ~/cluster.key
#     kubectl apply --filename rewind.yaml
#     kubectl wait statefulset/rewind --for=jsonpath={.status.readyReplicas}=3 --timeout=10m
#     kubectl exec rewind-0 -- rewind status
#
# Create a user for your application, and a secret with its credentials file to mount and name in REWIND_CREDENTIALS:
#
#     kubectl exec rewind-0 -- rewind user add shop --read default --append default
#     kubectl exec rewind-0 -- cat shop.rewind | kubectl create secret generic shop --from-file shop.rewind=/dev/stdin
#
# A change to the pods, such as a new image, takes effect with ./restart.sh.
# docs/operate/install.md says how to scale and upgrade.
apiVersion: v1
kind: Service
metadata:
  name: rewind
  labels: {app.kubernetes.io/name: rewind}
spec:
  # Headless, because clients connect to each node directly.
  clusterIP: None
  # Nodes must resolve each other before they can become ready.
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
  # One at any cluster size, because any two nodes may hold two of a partition's three replicas. The budget applies to
  # evictions, such as `kubectl drain`, and counts a pod as available once it is ready, which means caught up.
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
  # The first node cannot become ready until the others run.
  podManagementPolicy: Parallel
  # No rolling update: with `Parallel`, most versions of Kubernetes delete the last pod even while another is down,
  # which costs partitions their majority. Updates also ignore the disruption budget. Use restart.sh instead.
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
      # Remove `affinity` to try this on a single machine.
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
          image: registry.example/rewind:0.5.0
          env:
            - name: REWIND_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: "rewind.$(NAMESPACE).svc"}
            - {name: REWIND_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7070"}
            - {name: REWIND_PEER_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7071"}
            - {name: REWIND_HTTP_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7072"}
            # These three bootstrap the cluster. Further pods join through them.
            - {name: REWIND_SEEDS, value: "rewind-0.$(DOMAIN):7071,rewind-1.$(DOMAIN):7071,rewind-2.$(DOMAIN):7071"}
            - {name: REWIND_LOG_FORMAT, value: json}
            # For IPv6-only pods:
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
          # Readiness routes no traffic here. It feeds the disruption budget, which must see a failure immediately.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1
          # No limits: a CPU-throttled leader misses heartbeats, and spare memory serves as page cache.
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rewind}
            # The whole directory, because a file mounted with `subPath` is not updated when the secret changes.
            - {name: key, mountPath: /etc/rewind, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: key
          secret: {secretName: rewind, defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
  volumeClaimTemplates:
    # The default storage class must provide block devices or local disks. LMDB does not support NFS and the like.
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
