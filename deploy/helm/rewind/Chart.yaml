apiVersion: v2
name: rewind
description: A replicated, partitioned event store
type: application
version: 0.15.0
appVersion: 0.15.0
# The jobs need `podFailurePolicy`, and a pod whose claim was deleted needs a new one.
kubeVersion: ">=1.28.0-0"
keywords: [event sourcing, event store, raft]
annotations:
  licenses: Apache-2.0
