# The manual's site: `make site`. site.py adds the generated pages and the section "Components".
site_name: Murmuration
docs_dir: ..
site_dir: ../../build/site
use_directory_urls: false
extra_css: [wide.css]
hooks: [site.py]
exclude_docs: |
  /tools/
  *.py
  __pycache__/
not_in_nav: /source/
validation: { omitted_files: warn, unrecognized_links: warn, anchors: warn }

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  features: [navigation.tabs, content.code.copy, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

markdown_extensions:
  - pymdownx.superfences
  - pymdownx.highlight
  - toc: { permalink: true }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../..]
          options:
            heading_level: 3
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_bases: false
            show_labels: false
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            filters: ["!^_"]
            separate_signature: true
            show_signature_annotations: true
            line_length: 80

nav:
  - Getting started:
      - index.md
      - start/installation.md
      - start/how-it-works.md
      - start/tutorial-network.md
      - start/demo.md
      - start/questions.md
      - changelog.md
  - Guides:
      - guides/script.md
      - guides/rehearsal.md
      - guides/jobs.md
      - guides/table.md
      - guides/study.md
  - Concepts:
      - concepts/averaging.md
      - concepts/compression.md
      - concepts/pieces.md
      - concepts/pace.md
      - concepts/script-rounds.md
      - concepts/script-waits.md
      - concepts/script-position.md
      - concepts/script-faults.md
      - concepts/quality.md
      - concepts/versions.md
      - concepts/simulator.md
  - Training on real devices:
      - Your model:
          - training/tasks.md
          - training/scripts.md
          - training/metrics.md
          - training/pooled-values.md
          - training/private-scripts.md
          - training/runs.md
          - training/jobs.md
          - training/python-files.md
          - training/tables.md
          - training/pretrained.md
          - training/flower.md
          - training/python.md
          - training/gpus.md
          - training/exports.md
          - training/provenance.md
          - training/new-data.md
      - The devices:
          - training/swarms.md
          - training/operations.md
          - training/slow.md
          - training/network.md
          - training/containers.md
          - training/slurm.md
          - training/security.md
          - training/data-protection.md
          - training/upgrades.md
  - Research:
      - research/methods.md
      - research/simulation.md
      - research/experiments.md
      - research/benchmarks.md
      - research/tutorial-rule.md
      - research/tutorial-algorithm.md
  - Reference:
      - commands.md
      - api.md
      - reference/settings.md
      - reference/script-rules.md
      - reference/scenario.md
      - reference/results.md
      - reference/metrics.md
      - reference/files.md
      - reference/connections.md
  - Contributing:
      - contributing.md
      - architecture.md
      - contributing/replication.md
