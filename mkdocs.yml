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
  features: [navigation.sections, navigation.top, content.code.copy, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

plugins: [search]
markdown_extensions:
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

nav:
  - README.md
  - Start here:
      - tutorial.md
      - client.md
      - caching-functions.md
      - local.md
      - frameworks.md
      - coming-from.md
      - redis.md
  - What you can rely on:
      - consistency.md
      - protocol.md
      - reliability.md
      - benchmarks.md
      - scale.md
      - simulation.md
  - Running it:
      - deployment.md
      - maintenance.md
      - observability.md
      - operations.md
      - etcd.md
      - restarts.md
      - overload.md
      - limits.md
      - dashboard.md
      - usage.md
      - gameday.md
      - configuration.md
      - cli.md
      - security.md
  - Decisions:
      - decisions/0001-package-layout.md
      - decisions/0002-one-place-in-memory.md
      - decisions/0003-raft-hardening.md
      - decisions/0004-owner-in-time.md
      - decisions/0005-threads.md
      - decisions/0006-recovery-strategies.md
      - decisions/0007-bulk-calls.md
      - decisions/0008-versions-on-the-wire.md
      - decisions/0009-near-cache.md
      - decisions/0010-copies.md
      - decisions/0011-leases.md
      - decisions/0012-lost-tiers.md
      - decisions/0013-placement.md
      - decisions/0014-busy-hosts.md
      - decisions/0015-tags.md
      - decisions/0016-cold-store.md
      - decisions/0017-names-and-addresses.md
      - decisions/0018-direct-connections.md
      - decisions/0019-voters.md
      - decisions/0020-no-forecast-of-a-drain.md
      - decisions/0021-map-on-etcd.md
      - decisions/0022-bulk-loads.md
      - decisions/0023-full-disk.md
      - decisions/0024-events-and-effects.md
      - decisions/0025-complete-slots.md
      - decisions/0026-probes.md
      - decisions/0027-the-quorum-is-kept.md
      - decisions/0028-one-judgement-of-health.md
      - decisions/0029-locks.md
      - decisions/0030-cached-functions.md
      - decisions/0031-unconfirmed-invalidations.md
      - decisions/0032-adapters.md
      - decisions/0033-one-codec.md
      - decisions/0034-one-answer-to-each-question.md
      - decisions/0035-large-values.md
      - decisions/0036-tls-on-the-direct-connection.md
      - decisions/0037-arrays-and-tables.md
      - decisions/0038-computed-once.md
      - decisions/0039-local-node.md
      - decisions/0040-reads-from-disk.md
      - decisions/0041-failure-domains.md
      - decisions/0042-observers.md
      - decisions/0043-shards.md
      - decisions/0044-machines.md
      - decisions/0045-a-planned-stop.md
      - decisions/0046-a-node-that-returns.md
      - decisions/0047-who-fills-the-cache.md
      - decisions/0048-memory-after-a-shift.md
      - decisions/0049-transactions-at-the-owner.md
      - decisions/0050-lua-scripts.md
      - decisions/0052-what-redis-clients-see.md
