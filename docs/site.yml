# The manual as a website. `.ci/run site` builds it. Paths in `nav` are relative to the repository; see site_sources.py.
site_name: Titan
site_description: A distributed job scheduler for machines that you can reach over SSH
docs_dir: pages
site_dir: html
use_directory_urls: false
extra_css: [docs/site.css]

strict: true
validation:
  invalid_links: true
  invalid_link_anchors: true

theme:
  variant: classic
  font: false # The pages load nothing from other sites.
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

nav:
  - Getting started:
      - Overview: README.md
      - docs/installation.md
      - docs/tutorial.md
      - docs/concepts.md
      - All pages: docs/README.md
  - Guides:
      - Running work:
          - docs/guides/map.md
          - docs/guides/split.md
          - docs/guides/projects.md
          - docs/guides/python.md
          - docs/guides/conda.md
          - docs/guides/persistent.md
          - docs/guides/pipelines.md
          - docs/guides/data.md
          - docs/guides/scheduling.md
          - docs/guides/services.md
          - docs/guides/rendering.md
          - docs/guides/recipes.md
          - docs/guides/gnu-parallel.md
      - Hosts:
          - docs/guides/hosts.md
          - docs/guides/laptop.md
          - docs/guides/detach.md
          - docs/guides/slurm.md
          - docs/guides/kubernetes.md
      - Operation:
          - docs/guides/results.md
          - docs/guides/monitoring.md
          - docs/guides/control.md
          - docs/guides/resume.md
          - docs/guides/troubleshooting.md
      - Programming:
          - docs/guides/executor.md
          - docs/guides/rust.md
          - docs/guides/kernels.md
  - Reference:
      - Interfaces:
          - Commands: docs/reference/cli.md
          - Batch file: docs/reference/batch-file.md
          - docs/reference/map.md
          - docs/reference/scripts.md
          - docs/reference/environment.md
          - docs/reference/exit-codes.md
          - docs/reference/json.md
          - docs/reference/executor.md
          - docs/reference/embedding.md
      - Work:
          - docs/reference/projects.md
          - docs/reference/conda.md
          - docs/reference/persistent.md
          - docs/reference/reruns.md
          - Scheduling: docs/reference/scheduling.md
          - Services: docs/reference/services.md
          - Rendering: docs/reference/rendering.md
          - Results and monitoring: docs/reference/results.md
          - docs/reference/control.md
      - Hosts:
          - docs/reference/hosts.md
          - docs/reference/detach.md
          - docs/reference/slurm.md
          - docs/reference/kubernetes.md
      - Guarantees:
          - docs/reference/reliability.md
          - docs/reference/retention.md
          - docs/reference/security.md
          - docs/reference/compatibility.md
  - Project:
      - docs/benchmarks.md
      - docs/comparison.md
      - CHANGELOG.md
      - ARCHITECTURE.md
      - CONTRIBUTING.md
      - SECURITY.md
