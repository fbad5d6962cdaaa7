# Two HTTP gateways for the cluster of rewind.yaml, at https://rewind-gateway:7073. Set `image:` below, and get a
# certificate for the name that callers use. Then, in this folder:
#
#     umask 077
#     kubectl exec rewind-0 -- rewind user add gateway
#     kubectl exec rewind-0 -- cat gateway.rewind > ~/gateway.rewind
#     kubectl create secret generic rewind-gateway-user --from-file ~/gateway.rewind
#     kubectl create secret tls rewind-gateway-tls --cert ~/gateway-http.crt --key ~/gateway-http.key
#     kubectl apply --filename gateway.yaml
#
# Gateways keep no state, so scale and update them as any deployment. docs/develop/http.md describes the routes.
#
# The rest of this file is rendered from the Helm chart, by deploy/helm/render.py.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rewind-gateway
  labels:
    app.kubernetes.io/name: rewind-gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: rewind-gateway}
---
apiVersion: v1
kind: Service
metadata:
  name: rewind-gateway
  labels:
    app.kubernetes.io/name: rewind-gateway
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: rewind-gateway}
  ports:
    - {name: https, port: 7073}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rewind-gateway
  labels:
    app.kubernetes.io/name: rewind-gateway
spec:
  replicas: 2
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  selector:
    matchLabels: {app.kubernetes.io/name: rewind-gateway}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: rewind-gateway
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rewind-gateway}
      containers:
        - name: gateway
          image: registry.example/rewind:0.15.0
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command:
            - rewind
            - --credentials=/etc/rewind-gateway/user/gateway.rewind
            - gateway
            # IPv6-only pods need [::]:7073.
            - --listen=0.0.0.0:7073
            - --http-cert=/etc/rewind-gateway/tls/tls.crt
            - --http-key=/etc/rewind-gateway/tls/tls.key
          ports:
            - {name: https, containerPort: 7073}
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            # The service sends new connections to a pod for a moment after its deletion has begun.
            preStop:
              exec: {command: [sleep, "5"]}
          volumeMounts:
            - {name: user, mountPath: /etc/rewind-gateway/user, readOnly: true}
            # The whole directory is mounted, so that the gateway sees a renewed certificate.
            - {name: tls, mountPath: /etc/rewind-gateway/tls, readOnly: true}
      volumes:
        - name: user
          secret: {secretName: rewind-gateway-user, defaultMode: 0440}
        - name: tls
          secret: {secretName: "rewind-gateway-tls", defaultMode: 0440}
