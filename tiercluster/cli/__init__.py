"""The command line. A command's module is imported only when it runs.

    lab/     experiments on a cluster: demo, bench
    admin/   looking at a cluster and changing it: status, top, tier, node, voter, doctor, ...
    run/     running nodes: start, dev, config, keygen
    data.py  get, set, delete, ...

Each may import those below it. The other modules here are shared by all.
"""
