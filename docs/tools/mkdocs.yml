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
  - Start:
      - index.md
      - start/installation.md
      - start/how-it-works.md
      - start/tutorial-network.md
      - changelog.md
  - Study:
      - guides/study.md
      - research/simulation.md
      - research/tutorial-rule.md
      - research/tutorial-algorithm.md
      - training/containers.md
  - Methods:
      - research/methods.md
      - concepts/averaging.md
      - research/results.md
      - benchmarks.md
  - Train:
      - guides/script.md
      - training/scripts.md
      - guides/rehearsal.md
      - guides/jobs.md
      - guides/table.md
      - training/tasks.md
      - training/models.md
      - training/python.md
      - training/gpus.md
  - Operate:
      - training/swarms.md
      - training/operations.md
      - training/network.md
      - training/security.md
      - training/data-protection.md
  - Reference:
      - commands.md
      - api.md
      - reference/settings.md
      - reference/scenario.md
      - reference/results.md
      - reference/metrics.md
      - reference/files.md
  - Contributing:
      - contributing.md
      - architecture.md
