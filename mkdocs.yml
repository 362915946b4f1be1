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

# Each section is a folder of docs/.
nav:
  - Home: README.md
  - Tutorials:
      - Fail a tier, then a node: tutorials/failover.md
      - Cache large results: tutorials/large-results.md
  - How-to guides:
      - On your laptop:
          - Running without a cluster: guides/laptop/local.md
          - Windows: guides/laptop/windows.md
          - Caching functions: guides/laptop/caching-functions.md
          - Caching batches: guides/laptop/batches.md
          - Using the client: guides/laptop/client.md
          - Testing your code: guides/laptop/testing.md
      - In CI and with a team:
          - Caching in CI: guides/team/ci.md
          - Running under SLURM: guides/team/slurm.md
          - Moving results between caches: guides/team/archives.md
          - One server for a team: guides/team/one-server.md
      - Running a cluster:
          - Deploy a cluster: guides/cluster/deployment.md
          - Share a cluster: guides/cluster/sharing.md
          - Maintain a cluster: guides/cluster/maintenance.md
          - Observability: guides/cluster/observability.md
          - Dashboard: guides/cluster/dashboard.md
          - Troubleshooting: guides/cluster/troubleshooting.md
          - Use etcd instead of Raft: guides/cluster/etcd.md
      - With your tools:
          - PyTorch: guides/tools/pytorch.md
          - Dask: guides/tools/dask.md
          - Ray: guides/tools/ray.md
          - Spark: guides/tools/spark.md
          - Streamlit: guides/tools/streamlit.md
          - Jupyter: guides/tools/jupyter.md
          - Calls to language models: guides/tools/language-models.md
          - Framework integrations: guides/tools/frameworks.md
          - Coming from diskcache and joblib: guides/tools/coming-from-diskcache.md
          - Coming from Redis and memcached: guides/tools/coming-from-redis.md
  - Reference:
      - Cached functions in detail: reference/cached-functions.md
      - Effects on your process and disk: reference/footprint.md
      - Python API:
          - Overview: reference/api/overview.md
          - Connecting: reference/api/connect.md
          - Client: reference/api/client.md
          - AsyncClient: reference/api/async-client.md
          - Local cache: reference/api/local.md
          - Cached functions: reference/api/functions.md
          - Archives: reference/api/archives.md
          - Files and mappings: reference/api/objects.md
          - Result types: reference/api/results.md
          - Exceptions: reference/api/errors.md
          - Integrations: reference/api/integrations.md
          - Testing: reference/api/testing.md
          - Admin: reference/api/admin.md
      - Cluster:
          - Command line: reference/cluster/cli.md
          - Configuration: reference/cluster/configuration.md
          - Limits: reference/cluster/limits.md
          - Gateway for other languages: reference/cluster/gateway.md
          - Benchmarks: reference/cluster/benchmarks.md
  - Explanation:
      - Consistency guarantees: explanation/consistency.md
      - Reliability: explanation/reliability.md
      - Security: explanation/security.md
  # For contributors. A .meta.yml leaves these two folders out of the search results.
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
      - Simulation: internals/simulation.md
  - Design:
      - Overview: design/README.md
      - design/structure.md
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
