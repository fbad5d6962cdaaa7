#!/usr/bin/env bash
# Rolling restart of the pods of rewind.yaml in kubectl's current namespace: one at a time, and only while the cluster
# is healthy. Run it after `kubectl apply` has changed the pod template, which restarts nothing by itself.
#
# It exits with code 1 if a wait takes longer than TIMEOUT_S seconds. It is safe to run again at any time.
set -euo pipefail

readonly timeout_s="${TIMEOUT_S:-1800}"

# Waits until a pod is ready, which means that its node has caught up, and the cluster is healthy.
wait_until_well() {
    local deadline=$((SECONDS + timeout_s)) output
    # Plain `status`, because a pod may still run a version without `--check`.
    until output=$(kubectl wait "$1" --for=condition=Ready --timeout=10s 2>&1) &&
        output=$(kubectl exec "$1" -- rewind status 2>&1) && grep -q '^all is well' <<<"$output"; do
        if ((SECONDS >= deadline)); then
            printf '%s\n' "$output" "not well after $timeout_s s, so no further pod is restarted" >&2
            exit 1
        fi
        sleep 2
    done
}

pods=$(kubectl get pods --selector app.kubernetes.io/name=rewind --output name)
: "${pods:?there are no pods of Rewind in this namespace}"
for pod in $pods; do
    wait_until_well "$pod"
done
for pod in $pods; do
    kubectl delete "$pod"
    wait_until_well "$pod"
done
