{{- /*
The pod of `helm test`. It stays until the next test, because `--logs` finds neither a job nor a deleted pod.
It has the jobs' label, which the network policy admits and the nodes' disruption budget does not count.
*/}}
{{- $own := .Values.jobs }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "rewind.fullname" . }}-test
  {{- include "rewind.metadata" (list . "jobs" $own.podLabels) | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with $own.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  {{- include "rewind.podSettings" (list . $own) | nindent 2 }}
  {{- with $own.affinity }}
  affinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: test
      {{- include "rewind.containerSettings" (list . (include "rewind.jobsImage" .) $own.resources) | nindent 6 }}
      command:
        - sh
        - -exc
        - |
          {{- if .Values.restore.follow }}
          echo "the pods are standbys, which take no appends"
          exit 1
          {{- else if int .Values.replicas }}
          rewind context create helm-test
          rewind --context helm-test append "test-$RUN" --type Tested --data "written-by-$RUN"
          rewind --context helm-test --json read "test-$RUN" | grep "written-by-$RUN"
          {{- else }}
          echo "the cluster is stopped, because replicas is 0"
          exit 1
          {{- end }}
      env:
        - name: RUN
          valueFrom: {fieldRef: {fieldPath: metadata.uid}}
        {{- include "rewind.domainEnv" . | nindent 8 }}
        - {name: REWIND_SERVERS, value: "{{ include "rewind.seeds" (list . 7070) }}"}
        - {name: REWIND_CREDENTIALS, value: /etc/rewind/cluster.key}
        - {name: REWIND_TIMEOUT, value: "60"}
      volumeMounts:
        - {name: key, mountPath: /etc/rewind, readOnly: true}
  volumes:
    - name: key
      secret: {secretName: {{ include "rewind.keySecret" . | quote }}, defaultMode: 0440}
