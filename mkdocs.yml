site_name: kvorum
site_dir: build/docs
strict: true
# Links then also work when the site is opened from the file system.
use_directory_urls: false

theme:
  name: readthedocs
  highlightjs: false

extra_css:
  - site.css

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

hooks:
  - tools/docs/hooks.py

markdown_extensions:
  - pymdownx.superfences

plugins:
  - search

nav:
  - Home: index.md
  - Guide:
      - guide/install.md
      - guide/tutorial.md
      - guide/comparison.md
      - guide/client.md
      - guide/data-model.md
      - guide/values.md
      - guide/locks.md
      - guide/queues.md
      - guide/coordination.md
      - guide/transactions.md
      - guide/watches.md
      - guide/testing.md
      - guide/django.md
      - guide/moving-keys.md
      - guide/undo.md
      - guide/observability.md
      - guide/http.md
      - guide/other-languages.md
      - guide/from-etcd.md
  - Operations:
      - operate/deploy.md
      - operate/kubernetes.md
      - operate/sizing.md
      - operate/cluster.md
      - operate/security.md
      - operate/monitoring.md
      - operate/backup.md
      - operate/upgrades.md
      - operate/troubleshooting.md
      - operate/repair.md
      - operate/partitions.md
      - operate/discovery.md
      - operate/configuration.md
  - Reference:
      - Python SDK:
          - reference/sdk.md
          - reference/sdk/client.md
          - reference/sdk/keys.md
          - reference/sdk/transactions.md
          - reference/sdk/coordination.md
          - reference/sdk/watches.md
          - reference/sdk/values.md
          - reference/sdk/errors.md
          - reference/sdk/testing.md
          - reference/sdk/administration.md
      - reference/cli.md
      - reference/errors.md
      - reference/etcd.md
      - reference/wire.md
      - reference/storage.md
      - reference/consensus.md
  - Development:
      - develop/architecture.md
      - develop/design.md
      - develop/testing.md
      - develop/reliability.md
      - develop/benchmarks.md
      - develop/glossary.md
