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
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

# For contributors: linked from the home page, and left out of the search results.
not_in_nav: |
  /design/
  /protocol.md
  /simulation.md

nav:
  - Home: README.md
  - Tutorials:
      - Fail a tier, then a node: tutorial.md
      - Cache large results: tutorial-large-results.md
  - How-to guides:
      - On your laptop:
          - Running without a cluster: local.md
          - Windows: windows.md
          - Caching functions: caching-functions.md
          - Caching batches: batches.md
          - Using the client: client.md
          - Testing your code: testing.md
      - In CI and with a team:
          - Caching in CI: ci.md
          - Running under SLURM: slurm.md
          - Moving results between caches: archives.md
          - One server for a team: one-server.md
      - Running a cluster:
          - Deploy a cluster: deployment.md
          - Share a cluster: sharing.md
          - Maintain a cluster: maintenance.md
          - Observability: observability.md
          - Dashboard: dashboard.md
          - Troubleshooting: operations.md
          - Use etcd instead of Raft: etcd.md
      - With your tools:
          - PyTorch: pytorch.md
          - Dask: dask.md
          - Ray: ray.md
          - Spark: spark.md
          - Streamlit: streamlit.md
          - Jupyter: jupyter.md
          - Calls to language models: language-models.md
          - Framework integrations: frameworks.md
          - Coming from diskcache and joblib: coming-from-diskcache.md
          - Coming from Redis and memcached: coming-from.md
  - Reference:
      - Cached functions in detail: cached-functions-reference.md
      - Effects on your process and disk: footprint.md
      - Python API:
          - Overview: api.md
          - Client: api-client.md
          - AsyncClient: api-async-client.md
          - Local cache: api-local.md
          - Cached functions: api-functions.md
          - Archives: api-archives.md
          - Files and mappings: api-objects.md
          - Result types: api-results.md
          - Exceptions: api-errors.md
          - Integrations: api-integrations.md
          - Testing: api-testing.md
          - Admin: api-admin.md
      - Cluster:
          - Command line: cli.md
          - Configuration: configuration.md
          - Limits: limits.md
          - Gateway for other languages: gateway.md
          - Benchmarks: benchmarks.md
  - Explanation:
      - Consistency guarantees: consistency.md
      - Reliability: reliability.md
      - Security: security.md
