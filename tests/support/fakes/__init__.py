"""Stand-ins for what the code under test talks to: a cluster, a network link, S3 and Kubernetes."""
