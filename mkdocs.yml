# The site: `./dev docs` shows it at http://127.0.0.1:8000, `./dev docs build` writes it to site/.
site_name: tiercluster
site_description: A distributed cache whose disks and nodes may fail
docs_dir: docs
strict: true
validation:
  nav: {omitted_files: warn}
  links:
    anchors: warn
    unrecognized_links: warn

theme:
  name: material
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

plugins: [meta, search]
markdown_extensions:
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

# For contributors: linked from the home page, and left out of the search results.
not_in_nav: |
  /decisions/
  /protocol.md
  /simulation.md

nav:
  - Home: README.md
  - Tutorials:
      - Survive a node failure: tutorial.md
  - How-to guides:
      - Using the cache:
          - Using the client: client.md
          - Caching functions: caching-functions.md
          - Running without a cluster: local.md
          - Framework integrations: frameworks.md
          - Coming from Redis and memcached: coming-from.md
      - Running a cluster:
          - Deploy a cluster: deployment.md
          - Maintain a cluster: maintenance.md
          - Observability: observability.md
          - Dashboard: dashboard.md
          - Find large and hot keys: usage.md
          - Troubleshooting: operations.md
          - Run a game day: gameday.md
          - Use etcd instead of Raft: etcd.md
  - Reference:
      - Command line: cli.md
      - Configuration: configuration.md
      - Limits: limits.md
      - Redis compatibility: redis.md
      - Benchmarks: benchmarks.md
  - Explanation:
      - Consistency guarantees: consistency.md
      - Reliability: reliability.md
      - What survives a restart: restarts.md
      - Behavior under overload: overload.md
      - Scalability: scale.md
      - Security: security.md
