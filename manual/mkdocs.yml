# The manual's site: `make site`. site.py adds the generated pages and the section "Components".
site_name: Murmuration
docs_dir: ../docs
site_dir: ../build/site
use_directory_urls: false
extra_css: [wide.css]
hooks: [site.py]
exclude_docs: |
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
          paths: [..]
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
  - Guide:
      - index.md
      - how-it-works.md
      - tasks.md
      - python.md
      - flower.md
      - swarms.md
      - versions.md
      - operations.md
      - network.md
      - slow.md
      - pace.md
      - security.md
      - data-protection.md
      - containers.md
      - questions.md
      - upgrades.md
      - changelog.md
  - Tutorials: [tutorial-script.md, tutorial-rule.md, tutorial-algorithm.md, tutorial-disaster.md]
  - Research: [simulation.md, simulation-details.md, methods.md, experiments.md, benchmarks.md]
  - Data and models: [tables.md, pretrained.md, task-details.md, scripts.md, gpus.md, new-data.md, exports.md, demo.md, limits.md]
  - Inside a swarm: [hops.md, sites.md, quality.md, faulty-data.md, members.md, device-details.md, file-details.md, network-details.md]
  - Reference: [commands.md, api.md, settings.md, scenario.md, results.md, metrics.md]
  - Contributors: [contributing.md, architecture.md, replication.md]
