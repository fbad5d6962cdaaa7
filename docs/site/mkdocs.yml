# The site's configuration. build.py copies this folder to build/docs, and all paths are relative to that.
site_name: Rewind
site_description: A replicated, partitioned event store in Python
docs_dir: pages
use_directory_urls: false

theme:
  font: false # The site loads nothing from other hosts.
  icon:
    logo: lucide/rewind
  features: [content.code.copy, navigation.footer, navigation.tabs, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to light mode }

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc: { permalink: true, toc_depth: 3 }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../../client, ../../cluster, ../../node]
          options:
            docstring_style: null
            extensions: [doctests.py]
            filters: ["!^_", "!^(begin|open_context|logger|removes_events|[A-Z_]+_US)$"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            preload_modules: [rewind_cluster]
            separate_signature: true
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Start:
      - Overview: index.md
      - Tutorial: tutorial.md
      - concepts.md
      - reference/comparison.md
  - Develop:
      - develop/append-and-read.md
      - develop/connecting.md
      - develop/events.md
      - develop/commands.md
      - develop/projections.md
      - develop/django.md
      - develop/sqlalchemy.md
      - develop/timers.md
      - develop/reactors.md
      - develop/subscriptions.md
      - develop/groups.md
      - develop/order.md
      - develop/tags.md
      - develop/idempotency.md
      - develop/deletion.md
      - develop/forgetting.md
      - develop/long-streams.md
      - develop/sql.md
      - develop/testing.md
      - develop/deploying.md
      - develop/recipes.md
      - develop/typescript.md
      - develop/http.md
      - develop/http-groups.md
      - develop/push.md
      - develop/eventsourcing.md
  - Operate:
      - operate/install.md
      - operate/kubernetes.md
      - operate/manifests.md
      - operate/sizing.md
      - operate/load-testing.md
      - operate/security.md
      - operate/sharing.md
      - operate/key-rotation.md
      - operate/gateway.md
      - operate/health.md
      - operate/monitoring.md
      - operate/dashboard.md
      - operate/nodes.md
      - operate/upgrading.md
      - operate/disk-space.md
      - operate/backup.md
      - operate/s3.md
      - operate/restore.md
      - operate/standby.md
      - operate/more-partitions.md
      - operate/moving.md
      - operate/recovery.md
      - operate/runbook.md
  - Reference:
      - reference/api.md
      - reference/guarantees.md
      - reference/deleted-events.md
      - reference/edge-cases.md
      - reference/command-line.md
      - reference/all-commands.md
      - reference/import-export.md
      - reference/configuration.md
      - reference/glossary.md
      - Changelog: source/CHANGELOG.md
  - Performance:
      - performance/index.md
      - performance/other-stores.md
      - performance/scale-out.md
      - performance/costs.md
      - performance/large-store.md
      - performance/growth.md
  - Internals:
      - internals/index.md
      - internals/node.md
      - internals/compaction.md
      - internals/lineage.md
      - internals/page-cache.md
      - internals/partitions.md
      - internals/repair.md
      - internals/reverts.md
      - internals/split.md
      - internals/storage.md
      - internals/supervision.md
      - internals/tags.md
      - internals/limits.md
      - internals/timestamps.md
      - internals/cluster.md
      - internals/backup-format.md
      - internals/client-protocol.md
      - internals/log.md
      - internals/peer-protocol.md
      - internals/placement.md
      - internals/protocol.md
      - internals/raft.md
      - internals/terms.md
      - internals/client.md
      - internals/backup-runs.md
      - internals/bench.md
      - internals/consumers.md
