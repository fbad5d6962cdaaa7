# The site's configuration. build.py copies this folder to build/docs, and all paths are relative to that.
site_name: Rewind
site_description: A replicated, partitioned event store in Python
docs_dir: pages
use_directory_urls: false
extra_css: [tables.css]

theme:
  font: false # The site loads nothing from other hosts.
  icon:
    logo: lucide/rewind
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, toc.follow]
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
            docstring_style: google
            extensions: [doctests.py]
            filters: ["!^_", "!^(begin|fire_due|open_context|logger|removes_events|[A-Z_]+_US)$"]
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
      - Build an application:
          - develop/connecting.md
          - develop/events.md
          - develop/commands.md
          - develop/projections.md
          - develop/testing.md
          - develop/deploying.md
      - When you need it:
          - develop/timers.md
          - develop/reactors.md
          - develop/effects.md
          - develop/groups.md
          - develop/tags.md
          - develop/sql.md
      - Delete data:
          - develop/deletion.md
          - develop/forgetting.md
      - The low-level API:
          - develop/append-and-read.md
          - develop/idempotency.md
          - develop/subscriptions.md
      - Frameworks and languages:
          - develop/frameworks.md
          - develop/eventsourcing.md
          - develop/typescript.md
          - develop/http.md
  - Operate:
      - Run a cluster:
          - operate/sizing.md
          - operate/install.md
          - operate/security.md
          - operate/backup.md
          - operate/monitoring.md
          - operate/nodes.md
          - operate/regions.md
          - operate/upgrading.md
      - As needed:
          - operate/kubernetes.md
          - operate/gateway.md
          - operate/load-testing.md
      - When something fails:
          - operate/runbook.md
          - operate/disk-space.md
          - operate/restore.md
          - operate/recovery.md
          - operate/after-restore.md
      - Migration and tenants:
          - operate/sharing.md
          - operate/moving.md
          - operate/standby.md
          - operate/copying.md
  - Reference:
      - reference/api.md
      - reference/http-api.md
      - reference/guarantees.md
      - reference/compatibility.md
      - reference/command-line.md
      - reference/all-commands.md
      - reference/import-export.md
      - reference/configuration.md
      - reference/options.md
      - reference/metrics.md
      - reference/alerts.md
      - reference/glossary.md
      - source/client/examples/README.md
      - Changelog: source/CHANGELOG.md
  - Performance:
      - performance/index.md
