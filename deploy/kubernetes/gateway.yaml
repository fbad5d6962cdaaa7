# Two HTTP gateways for the cluster of rewind.yaml, at https://rewind-gateway:7073. Set `image:` below, and get a
# certificate for the name that callers use. Then, in this folder:
#
#     kubectl exec rewind-0 -- rewind user add gateway
#     kubectl exec rewind-0 -- cat gateway.rewind > ~/gateway.rewind
#     kubectl create secret generic rewind-gateway-user --from-file ~/gateway.rewind
#     kubectl create secret tls rewind-gateway-tls --cert ~/gateway-http.crt --key ~/gateway-http.key
#     kubectl apply --filename gateway.yaml
#
# Gateways keep no state, so scale and update them as any deployment. docs/develop/http.md describes the routes.
apiVersion: v1
kind: Service
metadata:
  name: rewind-gateway
  labels: {app.kubernetes.io/name: rewind-gateway}
spec:
  selector: {app.kubernetes.io/name: rewind-gateway}
  ports:
    - {name: https, port: 7073}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rewind-gateway
  labels: {app.kubernetes.io/name: rewind-gateway}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: rewind-gateway}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rewind-gateway
  labels: {app.kubernetes.io/name: rewind-gateway}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: rewind-gateway}
  template:
    metadata:
      labels: {app.kubernetes.io/name: rewind-gateway}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: gateway
          image: registry.example/rewind:0.5.0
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
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            # Subscribers take up to 512 MB (--subscriber-memory), and requests about 1 GiB: see
            # docs/operate/gateway.md.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: user, mountPath: /etc/rewind-gateway/user, readOnly: true}
            # The whole directory is mounted, so that the gateway sees a renewed certificate.
            - {name: tls, mountPath: /etc/rewind-gateway/tls, readOnly: true}
      volumes:
        - name: user
          secret: {secretName: rewind-gateway-user, defaultMode: 0440}
        - name: tls
          secret: {secretName: rewind-gateway-tls, defaultMode: 0440}
