"""The jobs of the Helm chart in `deploy/helm/rewind`, which do what a StatefulSet cannot do safely.

At each installation, upgrade and rollback, `before` runs before Helm changes anything, `users` beside the nodes, and
`after` last. Each may be killed at any moment, and then started again.
"""
