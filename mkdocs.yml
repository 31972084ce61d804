site_name: kvorum
site_dir: build/docs
strict: true
# Links then also work when the site is opened from the file system.
use_directory_urls: false

theme:
  name: readthedocs
  highlightjs: false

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
  - mkdocstrings:
      handlers:
        python:
          paths: [client]
          options:
            allow_inspection: false
            docstring_style: google
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false
            docstring_section_style: list
            extensions: [tools/docs/blocking_members.py]
            filters: ["!^_(?!_version__$)"]
            inherited_members: true
            merge_init_into_class: true
            show_bases: false
            show_if_no_docstring: true
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false

nav:
  - Home: index.md
  - Guide:
      - guide/data-model.md
      - guide/client.md
      - guide/values.md
      - guide/transactions.md
      - guide/watches.md
      - guide/coordination.md
      - guide/testing.md
      - guide/moving-keys.md
      - guide/undo.md
      - guide/observability.md
      - guide/http.md
      - guide/other-languages.md
      - guide/from-etcd.md
  - Operations:
      - operate/deploy.md
      - operate/kubernetes.md
      - operate/cluster.md
      - operate/configuration.md
      - operate/partitions.md
      - operate/discovery.md
      - operate/security.md
      - operate/monitoring.md
      - operate/backup-and-repair.md
      - operate/upgrades.md
      - operate/sizing.md
      - operate/disk-space.md
      - operate/troubleshooting.md
  - Reference:
      - reference/sdk.md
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
