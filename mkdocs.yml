# The site: `./dev docs` shows it at http://127.0.0.1:8000, `./dev docs build` writes it to site/.
site_name: tiercluster
site_description: A distributed cache for Python that holds large results in memory and on disk
docs_dir: docs
strict: true
validation:
  nav: {omitted_files: warn}
  links:
    anchors: warn
    unrecognized_links: warn

theme:
  name: material
  icon: {logo: material/layers-triple}
  font: false  # no page needs anything from another host
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

extra_css: [theme/extra.css]
exclude_docs: /theme/*.py
watch: [tiercluster]

plugins:
  - meta
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/theme/links.py]
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false
            docstring_section_style: list
            filters: ["!^_", "^__call__$"]
            inherited_members: true
            line_length: 72
            members_order: source
            overloads_only: true
            separate_signature: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

# Each section for users is a folder of docs/.
nav:
  - Get started:
      - Overview: README.md
      - Install and uninstall: start/install.md
      - Quickstart: start/quickstart.md
      - Compare and switch: start/comparison.md
  - Cache functions:
      - What makes a function recompute: functions/recomputing.md
      - Keep costly results across changes: functions/keeping.md
      - Find out why it recomputed: functions/debugging.md
      - Options and invalidation: functions/options.md
      - Warnings and their fixes: functions/warnings.md
      - Databases and SQLAlchemy: functions/databases.md
      - Batches and embeddings: functions/batches.md
      - The local cache: functions/local-cache.md
      - Test code that uses a cache: functions/testing.md
  - Share:
      - Share results with a colleague: share/one-server.md
      - Cache in CI and batch jobs: share/ci.md
      - Export and import results: share/archives.md
  - Integrations:
      - PyTorch: integrations/pytorch.md
      - Dask, Ray and Spark: integrations/workers.md
      - Jupyter and Streamlit: integrations/notebooks.md
      - Language models: integrations/language-models.md
      - FastAPI: integrations/fastapi.md
      - Django, Flask and others: integrations/frameworks.md
  - Operate:
      - "Tutorial: watch a failover": operate/failover.md
      - Deploy a cluster: operate/deployment.md
      - Share a cluster among teams: operate/teams.md
      - Maintain a cluster: operate/maintenance.md
      - Monitor a cluster: operate/observability.md
      - Troubleshooting: operate/troubleshooting.md
  - Concepts:
      - How it works: concepts/how-it-works.md
      - Glossary: concepts/glossary.md
      - Reliability: concepts/reliability.md
      - Security: concepts/security.md
      - Benchmarks: concepts/benchmarks.md
  - Reference:
      - Rules for cache keys: reference/cached-functions.md
      - Key-value client: reference/client.md
      - Effects on your process and disk: reference/footprint.md
      - Python API:
          - Overview: reference/api/overview.md
          - Client: reference/api/client.md
          - Integrations: reference/api/integrations.md
      - Cluster:
          - Command line: reference/cluster/cli.md
          - Configuration: reference/cluster/configuration.md
          - Limits: reference/cluster/limits.md
          - Gateway for other languages: reference/cluster/gateway.md
  # For contributors. A .meta.yml leaves these two folders out of the search results.
  - Contributors:
      - Working on tiercluster:
          - internals/style.md
          - internals/testing.md
          - internals/documentation.md
          - internals/releasing.md
      - Internals:
          - Architecture: internals/architecture.md
          - Protocol: internals/protocol.md
          - Stories:
              - Overview: internals/stories/README.md
              - internals/stories/01-a-disk-fails.md
              - internals/stories/02-a-drain.md
              - internals/stories/03-a-busy-disk.md
              - internals/stories/04-a-frozen-owner.md
              - internals/stories/05-a-replica-out-of-sync.md
              - internals/stories/06-a-full-stop.md
              - internals/stories/07-a-crash-of-all.md
              - internals/stories/08-a-void-ledger.md
              - internals/stories/09-a-disk-returns.md
              - internals/stories/10-missed-changes.md
              - internals/stories/11-a-slow-disk.md
              - internals/stories/12-a-late-map.md
              - internals/stories/13-an-old-value-in-a-block.md
              - internals/stories/14-a-missed-delete.md
              - internals/stories/15-a-lost-answer.md
              - internals/stories/16-a-disk-that-seems-well.md
              - internals/stories/17-a-proposal-without-a-majority.md
          - internals/data-loss.md
          - internals/node-limits.md
          - Simulation: internals/simulation.md
          - internals/evidence.md
      - Design:
          - Overview: design/README.md
          - design/structure.md
          - design/upgrades.md
          - design/pysyncobj.md
          - design/voters.md
          - design/leases.md
          - design/placement.md
          - design/replication.md
          - design/failover.md
          - design/persistence.md
          - design/storage.md
          - design/eviction.md
          - design/large-values.md
          - design/connections.md
          - design/values.md
          - design/keys.md
          - design/inputs.md
          - design/calls.md
          - design/local-store.md
