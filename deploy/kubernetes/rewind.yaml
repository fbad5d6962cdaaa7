# Three nodes with a cluster key, on three machines of a Kubernetes cluster, without Helm. Build ../container/Dockerfile,
# push the image to your registry, and set `image:` below. Then, in this folder, for kubectl's current namespace:
#
#     rewind-node key ~/cluster.key
#     kubectl create secret generic rewind --from-file ~/cluster.key
#     kubectl apply --filename rewind.yaml
#     kubectl wait statefulset/rewind --for=jsonpath={.status.readyReplicas}=3 --timeout=10m
#     kubectl create configmap rewind-state --from-literal bootstrap=never
#     kubectl exec rewind-0 -- rewind status
#
# With that ConfigMap, pods that have lost all volumes wait for a restore, and do not create an empty cluster.
#
# Create a user for your application, and a secret with its credentials file to mount and name in REWIND_CREDENTIALS:
#
#     kubectl exec rewind-0 -- rewind user add shop --read default --append default
#     kubectl exec rewind-0 -- cat shop.rewind | kubectl create secret generic shop --from-file shop.rewind=/dev/stdin
#
# A change to the pods, such as a new image, takes effect with ./restart.sh.
# README.md says how to scale and upgrade.
#
# The rest of this file is rendered from the Helm chart, by deploy/helm/render.py.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rewind
  labels:
    app.kubernetes.io/name: rewind
spec:
  # One at any cluster size, because any two nodes may hold two of a partition's three replicas. The budget applies to
  # evictions, such as `kubectl drain`, and counts a pod as available once it is ready, which means caught up.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: rewind}
---
apiVersion: v1
kind: Service
metadata:
  name: rewind
  labels:
    app.kubernetes.io/name: rewind
spec:
  # Headless, because clients connect to each node directly.
  clusterIP: None
  # Nodes must resolve each other before they can become ready, and clients must find them when a machine is lost.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: rewind}
  ports:
    - {name: clients, port: 7070}
    - {name: peers, port: 7071}
    - {name: http, port: 7072}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rewind
  labels:
    app.kubernetes.io/name: rewind
spec:
  replicas: 3
  serviceName: rewind
  # The first node cannot become ready until the others run.
  podManagementPolicy: Parallel
  # No rolling update: with `Parallel`, most versions of Kubernetes delete the last pod even while another is down,
  # which costs partitions their majority. Updates also ignore the disruption budget.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: rewind}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: rewind
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      # Each node needs a machine of its own to survive the loss of one.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/name: rewind
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rewind}
      containers:
        - name: node
          image: registry.example/rewind:0.15.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          env:
            - name: REWIND_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DOMAIN, value: "rewind.$(NAMESPACE).svc"}
            - {name: REWIND_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7070"}
            - {name: REWIND_PEER_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7071"}
            - {name: REWIND_HTTP_ADVERTISE, value: "$(REWIND_NAME).$(DOMAIN):7072"}
            # These bootstrap the cluster. Further pods join through them.
            - {name: REWIND_SEEDS, value: "rewind-0.$(DOMAIN):7071,rewind-1.$(DOMAIN):7071,rewind-2.$(DOMAIN):7071"}
            # `never` once the cluster exists, so that pods that have lost all volumes wait for a restore.
            - name: REWIND_BOOTSTRAP
              valueFrom: {configMapKeyRef: {name: rewind-state, key: bootstrap, optional: true}}
            # Set while an upgrade starts a cluster again that a switch had replaced.
            - name: REWIND_ORIGINAL
              valueFrom: {configMapKeyRef: {name: rewind-state, key: original, optional: true}}
            # Kubernetes would restart a removed node for ever if it exited.
            - {name: REWIND_WAIT_WHEN_REMOVED, value: "true"}
            # Kubernetes copies this label from the machine since 1.35. Without it the node has no zone.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - {name: REWIND_LABEL, value: "zone=$(ZONE)"}
            - {name: REWIND_LOG_FORMAT, value: json}
            # For IPv6-only pods:
            #- {name: REWIND_HTTP_LISTEN, value: "[::]:7072"}
            #- {name: REWIND_LISTEN, value: "[::]:7070"}
            #- {name: REWIND_PEER_LISTEN, value: "[::]:7071"}
            # For `rewind` in a node's pod.
            - {name: REWIND_SERVERS, value: "rewind-0.$(DOMAIN):7070,rewind-1.$(DOMAIN):7070,rewind-2.$(DOMAIN):7070"}
            - {name: REWIND_CREDENTIALS, value: /etc/rewind/cluster.key}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rewind}
            # The whole directory, because a file mounted with `subPath` is not updated when the secret changes.
            - {name: key, mountPath: /etc/rewind, readOnly: true}
            - {name: tmp, mountPath: /tmp}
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
          # Readiness routes no traffic here. It feeds the disruption budget. The pod of a lost machine counts as ready
          # for most of a minute, so with `peers` the other pods report the loss, by not being ready meanwhile.
          readinessProbe:
            httpGet: {path: "/readyz?peers", port: http}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 1
      volumes:
        - name: key
          secret: {secretName: "rewind", defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
  volumeClaimTemplates:
    # The storage class must provide block devices or local disks. LMDB does not support NFS and the like.
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
